"""A site's policy: its datasets, and the jobs that may use them.

`SitePolicy` is the file, and a `Grant` is what it allows one job. These only decide;
`fedcore.federation.site.gate` enforces the decisions. The entries of the file are defined in
`policy_datasets` and `policy_job_rules`.
"""

from __future__ import annotations

import os
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from itertools import permutations
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Self

from pydantic import AfterValidator, Field, model_validator

from fedcore._util.files.strict_model import Model
from fedcore.client.exit_status import PublicCause
from fedcore.client.options import check_public, check_url
from fedcore.federation.offers import list_settings
from fedcore.federation.site.policy_datasets import SiteDataset
from fedcore.federation.site.policy_job_rules import JobRule, MethodLimits
from fedcore.federation.site.rows_per_person import has_one_row_per_person
from fedcore.protocol.disclosure import DATASET_NAME
from fedcore.protocol.messages import TaskKind
from fedcore.tasks.errors import InvalidParameterError
from fedcore.tasks.job_disclosure_level import Disclosure, find_disclosure

if TYPE_CHECKING:
    from collections.abc import Mapping

    from fedcore.aggregation.tensors.request import RequestFile
    from fedcore.client.options import WorkerOptions
    from fedcore.federation.offers import Offer
    from fedcore.protocol.messages import TaskOrder, Welcome

REFUSED = str(PublicCause.POLICY)
"""The only explanation of a refusal that the coordinator gets. The details are in the site's own
log and audit log."""
DEFAULT_DATASET = "default"
_TRAINS = "it wants the site to train, but the policy allows only evaluation"


class HubAddress(Model):
    """An organizer whose jobs the site considers."""

    url: Annotated[str, AfterValidator(check_url)]
    """Address of the hub."""
    key: Annotated[str, Field(min_length=1), AfterValidator(check_public)]
    """Public key of the hub."""
    ca_file: Path | None = None
    """CA certificates to trust for this hub instead of the system's. Relative paths are resolved
    against the policy file."""


class Reveal(Model):
    """What workers may reveal besides weights.

    Unless the policy sets ``metrics`` or ``comparison``, a steward chooses for each job.
    """

    metrics: tuple[str, ...] = ()
    """Names of metrics that may leave the site; ``loss`` includes the training loss. A pooled
    metric leaves as its counts or sums."""
    comparison: bool = False
    """Show the organizer how the global model and the site's own model perform on the site's data
    (``evaluation.baselines``). These metrics are sent unmasked, even with secure aggregation.
    """
    round_samples_to: int = Field(1, ge=1)
    """Round reported sample counts to a multiple of this value, but never to zero."""


