"""The policy of one job's workers: the site's policy, narrowed to what has been approved.

``fedcore site run`` writes it for each job. For a worker that is started by hand, its owner does.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path  # noqa: TC003 - pydantic reads the annotations at run time
from typing import TYPE_CHECKING, Any, Self

from pydantic import Field

from fedcore._util.files.strict_model import Model
from fedcore.protocol.messages import OrderKind, PrivacyPlan
from fedcore.protocol.work_terms import plan_epochs
from fedcore.spec.sections.codebook import Codebook
from fedcore.tasks.project_lookup import is_script
from fedcore_studies.federation.offers import list_settings
from fedcore_studies.federation.site.admission import (
    find_source,
    grant_data,
    refuse,
    required_members,
)
from fedcore_studies.federation.site.policy import SitePolicy
from fedcore_studies.federation.site.rows_per_person import has_one_row_per_person
from fedcore_studies.sandbox.settings import JobLauncher, SandboxSettings  # noqa: TC001 - as above

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from threading import Event

    from fedcore.aggregation.tensors.request import RequestFile
    from fedcore.client.options import WorkerOptions
    from fedcore.protocol.messages import Order, Welcome
    from fedcore.tasks.context import Context
    from fedcore.tasks.task import Task
    from fedcore_studies.federation.offers import Offer
    from fedcore_studies.federation.site.admission import Grant
    from fedcore_studies.federation.site.policy import Reveal

WORKER_FIELDS = {"datasets", "limits", "reveal", "audit", "approved"}
"""The fields of a policy that a worker enforces. The others need ``fedcore site run``."""
_OWNERS_APPROVAL = {"parameters", "methods", "slots", "sums"}


class ApprovedJob(Model):
    """What a coordinator has to announce, beyond the rules of the dataset."""

    parameters: dict[str, str] = Field({})
    """The task's parameters."""
    methods: tuple[str, ...] = ()
    """Methods that a strategy may call, besides ``train`` and those of a built-in analysis."""
    slots: int = Field(1, ge=1)
    """Number of the site's workers, which share the privacy budget."""
    sums: int = Field(0, ge=0)
    """Maximum number of values in all sums across sites, as ``study.sums``."""

    # Only ``fedcore site run`` knows the rest, from the offer.
    settings: dict[str, str] | None = None
    privacy: PrivacyPlan | None = None
    replicas: int = 0
    code_sha256: str = ""
    requirements: tuple[str, ...] = ()
    """Those of the job's project."""
    sandbox: SandboxSettings | None = None
    """Set if the code comes from a hub."""
    launcher: JobLauncher | None = None
    """Set if that code runs on another machine."""
    pretrained_models: tuple[str, ...] = ()
    hidden: tuple[Path, ...] = ()
    """The site's own files and its datasets, in case they are in a folder that code may read."""

    @property
    def is_from_offer(self) -> bool:
        """Whether ``fedcore site run`` has written it, rather than a worker's owner."""
        return self.settings is not None


