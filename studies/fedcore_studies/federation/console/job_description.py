"""A job in plain words, for the request page and the receipt.

Each statement must agree with docs/explanation/disclosure.md.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal, NamedTuple

from fedcore.protocol.reasons import EXIT_CODE, EndReason, Phase
from fedcore_studies.federation.console.rendering import render, sentence
from fedcore_studies.federation.offers import DELIVERING
from fedcore_studies.federation.study_terms import ANALYSIS_NAMES

if TYPE_CHECKING:
    from fedcore.protocol.disclosure import Level
    from fedcore_studies.federation.offers import Offer
    from fedcore_studies.federation.site.records import RecordedEnd


class Tag(NamedTuple):
    """A job's state in a few words, its color, and a sentence that explains it."""

    text: str
    tone: Literal["action", "good", "bad", "plain"]
    detail: str = ""


def describe_end(end: RecordedEnd | None) -> Tag:
    """Return how a job has ended."""
    assert end is not None
    reason = end.reason
    if reason == EndReason.INTERRUPTED:
        return Tag("Stopped", "plain", "The organizer stopped the job.")
    # The reason is an `EndReason` if a worker has learned it, and otherwise the hub's phase.
    successes = {end_reason for end_reason, code in EXIT_CODE.items() if code == 0}
    if reason in {Phase.SUCCEEDED, DELIVERING, *successes}:
        return Tag("Completed", "good", "The job was completed.")
    if reason in {Phase.FAILED, *EndReason}:
        cause = "" if reason == Phase.FAILED else f" ({reason})"
        return Tag("Failed", "bad", f"The job failed{cause}. The organizer can tell you why.")
    return Tag("Ended", "plain", f"{sentence(reason or end.message).rstrip('.')}.")


class _Work(NamedTuple):
    name: str
    leaves: str
    risk: str = ""


_RISK_OF_TOTALS = (
    "Totals can give away the values of a small category, and a single job can give the "
    "organizer a person's exact values."
)
_TRAINING = _Work(
    "Training of a model",
    "Model updates: the changes that training on your records makes to the model.",
    "A trained model can memorize some of its records.",
)
_VALIDATION = _Work(
    "Testing a model without training it here",
    "No totals or model updates: your site only measures how well the model predicts your records.",
    "Quality measures can give away the outcome of a person whose other values are known.",
)
_OTHER = _Work(
    "A computation that the job's code defines", "Whatever the code computes from your records."
)


@dataclass(frozen=True, slots=True)
class PlainTerms:
    """What a job means for a site.

    ``is_enforced`` is true for a built-in analysis, whose level the site works out itself.
    """

    offer: Offer
    level: Level
    is_enforced: bool
    leaves: str

    @property
    def work(self) -> _Work:
        """The kind of job."""
        if self.offer.evaluate_only:
            return _VALIDATION
        if self.validates:
            return _VALIDATION._replace(leaves=self.leaves)
        if self.is_enforced:
            name = ANALYSIS_NAMES.get(self.offer.entrypoint)
            return _Work(f"The analysis “{name}”", self.leaves, _RISK_OF_TOTALS)
        return _OTHER if set(self.offer.methods) - {"train"} else _TRAINING

    @property
    def validates(self) -> bool:
        """Whether the job validates a regression, which shows each site's own figures."""
        return ANALYSIS_NAMES.get(self.offer.entrypoint) == "validation"

    @property
    def is_masked(self) -> bool:
        """Whether this site's answers are masked. Those of a validation site never are."""
        return self.offer.masked and not (self.offer.evaluate_only or self.validates)

    @property
    def risk(self) -> list[str]:
        """What can be learned about a person, in paragraphs."""
        return render("risk.txt.j2", plain=self).splitlines()