@dataclass(frozen=True, slots=True)
class Grant:
    """What a policy allows one job: a rule, a dataset with its name, and a disclosure level."""

    rule: JobRule
    name: str
    dataset: SiteDataset
    disclosure: Disclosure

    def min_samples(self, method: str) -> int:
        """Return the minimum number of samples behind a reply.

        A built-in analysis applies the dataset's thresholds itself.
        """
        is_update = (
            method == "train"
            and self.disclosure.level != "detailed"
            and not self.disclosure.is_built_in
        )
        return self.dataset.min_samples or (self.dataset.min_count if is_update else 1)

    def check_request(
        self, order: TaskOrder, request: RequestFile | None, model_bytes: int
    ) -> list[str]:
        """Return the policy violations in a single request."""
        rule, trains = self.rule, order.kind is TaskKind.TRAIN
        if order.round < trains or (trains and order.work is None):
            return [f"a malformed request to {order.kind}"]
        problems = rule.check_work(
            order.work.epochs if trains and order.work is not None else rule.limits.epochs,
            order.round,
        )
        problems += (
            []
            if order.baseline is None
            else rule.check_work(order.baseline.epochs, order.baseline.rounds)
        )
        if request is None:
            return problems + (rule.check_reply("train", model_bytes) if trains else [])
        # Together with their sum, a weighted mean of the same statistics would reveal more about
        # each site than the totals do.
        allowed = {"sum"} if self.disclosure.is_built_in else {"sum", "mean"}
        if self.disclosure.level != "detailed":
            problems += [
                f"replies that are reduced with {name} need the level detailed"
                for name in request.call.reductions - allowed
            ]
        return problems + rule.check_reply(request.call.method, request.reply_layout.data_bytes)

    def ledger(self, site_dir: Path | None) -> Path | None:
        """Return the dataset's privacy ledger, if it has a budget.

        Raise ValueError if there is nowhere to keep it.
        """
        if (privacy := self.dataset.privacy) is None or privacy.ledger is not None:
            return None if privacy is None else privacy.ledger
        if site_dir is None:
            raise ValueError(
                f"the privacy budget of the dataset {self.name} needs privacy.ledger, or --site-dir"
            )
        return site_dir / f"{self.name}.ledger"

    def apply(self, given: WorkerOptions) -> WorkerOptions:
        """Return a worker's options with these settings.

        Raise ValueError if they contradict each other.
        """
        rule, privacy = self.rule, self.dataset.privacy
        changes: dict[str, Any] = {
            "data_dir": self.dataset.path or given.data_dir,
            "secure_aggregation": given.secure_aggregation or rule.needs_secure_aggregation,
            "minimum_cohort": max(given.minimum_cohort, rule.minimum_cohort),
            "members": "all" if given.members == "all" else rule.members or given.members,
            "roster": given.roster or rule.roster,
            "clip_norm": min(filter(None, (given.clip_norm, rule.clip_norm)), default=None),
            "privacy_slots": given.privacy_slots if rule.approved is None else rule.approved.slots,
        }
        if privacy is not None:
            if given.privacy_ledger is not None:
                raise ValueError(
                    "both the policy and --privacy-ledger set a privacy budget; use only one"
                )
            ceiling = {
                "epsilon_ceiling": privacy.epsilon,
                "ceiling_delta": privacy.delta,
                "ceiling_unit": privacy.unit,
            }
            changes |= {"privacy_ledger": self.ledger(given.site_dir), **ceiling}
        secret = given.site_dir and given.site_dir / "secrets" / self.name
        rules = replace(self.dataset.rules, disclosure=self.disclosure.level, secret_file=secret)
        return given.model_copy(update=changes).with_dataset(rules, has_one_row_per_person)


