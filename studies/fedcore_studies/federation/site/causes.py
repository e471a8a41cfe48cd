"""Why a study or a job is not running, and how much of that the organizer may know.

The agent stores causes. Their sentences are made when they are shown.
"""

from __future__ import annotations

from enum import StrEnum, auto
from typing import Literal, NamedTuple, TypeAlias

from fedcore.client.exit_status import PublicCause
from fedcore_studies.federation.offers import IN_QUEUE

JobState: TypeAlias = Literal["waiting", "approved", "paused", "declined", "refused", "ended"]
Step: TypeAlias = Literal["inspection", "archive", "review", "study", "approval", "trial", "repair"]
"""What has to happen next. ``study`` is the approval of terms, and ``approval`` that of one job."""

NO_HUB_CODE = "this site accepts no code from the hub"
AWAITS_APPROVAL = "it is waiting for approval at the site"
AWAITS_APPROVAL_OR_TRIAL = f"{AWAITS_APPROVAL}, or for the site's trial of the code"
_IS_CHECKING = (
    "the site has approved the study, and is checking this request; if that lasts, ask its "
    "steward, since only the site sees a failed check"
)
"""Stands for all waits that depend on the records, so that the organizer cannot tell them apart."""
_IS_HELD = "the site has paused the study until its steward resumes it"
_AWAITS_REVIEW = "the site has yet to review the code"

MAX_CPU_SECONDS = 20.0
"""The limit for one offer. It leaves a slow machine time to import the analyses."""


class CauseKind(StrEnum):
    """The kinds of cause. `_MEANINGS` explains them."""

    # The offer and the policy.
    NOT_INSPECTED = auto()
    TOO_COSTLY = auto()
    POLICY_UNUSABLE = auto()
    AGAINST_POLICY = auto()
    OTHER_PROTOCOL = auto()
    EXCEEDS_TERMS = auto()
    # Its code.
    ANALYSIS_MISSING = auto()
    NO_CODE = auto()
    CODE_NOT_ALLOWED = auto()
    NO_SANDBOX = auto()
    NO_LAUNCHER = auto()
    NO_ARCHIVE = auto()
    BAD_ARCHIVE = auto()
    ENTRYPOINT_MISSING = auto()
    NOT_REVIEWED = auto()
    REVIEWED_FOR_SANDBOX = auto()
    SAME_REVIEWER = auto()
    # Consent to the study.
    DECLINED = auto()
    PAUSED_BY_STEWARD = auto()
    NOT_APPROVED = auto()
    RECORDS_LOST = auto()
    SEEN_EXPIRED = auto()
    AMENDED = auto()
    OTHER_DATASET = auto()
    NEW_PARTNERS = auto()
    NEW_WARNING = auto()
    COLUMNS_CHANGED = auto()
    TABLE_CHANGED = auto()
    MANY_REFUSALS = auto()
    # Consent to the job.
    ASK_EACH = auto()
    OTHER_EXAMPLE = auto()
    MEASURES_WITHHELD = auto()
    DEVIATED = auto()
    ROLLBACK = auto()
    FAILED_REQUESTS = auto()
    BUDGET_WASTED = auto()
    NO_PROGRESS = auto()
    # The data.
    PREPARING = auto()
    TRYING = auto()
    BAD_DATA = auto()
    MISMATCH = auto()
    PACKAGE_MISSING = auto()
    TRIAL_FAILED = auto()
    THRESHOLD = auto()
    SIMILAR_PEOPLE = auto()
    # The machine.
    FAULT = auto()
    BUSY = auto()
    QUEUED = auto()
    TRIAL_QUEUED = auto()


class _Meaning(NamedTuple):
    """What follows from a kind of cause. The texts are filled with a `VerdictCause`'s fields."""

    state: JobState
    need: Step | None
    for_site: str
    for_hub: str


def _openly(state: JobState, text: str, need: Step | None = None) -> _Meaning:
    return _Meaning(state, need, text, text)


def _waits_for(need: Step, for_site: str, for_hub: str) -> _Meaning:
    return _Meaning("waiting", need, for_site, for_hub)


