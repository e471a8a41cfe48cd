"""The rules for jobs in a site's policy: ceilings on their work, their methods and their terms."""

from __future__ import annotations

import json
import sys
from pathlib import Path  # noqa: TC003 - pydantic reads the annotations at run time
from typing import TYPE_CHECKING, Annotated, Literal, Self

from pydantic import AfterValidator, Field, model_validator

from fedcore._util.files.strict_model import Model
from fedcore._util.text import count
from fedcore.client.options import check_url
from fedcore.federation.offers import list_settings
from fedcore.protocol.messages import PrivacyPlan  # noqa: TC001 - as above
from fedcore.tasks.project_lookup import is_script

if TYPE_CHECKING:
    from collections.abc import Mapping

    from fedcore.federation.offers import Offer
    from fedcore.protocol.messages import Welcome


class WorkLimits(Model):
    """Work that a job may request."""

    epochs: float = Field(gt=0)
    """Maximum number of epochs per round."""
    min_epochs: float = Field(0.0, ge=0)
    """Minimum number of epochs per round. With secure aggregation, ``fedcore site run`` raises it
    to what was approved."""
    rounds: int = Field(ge=0)
    """Maximum number of rounds."""


class MethodLimits(Model):
    """What a strategy may get from one method of the task."""

    calls: int | None = Field(None, ge=1)
    """Maximum number of different requests in a job. If unset, ``limits.rounds``."""
    reply_bytes: int = Field(2**20, ge=1)
    """Maximum size of the arrays in one reply."""


class ApprovedTerms(Model):
    """The terms of an offer that the other fields of a rule cannot express."""

    privacy: PrivacyPlan | None = None
    slots: int = Field(ge=1)
    """Number of the site's workers, which share the privacy budget."""
    replicas: int = Field(ge=0)
    settings: dict[str, str]
    from_hub: bool = False
    """Whether ``codeSha256`` is the digest of an archive, which ``fedcore unpack`` verifies before
    each start of a worker."""

    def check(self, welcome: Welcome) -> list[str]:
        """Return how the terms that a coordinator announces differ from these."""
        given, plan = list_settings(welcome), welcome.privacy
        changed = [
            name
            for name in sorted(given | self.settings)
            if given.get(name) != self.settings.get(name)
        ]
        # Extra rounds cost no extra budget, and the hub and the coordinator learn about them at
        # different times.
        if self.privacy is not None and (
            plan is None or plan.model_copy(update={"rounds": self.privacy.rounds}) != self.privacy
        ):
            changed.append("privacy budget")
        return [f"its {name} is not the one that was offered" for name in changed]