class WorkerPolicy(SitePolicy):
    """The file of ``fedcore worker --policy``."""

    approved: ApprovedJob = ApprovedJob()

    @classmethod
    def read(cls, path: Path) -> Self:
        """Read a policy. Raise ValueError unless a worker can enforce all of it."""
        policy = super().read(path)
        unenforced = policy.model_dump(by_alias=True, exclude_defaults=True, exclude=WORKER_FIELDS)
        if not policy.approved.is_from_offer:
            unenforced |= policy.approved.model_dump(
                by_alias=True, exclude_defaults=True, exclude=_OWNERS_APPROVAL
            )
        refuse(f"{path}: {name} applies only to fedcore site run" for name in unenforced)

        # Without a steward, nothing else would bound the number of answers.
        if "rounds" not in policy.limits.model_fields_set:
            raise ValueError(f"{path}: the policy of a worker needs limits.rounds")
        return policy

    def isolate_code(
        self, entrypoint: str, stopping: Event | None = None
    ) -> Callable[[Context], Task] | None:
        """Return what creates the task in a child process, or None if its code is trusted."""
        if self.approved.sandbox is None:
            return None
        return partial(self._start_isolated, entrypoint, self.approved.sandbox, stopping)

    def _start_isolated(
        self, entrypoint: str, sandbox: SandboxSettings, stopping: Event | None, context: Context
    ) -> Task:
        from fedcore_studies.sandbox.start import (
            start_task,  # built-in analyses start faster without it
        )

        approved = self.approved
        context = _with_holdout_draws(context)
        [dataset] = self.offered_to(None).values()
        return start_task(
            entrypoint,
            sandbox,
            approved.hidden,
            context,
            approved.pretrained_models,
            link_targets=dataset.link_targets,
            launcher=approved.launcher,
            stopping=stopping,
        )

    def pin(self, entrypoint: str, welcome: Welcome) -> Welcome:
        """Return a welcome with the approved values of the terms that may change while a job runs.

        A welcome holds the terms that a coordinator announces to a worker.
        """
        if not self.approved.is_from_offer:
            return welcome

        # A script schedules its learning rate over the planned epochs. By choosing them, a
        # coordinator could shrink all updates but one, which the sum would then reveal.
        pinned: dict[str, Any] = {"planned_epochs": None}
        if is_script(entrypoint):
            pinned["planned_epochs"] = plan_epochs(self.limits.rounds, self.limits.epochs)

        # A task may divide its rows by the number of workers, so a large one could single out a
        # few. With masks, `admit` checks that number instead. For an evaluator, the gate does.
        if welcome.masking is None and welcome.evaluator is None:
            pinned["replicas"] = self.approved.replicas
        return welcome.model_copy(update=pinned)

    def admit(self, entrypoint: str, welcome: Welcome) -> Grant:
        """Return what the job that a coordinator announces may do, or raise ValueError."""
        trains = welcome.evaluator is None
        settings = list_settings(welcome)
        grant = grant_data(self.offered_to(None), entrypoint, welcome, settings, trains=trains)

        problems = [
            f"parameter {name} is not the approved one"
            for name in _differing_keys(
                _parsed(welcome.parameters), _parsed(self.approved.parameters)
            )
        ]
        if trains and not grant.disclosure.is_built_in:
            unlisted = set(welcome.methods or ()) - {"train", *self.approved.methods}
            problems += [
                f"it may call {name}(), which is not approved" for name in sorted(unlisted)
            ]
        if grant.disclosure.needs_masks and welcome.replicas >= 3 and welcome.masking is None:
            problems.append(
                "statistics of three or more sites need security.secureAggregation.mode: required"
            )
        if grant.disclosure.pooled_thresholds and (welcome.masking is None or not trains):
            problems.append("pooled thresholds need secure aggregation")
        # Check the limit on steps, unless the job comes from an offer. Its steps were checked on
        # admission, and `_compare_with_offer` holds the coordinator to them.
        if trains and not self.approved.is_from_offer:
            problems += self.limits.check_steps(welcome.local_steps)
        if welcome.privacy is not None and welcome.privacy.steps != welcome.local_steps:
            problems.append("its terms contradict each other in the number of steps")
        refuse([*problems, *self._compare_with_offer(welcome, grant)])
        return grant

    def _compare_with_offer(self, welcome: Welcome, grant: Grant) -> Iterator[str]:
        """Yield how a coordinator's terms differ from the approved offer, if there was one."""
        approved = self.approved
        if approved.settings is None:
            return
        for name in _differing_keys(list_settings(welcome), approved.settings):
            yield f"its {name} is not the one that was offered"

        if approved.privacy is not None:
            # Extra rounds cost no extra budget, and the hub and the coordinator learn about them at
            # different times.
            same_rounds = {"rounds": approved.privacy.rounds}
            plan = welcome.privacy
            if plan is None or plan.model_copy(update=same_rounds) != approved.privacy:
                yield "its privacy budget is not the one that was offered"

        validates = welcome.evaluator is not None or welcome.index >= welcome.replicas
        if validates and not grant.dataset.evaluate_only:
            yield "it was approved for training, but would make this site a validation site"

    def check_request(
        self, grant: Grant, order: Order, request: RequestFile | None, model_bytes: int
    ) -> Iterator[str]:
        """Yield the violations in a single request."""
        limits = self.limits
        trains = order.kind is OrderKind.TRAIN
        first_round = 1 if trains else 0
        if order.round < first_round or (trains and order.work is None):
            yield f"a malformed request to {order.kind}"
            return
        yield from self._check_amount_of_work(order)

        # Only a strategy sends a request file. Otherwise an update is as large as the model.
        if request is None:
            if trains:
                yield from limits.check_reply("train", model_bytes)
            return
        # Together with their sum, a weighted mean of the same statistics would reveal more about
        # each site than the totals do.
        allowed = {"sum"} if grant.disclosure.is_built_in else {"sum", "mean"}
        if grant.disclosure.base_level != "detailed":
            for name in request.call.reductions - allowed:
                yield f"replies that are reduced with {name} need the level detailed"
        yield from limits.check_reply(request.call.method, request.reply_layout.data_bytes)

    def _check_amount_of_work(self, order: Order) -> Iterator[str]:
        """Yield how the epochs or the rounds of a request violate the limits."""
        limits = self.limits
        work = order.work if order.kind is OrderKind.TRAIN else None
        # A request without training has only its round to check.
        yield from limits.check_work(work.epochs if work else limits.epochs, order.round)
        # A training that may stop early must still reach the minimum.
        if work and work.min_fraction is not None:
            yield from limits.check_work(work.min_epochs, last_round=0)
        if order.baseline is not None:
            yield from limits.check_work(order.baseline.epochs, order.baseline.rounds)

    def apply(self, grant: Grant, options: WorkerOptions) -> WorkerOptions:
        """Return a worker's options with the safeguards of its dataset.

        Raises ValueError if a privacy budget has no ledger.
        """
        dataset = grant.dataset
        safeguards: dict[str, Any] = {
            "data_dir": dataset.path or options.data_dir,
            "secure_aggregation": dataset.needs_secure_aggregation,
            "minimum_cohort": dataset.minimum_cohort,
            "members": dataset.members,
            "roster": dataset.roster,
            "clip_norm": dataset.clip_norm,
            "privacy_slots": self.approved.slots,
        }
        # Pooled thresholds protect only the total of all sites, so no smaller sum may be revealed.
        if grant.disclosure.pooled_thresholds:
            safeguards |= {"secure_aggregation": True, "members": "all"}
        budget = dataset.privacy
        if budget is not None:
            if budget.ledger is None:
                raise ValueError(f"the privacy budget of {grant.name} needs privacy.ledger")
            safeguards |= {
                "privacy_ledger": budget.ledger,
                "epsilon_ceiling": budget.epsilon,
                "ceiling_delta": budget.delta,
                "ceiling_unit": budget.unit,
            }
        secret_file = options.site_dir and options.site_dir / "secrets" / grant.name
        rules = replace(dataset.rules, disclosure=grant.disclosure.level, secret_file=secret_file)
        return options.model_copy(update=safeguards).with_dataset(rules, has_one_row_per_person)


