"""Set up a site without editing YAML: its key, its reply to an invitation, and its policy.

Errors are raised as ValueError.
"""

from __future__ import annotations

import copy
import json
import secrets
import shutil
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import yaml
from pydantic import ValidationError

from fedcore._util.files.sync import write_atomically
from fedcore._util.text import count, validation_message
from fedcore.protocol.auth.keys import create_site_key, read_site_key, show_fingerprint
from fedcore.spec.loading import load_settings
from fedcore_studies.analyses.tables import read_table
from fedcore_studies.analyses.tables.table_format import find_format_file, read_format
from fedcore_studies.federation.invitation import Reply
from fedcore_studies.federation.site.frozen_data import check_column_rules
from fedcore_studies.federation.site.policy import DEFAULT_DATASET, SitePolicy, locate_policy

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from pathlib import Path

    from fedcore_studies.federation.invitation import Invitation
    from fedcore_studies.federation.site.policy_datasets import SiteDataset

_HEADER = (
    "# This site's datasets and limits. FedCore's docs/reference/site-policy.md explains all "
    "fields.\n"
)
_TABLES = {".csv", ".parquet"}


def join_federation(
    invitation: Invitation,
    name: str,
    file: Path,
    reviewers: Sequence[str] = (),
    *,
    replace: bool = False,
) -> Reply:
    """Add a hub to the policy in ``file``, and write the site's key, its reply and the hub's
    certificate authority beside it.

    An existing key and all other settings are kept. A hub that is known with another key is
    accepted only with ``replace``.
    """
    folder = file.parent
    key = folder / f"{name}.key"
    if name not in invitation.sites:
        raise ValueError(f"the invitation is for {', '.join(invitation.sites)}, not for {name}")
    if not key.exists() and (other := next(folder.glob("*.key"), None)):
        raise ValueError(f"{other} is already here; use a separate folder for each site")
    # Name the file after its content, so that it never replaces another hub's certificate
    # authority.
    fingerprint = show_fingerprint(invitation.certificate_authority).replace(" ", "")
    authority = f"hub-{fingerprint[:16]}.pem"
    hub: dict[str, Any] = {"url": invitation.address, "key": invitation.hub_key}
    if invitation.certificate_authority:
        hub["caFile"] = authority
    with _editing(file, create=True) as policy:
        _add_hub(policy, hub, replace=replace)
        if reviewers:
            policy["codeReviewers"] = _tidy(reviewers)
        _check(policy, file)

        # Each further hub knows the site by another key, which `_add_hub` has named.
        if hub.get("siteKey"):
            key = folder / hub["siteKey"]
            key.parent.mkdir(mode=0o700, exist_ok=True)
        create_site_key(key)
        reply = Reply.to(invitation, name, read_site_key(key))
        if invitation.certificate_authority:
            write_atomically(folder / authority, invitation.certificate_authority)
        write_atomically(folder / f"{name}.reply", reply.text())
    return reply


def _add_hub(policy: dict[str, Any], hub: dict[str, Any], *, replace: bool) -> None:
    """Add a hub to a policy, or update its entry, without offering it further datasets.

    ``hub`` is completed in place with its ``datasets`` and its ``siteKey``, if it has any.
    """
    hubs = policy.setdefault("hubs", [])
    for position, entry in enumerate(hubs):
        # A hub may change its address or its key.
        is_same_hub = entry["url"] == hub["url"] or entry["key"] == hub["key"]
        if not is_same_hub:
            continue
        hub |= {name: entry[name] for name in ("datasets", "siteKey") if name in entry}
        if entry != hub and not replace:
            raise ValueError(
                f"the policy has a different key, address or certificate for {entry['url']}; "
                "verify the invitation by phone, then pass --replace"
            )
        hubs[position] = hub
        return

    # The site's key and its datasets so far were meant for the first hub. A further one gets a key
    # of its own and no dataset.
    if hubs:
        hubs[0].setdefault("datasets", list(policy.get("datasets") or [DEFAULT_DATASET]))
        hub["datasets"] = []
        hub["siteKey"] = f"keys/{secrets.token_hex(4)}.key"
    hubs.append(hub)