_MEANINGS = {
    CauseKind.NOT_INSPECTED: _openly("waiting", "the site is checking the offer", "inspection"),
    CauseKind.TOO_COSTLY: _openly(
        "refused",
        f"checking it takes more than {MAX_CPU_SECONDS:.0f} s of CPU; simplify its formula or its "
        "codebook",
    ),
    CauseKind.POLICY_UNUSABLE: _Meaning(
        "refused", None, "the policy cannot be used", "its policy file cannot be used"
    ),
    CauseKind.AGAINST_POLICY: _Meaning(
        "refused", None, "{detail}", "the site's policy does not allow it"
    ),
    CauseKind.OTHER_PROTOCOL: _openly("refused", "{public}"),
    CauseKind.EXCEEDS_TERMS: _openly("refused", "it exceeds the terms of its study: {public}"),
    CauseKind.ANALYSIS_MISSING: _openly(
        "refused", "the site lacks this analysis; install FedCore with the tables extra"
    ),
    CauseKind.NO_CODE: _openly("refused", "it brings no code, and its entrypoint is not built in"),
    CauseKind.CODE_NOT_ALLOWED: _Meaning(
        "refused",
        None,
        f"{NO_HUB_CODE}; its administrator can allow reviewed code with fedcore site allow-code "
        "NAME",
        NO_HUB_CODE,
    ),
    CauseKind.NO_SANDBOX: _Meaning("refused", None, "{detail}", PublicCause.SANDBOX),
    CauseKind.NO_LAUNCHER: _waits_for("repair", "{detail}", PublicCause.LAUNCHER),
    CauseKind.NO_ARCHIVE: _waits_for("archive", "its code has not arrived yet", _AWAITS_REVIEW),
    CauseKind.BAD_ARCHIVE: _openly("refused", "its code is refused: {public}", "archive"),
    CauseKind.ENTRYPOINT_MISSING: _openly(
        "refused",
        "{public} is not in its archive, so the code that runs would differ from what a reviewer "
        "sees",
    ),
    CauseKind.NOT_REVIEWED: _waits_for(
        "review", "no reviewer has approved this code", _AWAITS_REVIEW
    ),
    CauseKind.REVIEWED_FOR_SANDBOX: _waits_for(
        "review",
        "its code was reviewed for a sandbox, which has since been turned off",
        _AWAITS_REVIEW,
    ),
    CauseKind.SAME_REVIEWER: _waits_for(
        "review",
        "its code needs a reviewer other than the person who approved the study",
        _AWAITS_REVIEW,
    ),
    CauseKind.DECLINED: _Meaning("declined", None, "{detail}", "the site has declined it"),
    CauseKind.PAUSED_BY_STEWARD: _openly("paused", "the site's steward has paused the study"),
    CauseKind.NOT_APPROVED: _waits_for("study", "nobody has approved it yet", AWAITS_APPROVAL),
    CauseKind.RECORDS_LOST: _waits_for(
        "study", "the site has lost records, so it needs a new approval", AWAITS_APPROVAL
    ),
    CauseKind.SEEN_EXPIRED: _waits_for(
        "study",
        "the study has expired, and the site's clock has since been set back; check the date",
        AWAITS_APPROVAL,
    ),
    CauseKind.AMENDED: _waits_for(
        "study",
        "its terms differ from those that were approved: {detail}",
        "the site has yet to approve the amended terms",
    ),
    CauseKind.OTHER_DATASET: _waits_for(
        "study", "it was approved for the dataset {detail}", AWAITS_APPROVAL
    ),
    CauseKind.NEW_PARTNERS: _openly(
        "waiting", "its partners' keys have to be compared again", "study"
    ),
    CauseKind.NEW_WARNING: _waits_for("study", "{detail}", AWAITS_APPROVAL),
    CauseKind.COLUMNS_CHANGED: _waits_for(
        "study", "the dataset now offers other columns, so its table was copied again", _IS_HELD
    ),
    CauseKind.TABLE_CHANGED: _waits_for(
        "study", "the table has changed since this study last used it", _IS_HELD
    ),
    CauseKind.MANY_REFUSALS: _waits_for(
        "study",
        "this site's data has stopped {detail} jobs of the study, and each refusal tells the "
        "organizer something about it",
        _IS_HELD,
    ),
    CauseKind.ASK_EACH: _waits_for(
        "approval", "each job of this study needs an approval", _IS_CHECKING
    ),
    CauseKind.OTHER_EXAMPLE: _waits_for(
        "approval", "its task or parameters differ from those that were approved", _IS_CHECKING
    ),
    CauseKind.MEASURES_WITHHELD: _openly("refused", "the site does not share {public}"),
    CauseKind.DEVIATED: _waits_for(
        "approval",
        "its worker has refused what the coordinator asked for; see the audit log",
        _IS_CHECKING,
    ),
    CauseKind.ROLLBACK: _waits_for(
        "approval",
        "the coordinator says that it has to repeat rounds, from round {detail} on; a second "
        "answer may reveal more than one",
        PublicCause.ROLLBACK,
    ),
    CauseKind.FAILED_REQUESTS: _waits_for(
        "approval",
        "three times, this site could not answer the organizer as expected. Even that can reveal "
        "something about the data, so the job is on hold. Before you approve it again, ask your "
        "administrator to look up the causes in the audit log",
        PublicCause.FAILURES,
    ),
    CauseKind.BUDGET_WASTED: _waits_for(
        "approval",
        "several attempts at one round have each spent privacy budget, and {detail}",
        _IS_CHECKING,
    ),
    CauseKind.NO_PROGRESS: _waits_for(
        "approval",
        "three allocations in a row have ended before any work was saved. Before you approve it "
        "again, ask your administrator for a longer time limit in launcher.command",
        PublicCause.NO_PROGRESS,
    ),
    CauseKind.PREPARING: _waits_for("trial", "its data is being prepared", _IS_CHECKING),
    CauseKind.TRYING: _waits_for("trial", "its trial is running", _IS_CHECKING),
    CauseKind.BAD_DATA: _waits_for("repair", "{detail}", _IS_CHECKING),
    CauseKind.MISMATCH: _waits_for("repair", "the table does not fit the codebook", "{public}"),
    CauseKind.PACKAGE_MISSING: _waits_for(
        "repair",
        "it requires packages that are not installed",
        "it lacks a package that the job requires, which its administrator has to install",
    ),
    CauseKind.TRIAL_FAILED: _waits_for("repair", "its trial has failed", _IS_CHECKING),
    CauseKind.THRESHOLD: _openly("refused", "{public}"),
    CauseKind.SIMILAR_PEOPLE: _waits_for(
        "approval",
        "its people differ from those of an earlier result by only {detail}, so comparing the two "
        "could reveal individuals",
        _IS_CHECKING,
    ),
    CauseKind.FAULT: _Meaning("paused", None, "{detail}", "{public}"),
    CauseKind.BUSY: _openly("approved", "it is waiting for the site's other jobs to end"),
    CauseKind.QUEUED: _Meaning("approved", None, "it is queued ({detail})", IN_QUEUE),
    CauseKind.TRIAL_QUEUED: _waits_for("trial", "its trial is queued ({detail})", IN_QUEUE),
}


