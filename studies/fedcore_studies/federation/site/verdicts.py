"""What a site's agent concludes about a study's request or a job, and shows to its steward."""

# ruff: noqa: TC001 - pydantic reads the annotations

from __future__ import annotations

from pydantic import BaseModel, ConfigDict, Field
from pydantic.alias_generators import to_camel

from fedcore.protocol.disclosure import Level
from fedcore_studies.federation.site.causes import CauseKind, VerdictCause
from fedcore_studies.federation.site.policy_datasets import SiteDataset
from fedcore_studies.federation.study_terms import TermDifference


class StoredModel(BaseModel):
    """Base of everything in a site's store."""

    model_config = ConfigDict(alias_generator=to_camel, populate_by_name=True)


class Finding(StoredModel):
    """A problem and its remedy, in words for a steward. The text may quote the data."""

    problem: str
    remedy: str = ""


def list_mismatches(error: BaseException | None) -> tuple[Finding, ...]:
    """Return the findings of a `MismatchError`, and none for any other error."""
    mismatches = getattr(error, "mismatches", ())  # importing that class needs polars
    findings = tuple(Finding(problem=f"{name}: {problem}.") for name, _, problem in mismatches)
    if findings:
        findings[-1].remedy = "Map your table to the codebook, or correct the export."
    return findings


class DataUse(StoredModel):
    """How a study or a job would use a dataset."""

    name: str
    dataset: SiteDataset
    level: Level
    columns: tuple[str, ...] | None = None
    """The columns that a built-in analysis reads. None for other code, which can read all, and
    whose level its author declares."""
    warning: str = ""
    """What leaves the site regardless of its thresholds."""
    leaves: str = ""
    """What a built-in analysis sends."""
    smallest_sum: str = ""
    """With secure aggregation, the fewest organizations in a sum that the site would join, in
    words."""


class Sharing(StoredModel):
    """What leaves the site besides updates.

    In a `Verdict`, None marks what the policy leaves to the steward.
    """

    metrics: tuple[str, ...] | None = None
    comparison: bool | None = None

    def over(self, chosen: Sharing) -> Sharing:
        """Return these settings, with ``chosen`` filling in those that are open."""
        return chosen.model_copy(update=self.model_dump(exclude_none=True))


class Verdict(StoredModel):
    """Whether a request may go ahead, and why not.

    Each pass recomputes it. The console and the commands show the stored one.
    """

    causes: tuple[VerdictCause, ...] = ()
    """Empty if nothing is in the way. The first decides the state, and what the hub is told."""
    is_approvable: bool = False
    """Whether the request is within the policy, and within the terms that it carries."""
    is_study_declined: bool = False
    last_decline: int = 0
    """Number of the latest decision that has declined it or its study, or 0."""
    held_after: int | None = None
    """`Hold.after` of its study's latest hold."""
    differences: tuple[TermDifference, ...] = ()
    """How a refused job exceeds its study's terms, or how a waiting request would amend them."""
    use: DataUse | None = None
    """None if the policy does not allow it to use any dataset."""
    sharing: Sharing = Field(default_factory=Sharing)
    """What the policy has fixed."""
    warnings: tuple[Finding, ...] = ()
    """Lost records, and earlier studies of the same data with other partners."""
    new_partners: bool = False
    """Whether a partner's key is not the one that a steward has accepted last, so that the
    fingerprint has to be compared."""
    jobs_left: int | None = None
    """How many further jobs its study allows. None unless the study's terms are approved."""

    # Only for a job.
    terms: tuple[tuple[str, str], ...] = ()
    """The technical terms as (label, text)."""
    withheld: str = ""
    """What the organizer has asked for and will not get."""
    files: dict[str, str] = {}
    """SHA-256 of each file of the code from the hub, once that has arrived."""
    is_confined: bool = False
    """Whether that code may run only in a sandbox."""

    @property
    def risk(self) -> str:
        """What a steward has to accept explicitly, or an empty string."""
        risks = [cause for cause in self.causes if cause.kind is CauseKind.SIMILAR_PEOPLE]
        return risks[0].for_site if risks else ""