class SitePolicy(Model):
    """The policy file. Within its limits, a data steward decides on each job."""

    hubs: tuple[HubAddress, ...] = ()
    """Organizers whose jobs ``fedcore site run`` considers. If unset, ``--hub`` and ``--hub-key``
    are used."""
    datasets: dict[Annotated[str, Field(max_length=63, pattern=DATASET_NAME)], SiteDataset] = Field(
        {}
    )
    """The site's data, by the names that jobs use. If there is none, tasks find their data
    themselves, and the default rules apply."""
    jobs: tuple[JobRule, ...] = ()
    """Ceilings and automatic approvals. The first entry that matches a job's name applies."""
    code_reviewers: tuple[Annotated[str, Field(min_length=1, max_length=200)], ...] = ()
    """Names of the people who may approve code from a hub. If there are none, such code is
    refused."""
    user_header: str | None = Field(None, pattern=r"^[A-Za-z0-9-]+$")
    """HTTP header in which an authenticating proxy gives the console the user's name."""
    launcher: tuple[Annotated[str, Field(min_length=1)], ...] = ()
    """Command that is put before that of each worker and trial, such as
    ``[apptainer, exec, fedcore.sif]``."""
    max_jobs: int | None = Field(None, ge=1)
    """Maximum number of jobs that run at once. If unset, there is no limit."""
    reveal: Reveal = Reveal()
    """What workers may reveal besides weights."""
    audit: Path | None = None
    """The audit log, by default in the state directory. Relative paths are resolved against the
    policy file."""
    own_files: tuple[Path, ...] = ()
    """Files and folders in a project that belong to the site, so that an approval covers only the
    code in them. Relative paths are resolved against the policy file. That file and those that it
    names need not be listed.
    """

    @model_validator(mode="after")
    def _datasets_are_clear(self) -> Self:
        if len(self.datasets) > 1 and (
            unplaced := [name for name, one in self.datasets.items() if one.path is None]
        ):
            raise ValueError(f"the dataset {unplaced[0]} needs a path, because there are several")
        for rule in self.jobs:
            if rule.dataset not in {None, *self.datasets}:
                raise ValueError(
                    f"the rule for {rule.name} names the dataset {rule.dataset}, which is not "
                    "under datasets"
                )
            if rule.dataset is None and rule.approval == "none" and len(self.datasets) > 1:
                raise ValueError(
                    f"the rule for {rule.name} has approval: none, so it must name its dataset"
                )
        return self

    @model_validator(mode="after")
    def _automatic_approvals_have_a_hub(self) -> Self:
        addresses = {hub.url for hub in self.hubs}
        for rule in self.jobs:
            if rule.hub is None and rule.approval == "none" and len(self.hubs) > 1:
                raise ValueError(
                    f"the rule for {rule.name} has approval: none, so it must name its hub"
                )
            if rule.hub is not None and addresses and rule.hub not in addresses:
                raise ValueError(
                    f"the rule for {rule.name} names the hub {rule.hub}, which is not under hubs"
                )
        return self

    def admit_offer(self, rule: JobRule, offer: Offer) -> Grant:
        """Return what an offered job may do with the site's data.

        Raise ValueError with all violations if it may not use it.
        """
        grant = self._admit(rule, offer, offer.settings, trains=not offer.evaluate_only)
        if (
            grant.disclosure.is_built_in
            and len(offer.indexes) > 1
            and "{index}" not in offer.parameters.get("table", "")
        ):
            raise ValueError(
                "it has several worker slots for the site, whose table would count more than once"
            )
        return grant

    def admit_welcome(self, rule: JobRule, welcome: Welcome) -> Grant:
        """Do the same for the terms that a coordinator announces to a worker."""
        grant = self._admit(rule, welcome, list_settings(welcome), trains=welcome.evaluator is None)
        problems = [] if rule.approved is None else rule.approved.check(welcome)
        if (
            rule.approved is not None
            and not rule.evaluate_only
            and (welcome.evaluator is not None or welcome.index >= welcome.replicas)
        ):
            problems.append(
                "it was approved for training, but would make this site a validation site"
            )
        if grant.disclosure.needs_masks and welcome.replicas >= 3 and welcome.masking is None:
            problems.append(
                "statistics of three or more sites need security.secureAggregation.mode: required"
            )
        if problems:
            raise ValueError("; ".join(problems))
        return grant

    def _admit(
        self, rule: JobRule, job: Offer | Welcome, settings: Mapping[str, str], *, trains: bool
    ) -> Grant:
        (name, dataset), methods, plan = (
            self._find_dataset(rule, job.dataset),
            (job.methods or ()) if trains else (),
            job.privacy,
        )
        problems = rule.check_parameters(job.parameters) + (
            [_TRAINS] if rule.evaluate_only and trains else []
        )
        try:
            disclosure = find_disclosure(
                rule.entrypoint,
                job.parameters,
                methods,
                job.disclosure,
                private=trains and plan is not None,
            )
        except InvalidParameterError as error:
            raise ValueError("; ".join([*problems, str(error)])) from None
        disclosure = replace(disclosure, has_metrics=disclosure.has_metrics or not trains)
        problems += [
            f"dataset {name}: {problem}" for problem in disclosure.violations(dataset.rules)
        ]
        if dataset.privacy is not None and plan is not None and plan.unit != dataset.privacy.unit:
            problems.append(
                f"it protects each {plan.unit}, but the privacy budget is for each "
                f"{dataset.privacy.unit}"
            )
        if not disclosure.is_built_in:
            problems += [
                f"it may call {one}(), which is not listed under methods"
                for one in methods
                if one not in {"train", *rule.methods}
            ]
        if "encoding.max_norm" in settings:
            leak = (
                "aggregation.maxNorm would reveal the size of this site's update despite the masks"
            )
            problems.append(f"{leak}; the job can use aggregation.clipNorm instead")
        if problems:
            raise ValueError("; ".join(problems))
        return Grant(rule, name, dataset, disclosure)

    def _find_dataset(self, rule: JobRule, wanted: str | None) -> tuple[str, SiteDataset]:
        allowed = (
            {rule.dataset: self.datasets[rule.dataset]}
            if rule.dataset
            else self.datasets or {DEFAULT_DATASET: SiteDataset()}
        )
        if wanted is None and len(allowed) > 1:
            raise ValueError(
                "it names no dataset (task.dataset), and the site has several: "
                f"{', '.join(allowed)}"
            )
        if (name := wanted or next(iter(allowed))) not in allowed:
            advice = "add it with fedcore site add-dataset"
            raise ValueError(
                f"it asks for the dataset {name}"
                + (f", but may use only {', '.join(allowed)}" if self.datasets else f"; {advice}")
            )
        return name, allowed[name]

    def rule(self, job: str) -> JobRule | None:
        """Return the entry for a job, or None if there is none."""
        return next((rule for rule in self.jobs if fnmatchcase(job, rule.name)), None)

    def rule_for(self, offer: Offer) -> JobRule:
        """Return the entry for an offer.

        Whatever the policy leaves to the steward is filled in from the offer.
        """
        rule = self.rule(offer.name) or JobRule(name=offer.name)
        if rule.entrypoint:
            return rule
        # The size of a method's replies is unknown until it is called, and a built-in analysis may
        # need more than the default.
        methods = {
            name: MethodLimits(reply_bytes=2**53) for name in offer.methods if name != "train"
        }
        parameters = dict.fromkeys(offer.parameters, "any") | rule.parameters
        return rule.model_copy(
            update={
                "entrypoint": offer.entrypoint,
                "parameters": parameters,
                "methods": methods | rule.methods,
            }
        )