def set_reviewers(file: Path, reviewers: Sequence[str]) -> None:
    """Name the people who may approve code from a hub. With none, such code is refused."""
    with _editing(file) as policy:
        policy["codeReviewers"] = _tidy(reviewers)


def add_dataset(
    file: Path,
    name: str,
    path: Path | None,
    rules: Mapping[str, Any],
    table_format: Mapping[str, Any],
    hub_urls: Sequence[str] = (),
) -> str:
    """Add a dataset to a policy, or change the given rules of one.

    Return a description of the data.

    A table is read once, to check its format and the names of its columns. ``table_format`` is
    stored in the format file beside it. ``hub_urls`` replaces the hubs that may ask about it.
    """
    with _editing(file) as policy:
        # 1. Edit the policy. It is saved only if the checks below pass.
        dataset = policy.setdefault("datasets", {}).setdefault(name, {})
        if path is not None:
            if path.is_file() and dataset.get("path") and not table_format:
                _check_keeps_format(file.parent / dataset["path"], path)
            dataset["path"] = str(path.absolute())
        _set_rules(dataset, rules)
        _offer_dataset(policy, name, hub_urls)

        # 2. Check the data against its rules.
        checked = _check(policy, file).datasets[name]
        if checked.path is None:
            raise ValueError(f"the new dataset {name} needs a path")
        for part in checked.paths:
            if not part.exists():
                raise ValueError(f"{part} does not exist")
        # A format makes any single file a table.
        if checked.path.is_dir() or not table_format:
            check_column_rules(checked)
        if not table_format and checked.path.suffix.lower() not in _TABLES:
            return str(checked.path)
        return _describe_table(checked.path, checked, table_format)


def _check_keeps_format(old_table: Path, new_table: Path) -> None:
    """Refuse a move after which the codes for missing values would silently become numbers."""
    old_format = find_format_file(old_table)
    new_format = find_format_file(new_table)
    if old_format.exists() and not new_format.exists():
        raise ValueError(
            f"the format in {old_format} would no longer apply; copy it to {new_format}, or pass "
            "--format"
        )


def _set_rules(dataset: dict[str, Any], rules: Mapping[str, Any]) -> None:
    """Replace the given rules. Of a privacy budget, replace only the given fields."""
    old_budget = dataset.get("privacy") or {}
    dataset |= rules
    if "privacy" in rules:
        dataset["privacy"] = old_budget | rules["privacy"]
        # Where people have several rows, a new budget protects the person.
        if not old_budget and dataset.get("person"):
            dataset["privacy"]["unit"] = "patient"


def _offer_dataset(policy: dict[str, Any], name: str, urls: Sequence[str]) -> None:
    """Offer a dataset to exactly the hubs at ``urls``, by default those that already have it."""
    hubs = {hub["url"]: hub for hub in policy.get("hubs", ())}
    chosen = {url.rstrip("/") for url in urls}
    if not chosen:
        # A hub without a list may ask about every dataset.
        chosen = {
            url for url, hub in hubs.items() if "datasets" not in hub or name in hub["datasets"]
        }
    names_unknown_hub = not chosen <= hubs.keys()
    reaches_no_hub = bool(hubs) and not chosen
    if names_unknown_hub or reaches_no_hub:
        raise ValueError(f"pass --hub to say who may ask about {name}: {', '.join(hubs)}")

    for url, hub in hubs.items():
        if "datasets" not in hub:
            continue
        # Keep only datasets that exist: the implicit default one is gone once any has a name.
        offered = set(hub["datasets"]) & policy["datasets"].keys()
        if url in chosen:
            offered.add(name)
        else:
            offered.discard(name)
        hub["datasets"] = sorted(offered)