def _with_holdout_draws(context: Context) -> Context:
    """Add what isolated code needs to hold out the same people as a built-in analysis."""
    rules = context.dataset
    if rules is None or rules.person is None:
        return context
    draws = {}
    if "codebook" in context.parameters:
        from fedcore_studies.analyses.holdout import draw_for_sandbox  # needs polars

        draws = draw_for_sandbox(context)
    return replace(context, dataset=replace(rules, holdout_draws=draws))


def _parsed(parameters: dict[str, str]) -> dict[str, Any]:
    """Return parameters in a form in which the order of a codebook's keys does not count."""
    if "codebook" not in parameters:
        return parameters
    return parameters | {"codebook": Codebook.model_validate_json(parameters["codebook"])}


def _differing_keys(left: dict[str, Any], right: dict[str, Any]) -> list[str]:
    return [key for key in sorted(left | right) if left.get(key) != right.get(key)]


def narrow(policy: SitePolicy, grant: Grant, offer: Offer, reveal: Reveal) -> WorkerPolicy:
    """Return a policy that allows exactly what was offered, so a coordinator cannot ask for more.

    `fedcore_studies.federation.site.job_folder.write_policy` adds the files that it needs.
    """
    dataset = grant.dataset
    limits = {"epochs": offer.epochs, "rounds": offer.rounds}
    rules: dict[str, Any] = {
        "allow": grant.disclosure.base_level,
        "pooled_thresholds": grant.disclosure.pooled_thresholds,
        "evaluate_only": offer.evaluate_only,
    }
    cohort = offer.cohort
    if cohort is not None:
        limits["min_epochs"] = max(policy.limits.min_epochs, cohort.min_epochs)
        members = cohort.members(required_members(offer, dataset))
        rules["secure_aggregation"] = "required"
        rules["members"] = "all" if members.everyone else "quorum"
        rules["minimum_cohort"] = max(dataset.minimum_cohort, cohort.smallest)
    is_from_hub = find_source(offer.entrypoint) == "hub"
    return WorkerPolicy(
        datasets={grant.name: dataset.model_copy(update=rules)},
        limits=policy.limits.model_copy(update=limits),
        launcher=policy.launcher if is_from_hub else None,
        reveal=reveal,
        audit=policy.audit,
        approved=ApprovedJob(
            parameters=offer.parameters,
            methods=offer.methods,
            slots=max(len(offer.indexes), 1),
            settings=offer.settings,
            privacy=offer.privacy,
            replicas=offer.replicas,
            code_sha256=offer.code_sha256,
            sums=offer.study.sums,
            requirements=tuple(offer.project.requirements) if offer.project else (),
            sandbox=policy.sandbox if is_from_hub else None,
            pretrained_models=offer.study.pretrained_models,
        ),
    )
