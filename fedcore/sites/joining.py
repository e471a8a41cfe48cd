"""A site's side of an invitation: its key, its policy and its reply."""

from __future__ import annotations

import json
import shutil
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, Any

import yaml
from pydantic import ValidationError

from fedcore._util.files.sync import write_atomically
from fedcore.protocol.auth.keys import create_site_key, public_text, read_site_key, show_fingerprint
from fedcore.sites.approved_files import read_approved_files
from fedcore.sites.invitation import Reply
from fedcore.sites.offers import ExpectedCode, Offer
from fedcore.sites.policy import DEFAULT_DATASET, SitePolicy, locate_policy, read_policy
from fedcore.sites.runner import decide
from fedcore.sites.same_code import find_difference, read_code
from fedcore.spec.loading import load_settings
from fedcore.tasks.disclosure import job_disclosure
from fedcore.tasks.errors import InvalidParameterError

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

    from fedcore.sites.invitation import Invitation

_HEADER = "# What this site allows; anything else is refused. FedCore's docs/sites.md explains all fields.\n"


def join_job(
    invitation: Invitation,
    name: str,
    policy: Path,
    *,
    data: Path | None = None,
    rules: Mapping[str, str] | None = None,
    metrics: Sequence[str] = (),
    update: bool = False,
) -> tuple[Reply, list[str]]:
    """Write a site's key, policy and reply, and the hub's certificate authority. An existing key is kept.

    Parameters
    ----------
    invitation : Invitation
    name : str
        Name of the site in the job.
    policy : Path
        File for the policy, which allows no more than the job asks for. The other files are written beside it.
    data : Path, optional
        The site's data for the job. If it is a dataset already, it keeps its rules.
    rules : mapping, optional
        Further fields of that dataset.
    metrics : sequence of str
        Metrics that may leave the site.
    update : bool
        Whether an existing policy may be changed. Settings that the invitation does not determine are kept.

    Returns
    -------
    reply : Reply
    problems : list of str
        What the site still has to correct, such as missing code.

    Raises
    ------
    ValueError
        The site is not invited, or a file is in the way or cannot be written.
    """
    job, folder = invitation.parsed_job, policy.parent
    site = next((site for site in job.spec.workers.sites if site.name == name), None)
    if site is None:
        raise ValueError(f"the invitation is for {', '.join(site.name for site in job.spec.workers.sites)}, not for {name}")
    if data is not None and not data.exists():
        raise ValueError(f"--data: {data} does not exist")
    key = folder / f"{name}.key"
    if not key.exists() and (other := next(folder.glob("*.key"), None)):
        raise ValueError(f"{other} is here already; join in a folder of its own for each site")
    if site.public_key is not None and not (key.exists() and public_text(read_site_key(key)) == site.public_key):
        raise ValueError(f"the invitation has a key for {name} that is not in {key}; join where that key is, or ask for a new invitation")
    offer = Offer.of(job.spec, site, uid="0", name=job.name, coordinator_key="")
    # Name the file after its content, so that it never replaces another hub's certificate authority.
    authority = f"hub-{show_fingerprint(invitation.certificate_authority).replace(' ', '')[:16]}.pem"
    hub = {"url": invitation.address, "key": invitation.hub_key} | ({"caFile": authority} if invitation.certificate_authority else {})
    before = load_settings(policy, SitePolicy).model_dump(mode="json", by_alias=True, exclude_unset=True) if policy.exists() else None
    try:
        methods = () if job_disclosure(job.spec).is_built_in else offer.methods
        after = _allow(before or {}, hub, offer, methods, metrics)
        if data is not None or rules:
            after = _with_dataset(after, offer, folder, data, rules or {})
        locate_policy(SitePolicy.model_validate_json(json.dumps(after), strict=False), policy.absolute())
    except ValidationError as error:
        problem = error.errors()[0]
        raise ValueError(f"{'.'.join(map(str, problem['loc'])) or policy}: {problem['msg'].removeprefix('Value error, ')}") from None
    except InvalidParameterError as error:
        raise ValueError(str(error)) from None
    if before not in (None, after) and not update:
        known = [one for one in (before or {}).get("hubs", ()) if one["url"] == hub["url"] and one["key"] != hub["key"]]
        warning = f", and has another key for {hub['url']}: verify the invitation by phone" if known else ""
        raise ValueError(f"{policy} exists{warning}; pass --update to add the invitation to it, or join in another folder")
    create_site_key(key)
    reply = Reply.to(invitation, name, read_site_key(key))
    try:
        if invitation.certificate_authority:
            write_atomically(folder / authority, invitation.certificate_authority)
        if before != after:
            if before is not None:
                shutil.copy(policy, policy.with_name(f"{policy.name}.old"))
            write_atomically(policy, _HEADER + yaml.safe_dump(after, sort_keys=False, allow_unicode=True))
        write_atomically(folder / f"{name}.reply", reply.text())
    except OSError as error:
        raise ValueError(f"cannot write {error.filename or folder}: {error.strerror}") from None
    return reply, _find_problems(read_policy(policy), offer, ExpectedCode.of(job.spec))