def _describe_table(path: Path, dataset: SiteDataset, table_format: Mapping[str, Any]) -> str:
    """Check a table against its dataset's rules, save its format, and return a description."""
    try:
        table = read_table(path, person=dataset.person, **table_format)
    except ImportError as error:
        raise ValueError(str(error)) from None
    except (ValueError, OSError) as error:
        raise ValueError(
            f"{error}\nTo declare the table's format, repeat this command with --format KEY=VALUE"
        ) from None
    named = [dataset.person, *(dataset.columns or ())]
    missing = [column for column in named if column and column not in table.columns]
    if missing:
        raise ValueError(
            f"{path} has no column {', '.join(missing)}; its columns: {', '.join(table.columns)}"
        )

    offered = [column for column in dataset.columns or table.columns if column != dataset.person]
    withheld = [column for column in table.columns if column not in offered]
    description = (
        f"{path}, with {count(len(table), 'row', commas=True)}; for built-in analyses, it offers "
        f"the columns {', '.join(offered)}"
    )
    if withheld:
        description += f" and withholds {', '.join(withheld)}"
    if table_format:
        description += f"; its format is saved in {_write_format(path, table_format)}"
    return description


def _write_format(table: Path, settings: Mapping[str, Any]) -> Path:
    """Add settings to the format of a table or a folder of tables, and return the format file."""
    # 1. Choose the file, and start from the format that applies so far.
    if table.is_dir():
        target = table / "format.yaml"
        merged = read_format(target, settings)
    else:
        target = find_format_file(table)
        merged = read_format(table, settings)
        # The folder's format also applies to other tables, so this one gets a file of its own.
        if target.stem == "format":
            target = table.with_name(f"{table.stem}.format.yaml")

    # 2. Save only what has been declared. The rest is still detected at each reading.
    declared = merged.model_dump(mode="json", by_alias=True, exclude_unset=True)
    try:
        write_atomically(target, yaml.safe_dump(declared, sort_keys=False, allow_unicode=True))
    except OSError as error:
        raise ValueError(
            f"cannot save the format in {target}: {error.strerror}; link or copy the table into a "
            "folder that you can write to, and name that path instead"
        ) from None
    return target


def _tidy(names: Sequence[str]) -> list[str]:
    """Return the names with single spaces, and without duplicates."""
    return list(dict.fromkeys(" ".join(name.split()) for name in names))


@contextmanager
def _editing(file: Path, *, create: bool = False) -> Iterator[dict[str, Any]]:
    """Yield a policy as JSON values, and write it back if it has changed and is valid.

    The earlier file is kept, for its comments.
    """
    if not (create or file.exists()):
        raise ValueError(f"{file} does not exist; run fedcore site join first, or pass --policy")
    before = {}
    if file.exists():
        policy = load_settings(file, SitePolicy)
        before = policy.model_dump(mode="json", by_alias=True, exclude_unset=True)
    after = copy.deepcopy(before)
    try:
        yield after
        _check(after, file)
        if after != before:
            was_edited_by_hand = file.exists() and file.read_text("utf-8") != _dump(before)
            if was_edited_by_hand:
                shutil.copy(file, file.with_name(f"{file.name}.old"))
            write_atomically(file, _dump(after))
    except OSError as error:
        raise ValueError(f"cannot write {error.filename or file}: {error.strerror}") from None


def _dump(policy: dict[str, Any]) -> str:
    return _HEADER + yaml.safe_dump(policy, allow_unicode=True)


def _check(policy: dict[str, Any], file: Path) -> SitePolicy:
    """Return the policy as the site would read it, or raise ValueError with its first mistake."""
    try:
        parsed = SitePolicy.model_validate_json(json.dumps(policy), strict=False)
    except ValidationError as error:
        problem = error.errors()[0]
        field = ".".join(map(str, problem["loc"]))
        raise ValueError(f"{field or file}: {validation_message(problem)}") from None
    return locate_policy(parsed, file.absolute())