def read_policy(path: Path) -> SitePolicy:
    """Read a policy.

    Raises
    ------
    ValueError
        It cannot be read, or has a field that this version cannot enforce.
    """
    # Slow to import, and most workers have no policy.
    from fedcore.spec.loading import load_settings

    return locate_policy(load_settings(path, SitePolicy), path.absolute())


def locate_policy(policy: SitePolicy, file: Path) -> SitePolicy:
    """Return the policy with absolute paths, and with all files of the site that are known in
    ``own_files``.

    Raises
    ------
    ValueError
        Two datasets share files, so that a job could evade the rules of one by naming the other.
    """
    folder = file.parent
    own = [file, *(folder / path for path in policy.own_files)]
    own += [Path(data).absolute()] if (data := os.environ.get("FEDCORE_DATA")) else []

    def located(path: Path | None) -> Path | None:
        if path is None:
            return None
        own.append(folder / path)
        return folder / path

    def located_dataset(dataset: SiteDataset) -> SiteDataset:
        privacy = dataset.privacy and dataset.privacy.model_copy(
            update={"ledger": located(dataset.privacy.ledger)}
        )
        return dataset.model_copy(update={"path": located(dataset.path), "privacy": privacy})

    def located_rule(rule: JobRule) -> JobRule:
        return rule.model_copy(update={"roster": located(rule.roster)})

    datasets = {name: located_dataset(dataset) for name, dataset in policy.datasets.items()}
    paths = {
        name: dataset.path.resolve()
        for name, dataset in datasets.items()
        if dataset.path is not None
    }
    for inner, outer in permutations(paths, 2):
        if paths[inner].is_relative_to(paths[outer]):
            raise ValueError(
                f"{file}: the datasets {inner} and {outer} share {paths[inner]}; the same data "
                "must have one set of rules"
            )
    jobs = tuple(map(located_rule, policy.jobs))
    hubs = tuple(hub.model_copy(update={"ca_file": located(hub.ca_file)}) for hub in policy.hubs)
    return policy.model_copy(
        update={
            "hubs": hubs,
            "datasets": datasets,
            "jobs": jobs,
            "audit": located(policy.audit),
            "own_files": tuple(own),
        }
    )