def _allow(policy: dict[str, Any], hub: dict[str, str], offer: Offer, methods: Sequence[str], metrics: Sequence[str]) -> dict[str, Any]:
    """Return the policy with the hub added, and with a rule for this job that is based on the rule that matched it before."""
    rules = policy.get("jobs", [])
    position = next((position for position, rule in enumerate(rules) if fnmatchcase(offer.name, rule["name"])), len(rules))
    rule = dict(rules[position]) if position < len(rules) else {}
    rest = rules[position + (rule.get("name") == offer.name) :]
    rule |= {"name": offer.name, "approval": "each" if rule.get("approval") == "each" else "once", "entrypoint": offer.entrypoint}
    rule["parameters"] = {name: [value] if value == "any" else value for name, value in offer.parameters.items()}
    rule["limits"] = {**rule.get("limits", {}), "epochs": offer.epochs, "rounds": offer.rounds}
    rule["limits"] |= {} if offer.cohort is None else {"minEpochs": offer.cohort.min_epochs}
    if listed := [name for name in methods if name != "train"]:
        rule["methods"] = {name: {} for name in listed} | rule.get("methods", {})
    rule |= {"secureAggregation": "required"} if offer.masked else {}
    rule |= {"evaluateOnly": True} if offer.evaluate_only else {}
    hubs = {one["url"]: one for one in policy.get("hubs", ())} | {hub["url"]: hub}
    reveal = {"metrics": [], **policy.get("reveal", {})} | ({"metrics": [*metrics]} if metrics else {})
    return policy | {"hubs": [*hubs.values()], "jobs": [*rules[:position], rule, *rest], "reveal": reveal}


def _with_dataset(policy: dict[str, Any], offer: Offer, folder: Path, data: Path | None, rules: Mapping[str, str]) -> dict[str, Any]:
    """Return the policy with the job's dataset. Data that is known already keeps its name, and thus its rules and its budget."""
    datasets, rule = policy.get("datasets", {}), next(rule for rule in policy["jobs"] if rule["name"] == offer.name)
    same = [name for name, one in datasets.items() if not (data and one.get("path")) or (folder / one["path"]).resolve() == data.resolve()]
    name = same[0] if len(same) == 1 else offer.dataset or rule.get("dataset") or (offer.name if datasets else DEFAULT_DATASET)
    dataset = {**datasets.get(name, {}), **({} if data is None else {"path": str(data.absolute())}), **rules}
    jobs = [one | {"dataset": name} if one is rule else one for one in policy["jobs"]]
    return policy | {"datasets": datasets | {name: dataset}, "jobs": jobs}


def _find_problems(policy: SitePolicy, offer: Offer, expected: ExpectedCode) -> list[str]:
    try:
        project = read_approved_files(offer.entrypoint, None, policy.own_files)
        code = read_code(offer.entrypoint, may_differ=expected.may_differ)
    except ValueError as error:
        return [str(error)]
    decision = decide(policy, offer, project.sha256, None, started=0, deviated=0)
    problems = [decision.why if decision.state == "refused" else find_difference(expected, code)]
    return [problem for problem in problems if problem]
