"""A job in plain words, for the request page and the receipt.

Each statement must agree with docs/explanation/disclosure.md.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal, NamedTuple

from fedcore._util.text import count
from fedcore.federation.console.rendering import sentence
from fedcore.federation.offers import DELIVERING
from fedcore.protocol.reasons import EXIT_CODE, EndReason, Phase

if TYPE_CHECKING:
    from fedcore.federation.offers import Offer
    from fedcore.federation.site.records import JobEnd
    from fedcore.protocol.disclosure import Level

LEVELS: dict[Level, str] = {
    "noisy": "Protected by random noise",
    "aggregate": "Summaries of many people",
    "detailed": "Details that can show individuals",
}
ALWAYS_LEAVES = (
    "The number of records used, how long each step takes, and whether it fails. The organizer "
    "can read these directly."
)


class Tag(NamedTuple):
    """A job's state in a few words, its color, and a sentence that explains it."""

    text: str
    tone: Literal["action", "good", "bad", "plain"]
    detail: str = ""


def describe_end(end: JobEnd | None) -> Tag:
    """Return how a job has ended."""
    assert end is not None
    reason = end.reason
    if reason == EndReason.INTERRUPTED:
        return Tag("Stopped", "plain", "The organizer stopped the job.")
    if reason in {Phase.SUCCEEDED, DELIVERING} or (reason, 0) in EXIT_CODE.items():
        return Tag("Completed", "good", "The job was completed.")
    if reason in {Phase.FAILED, *EndReason}:
        cause = "" if reason == Phase.FAILED else f" ({reason})"
        return Tag("Failed", "bad", f"The job failed{cause}. The organizer can tell you why.")
    return Tag("Ended", "plain", f"{sentence(reason or end.message).rstrip('.')}.")


class _Work(NamedTuple):
    name: str
    leaves: str
    risk: str = ""


_ANALYSES = {
    "fedcore.analyses.statistics.task": _Work(
        "Descriptive statistics",
        "Counts and totals for each column, which give its average, spread and percentiles.",
        "Small groups are withheld, but an exact total can still show a rare value.",
    ),
    "fedcore.analyses.regression": _Work(
        "Regression or survival analysis",
        (
            "The names and sizes of categories, and totals over your records, from which the "
            "model is fitted."
        ),
        (
            "Totals can give away the values of a small category, and many answers together can "
            "give the exact values of one person."
        ),
    ),
    "fedcore.analyses.boosting": _Work(
        "Training decision trees",
        "The name of every category, and totals for narrow ranges of values.",
    ),
}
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

    @property
    def work(self) -> _Work:
        """The kind of job."""
        if self.offer.evaluate_only:
            return _VALIDATION
        if self.is_enforced:
            return next(
                (
                    work
                    for module, work in _ANALYSES.items()
                    if self.offer.entrypoint.startswith(module)
                ),
                _OTHER,
            )
        return _OTHER if set(self.offer.methods) - {"train"} else _TRAINING

    @property
    def headline(self) -> str:
        """The disclosure level."""
        return LEVELS[self.level] + ("" if self.is_enforced else ", according to the code's author")

    @property
    def leaves(self) -> str:
        """What the job's rounds send."""
        if self.offer.evaluate_only:
            models = (
                f"up to {self.offer.rounds + 1} versions of the model"
                if self.offer.rounds
                else "one finished model"
            )
            return f"{self.work.leaves} It tests {models}."
        return (
            f"{self.work.leaves} Your site is asked for up to "
            f"{count(self.offer.rounds, 'such answer')}."
        )

    @property
    def visibility(self) -> str:
        """Who sees it."""
        if self.offer.evaluate_only:
            return (
                "The organizer sees your site's own quality measures, unmasked. Other sites get "
                "them only in combination with those of another testing site, which can then work "
                "yours out."
            )
        if not self.offer.masked:
            return (
                "The organizer sees your site's own answers, unmasked. Every partner gets the "
                "combined results."
            )
        return (
            "Your answers are masked: they are scrambled so that the organizer can read them only "
            "after adding them to your partners' answers. Every partner gets the combined results."
        )

    @property
    def risk(self) -> list[str]:
        """What can be learned about a person."""
        trust = (
            "An organizer who sets out to learn about individuals may succeed, so you have to "
            "trust the organizer not to try."
        )
        if self.level == "noisy" and (plan := self.offer.privacy) is not None:
            limit = (
                f"Random noise limits what any organizer can learn about one {plan.unit} "
                "(differential privacy)."
            )
            several = (
                " A person with several records is less well protected."
                if plan.unit == "record"
                else ""
            )
            risks = [
                f"{limit} The limit, called epsilon, is {plan.epsilon:g}; lower is safer.{several}"
            ]
        elif self.level == "detailed":
            risks = [
                "What leaves your site can show the values of individuals, even to an honest "
                "organizer. Treat it as sharing personal data."
            ]
        else:
            risks = [
                "Your files stay here, but what leaves is not guaranteed to be anonymous. "
                f"{self.work.risk}".strip(),
                trust,
            ]
        unchecked = (
            "All of this assumes that the code does what its author says. FedCore cannot stop it "
            "from sending anything else."
        )
        return [
            risks[0],
            self._masking(),
            *self._weak_sums(),
            *risks[1:],
            *([] if self.is_enforced else [unchecked]),
        ]

    @property
    def is_masked(self) -> bool:
        """Whether this site's answers are masked. Those of a validation site never are."""
        return self.offer.masked and not self.offer.evaluate_only

    def _masking(self) -> str:
        if self.is_masked:
            return (
                "Masking hides your site's part of each total, but not what the total itself "
                "reveals. It fails if your partners help the organizer, if someone poses as them, "
                "or if they answer the same question without you, for example in an earlier job."
            )
        exposed = "Without masking, the organizer sees your site's own figures"
        if self.level == "noisy":
            return f"{exposed}, protected only by the noise."
        return (
            f"{exposed}. That makes it easier to single out a person, and to compare your site "
            "with others."
        )

    def _weak_sums(self) -> list[str]:
        if (cohort := self.offer.cohort) is None:
            return []
        risks = []
        if cohort.min_epochs < self.offer.epochs / 2:
            risks.append(
                "Your partners may be told to train much less than you. The total then hardly "
                "hides your part."
            )
        if (cohort.per_round or cohort.workers) < cohort.workers:
            risks.append(
                "The partners change from one answer to the next. Comparing the totals can reveal "
                "your part."
            )
        return risks