_KNOWN_WITHOUT_THE_DATA = {
    CauseKind.NO_LAUNCHER,
    CauseKind.PACKAGE_MISSING,
    CauseKind.TRIAL_QUEUED,
    CauseKind.FAILED_REQUESTS,
    CauseKind.NO_PROGRESS,
}
"""Waits that no record can cause, or whose cause the organizer has seen already."""


class VerdictCause(NamedTuple):
    """One reason for the state of a study's request or a job."""

    kind: CauseKind
    detail: str = ""
    """Stays at the site, and may quote the data."""
    public: str = ""
    """What the organizer may read."""

    @property
    def state(self) -> JobState:
        """The state that it leads to."""
        return _MEANINGS[self.kind].state

    @property
    def need(self) -> Step | None:
        """What would remove it."""
        return _MEANINGS[self.kind].need

    @property
    def is_final(self) -> bool:
        """Whether the organizer should change the job instead of waiting."""
        return self.kind in {CauseKind.EXCEEDS_TERMS, CauseKind.THRESHOLD, CauseKind.TOO_COSTLY}

    @property
    def may_be_named(self) -> bool:
        """Whether the organizer may tell this wait from a wait for the steward."""
        return bool(self.public) or self.kind in _KNOWN_WITHOUT_THE_DATA

    @property
    def for_site(self) -> str:
        """The sentence for the site's people."""
        return _MEANINGS[self.kind].for_site.format(detail=self.detail, public=self.public)

    @property
    def for_hub(self) -> str:
        """The sentence for the organizer."""
        return _MEANINGS[self.kind].for_hub.format(public=self.public)