class JobRule(Model):
    """Ceilings for the jobs that match a name.

    With an entrypoint, it also allows installed code, and may approve automatically.
    """

    name: str = Field(min_length=1)
    """Name of the job; ``*`` matches any characters."""
    approval: Literal["none", "once", "each"] = "once"
    """When a job needs manual approval: never, once, or again after each start of
    ``fedcore site run``."""
    hub: Annotated[str, AfterValidator(check_url)] | None = None
    """With ``approval: none``: the address of the only hub whose jobs are approved automatically.
    Required if the site has several."""
    entrypoint: str = ""
    """Function that creates the task, as ``module:function``. If unset, jobs may have parameters
    and methods that are not listed."""
    code_sha256: str | None = Field(None, pattern="^[0-9a-f]{64}$")
    """Checksum of the project's files, as printed by ``fedcore site check``. If unset, the approved
    checksum is enforced."""
    parameters: dict[str, str | tuple[str, ...]] = Field({})
    """Allowed values of the job's parameters: a single value, a list, or ``any``. Unlisted
    parameters are rejected, and only those with ``any`` may be left out.
    """
    limits: WorkLimits = WorkLimits(epochs=sys.float_info.max, rounds=2**53)
    """Work that a job may request."""
    methods: dict[str, MethodLimits] = Field({})
    """Methods of the task that a strategy may call, with their limits. ``train`` and the methods of
    built-in analyses are always allowed, and limited only if they are listed.
    """
    dataset: str | None = None
    """The only dataset that these jobs may use. If unset, the one that a job names, or the site's
    only one."""
    secure_aggregation: Literal["required"] | None = None
    """``required``: send updates only with secure aggregation, which hides individual ones
    (docs/explanation/secure-aggregation.md)."""
    roster: Path | None = None
    """For secure aggregation: YAML file with the public keys of all accepted peers. Relative paths
    are resolved against the policy file. If unset, ``fedcore site run`` accepts the partners that
    were approved with the job.
    """
    minimum_cohort: int = Field(3, ge=3)
    """For secure aggregation: minimum number of organizations in a sum. ``fedcore site run`` raises
    it to what was approved."""
    members: Literal["all", "quorum"] | None = None
    """For secure aggregation: whether a sum must include all workers, or a quorum is enough. If
    unset, ``all`` with up to four sites. With ``all``, jobs that sample their workers are refused.
    """
    clip_norm: float | None = Field(None, gt=0)
    """Clip the delta between an update and the global model to this L2 norm
    (docs/guides/unreliable-workers.md)."""
    evaluate_only: bool = False
    """Take part only as an external validation site (``workers.evaluators``), and never train."""
    approved: ApprovedTerms | None = None
    """Set by ``fedcore site run`` in the policy that it gives to the workers of a job."""

    @model_validator(mode="after")
    def _is_specific(self) -> Self:
        if self.approval == "none" and not self.entrypoint:
            raise ValueError("approval: none needs an entrypoint")
        if self.hub is not None and self.approval != "none":
            raise ValueError("hub needs approval: none; the rule's other fields apply to every hub")
        if self.entrypoint and "limits" not in self.model_fields_set:
            raise ValueError("a rule with an entrypoint needs limits")
        return self

    def check_parameters(self, parameters: Mapping[str, str]) -> list[str]:
        """Return the policy violations in the job's parameters.

        Leaving one out would give it the task's default value.
        """
        missing = [
            f"parameter {name} is missing"
            for name, allowed in self.parameters.items()
            if allowed != "any" and name not in parameters
        ]
        return missing + [
            f'parameter {name} is "{value}"'
            for name, value in parameters.items()
            if (allowed := self.parameters.get(name, ())) != "any"
            and value not in ({allowed} if isinstance(allowed, str) else allowed)
        ]

    def pin(self, welcome: Welcome) -> Welcome:
        """Return a welcome with the approved values of the terms that may change while a job runs.

        With a schedule of its choice, a coordinator could shrink all updates but one, and with a
        number of workers, a task's share of rows.
        """
        if self.approved is None:
            return welcome
        planned = self.limits.rounds * self.limits.epochs if is_script(self.entrypoint) else None
        is_scalable = welcome.masking is None and welcome.evaluator is None
        return welcome.model_copy(
            update={
                "planned_epochs": planned,
                "replicas": self.approved.replicas if is_scalable else welcome.replicas,
            }
        )

    def check_reply(self, method: str, size_bytes: int) -> list[str]:
        """Return the policy violations in the size of a reply."""
        if (limits := self.methods.get(method)) is None or size_bytes <= limits.reply_bytes:
            return []
        return [
            f"a reply of {size_bytes} bytes to {method}(), at most {limits.reply_bytes} are "
            "allowed (replyBytes)"
        ]

    def check_work(self, epochs: float, last_round: int) -> list[str]:
        """Return the policy violations in the amount of work."""
        limits = self.limits
        problems = (
            [
                f"{count(epochs, 'epoch')} in one round, at most "
                f"{count(limits.epochs, 'is', 'are')} allowed"
            ]
            if epochs > limits.epochs
            else []
        )
        problems += (
            [
                f"{count(epochs, 'epoch')} in one round, at least "
                f"{count(limits.min_epochs, 'is', 'are')} required"
            ]
            if epochs < limits.min_epochs
            else []
        )
        return problems + (
            [f"round {last_round}, at most {count(limits.rounds, 'is', 'are')} allowed"]
            if last_round > limits.rounds
            else []
        )

    def check_code(self, entrypoint: str, installed: str) -> list[str]:
        """Return the policy violations in the job's code.

        ``installed`` is the checksum of the project's files.
        """
        if entrypoint != self.entrypoint:
            return [f"the entrypoint is {entrypoint}, but the policy requires {self.entrypoint}"]
        changed = self.code_sha256 not in {None, installed}
        return (
            [
                f"the installed code of {entrypoint} has the checksum {installed}, but the policy "
                f"requires {self.code_sha256}"
            ]
            if changed
            else []
        )

    @property
    def needs_secure_aggregation(self) -> bool:
        """Whether the rule requires it, or limits its members."""
        return bool(self.secure_aggregation or self.members or self.minimum_cohort > 3)

    def _check_cohort(self, offer: Offer) -> list[str]:
        if not offer.masked and offer.cohort is not None:
            return ["it names partners for its sums, but would not use secure aggregation"]
        if not offer.masked:
            return ["it would not use secure aggregation"] if self.needs_secure_aggregation else []
        if offer.cohort is None:
            return ["its hub does not name the other sites"]
        if not offer.cohort.is_consistent:
            return ["not every partner has its own slots and key"]
        shown = {
            "masking.min_epochs": offer.cohort.min_epochs,
            "masking.max_epochs": offer.epochs,
            "masking.per_round": offer.cohort.per_round,
        }
        for name, value in {**shown, "replicas": offer.cohort.workers}.items():
            if offer.settings.get(name, json.dumps(value)) != json.dumps(value):
                return [f"its terms contradict each other in {name}"]
        if problem := offer.cohort.members(self.members).problem:
            return [problem]
        smallest = offer.cohort.smallest
        too_few = (
            f"a sum may have only {count(smallest, 'organization')}, at least "
            f"{self.minimum_cohort} are required"
        )
        too_little = (
            self.check_work(offer.cohort.min_epochs, 0)
            if offer.cohort.min_epochs < self.limits.min_epochs <= offer.epochs
            else []
        )
        return too_little + ([too_few] if smallest < self.minimum_cohort else [])

    def check(self, offer: Offer, installed: str) -> list[str]:
        """Return how an offer violates this rule. `SitePolicy.admit_offer` checks the rest."""
        return (
            self.check_code(offer.entrypoint, installed)
            + self.check_work(offer.epochs, offer.rounds)
            + self._check_cohort(offer)
        )
