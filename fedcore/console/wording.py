"""A job in plain words, for the request page and the receipt. Each statement must agree with docs/disclosure.md."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from fedcore._util.text import count

if TYPE_CHECKING:
    from fedcore.protocol.disclosure import Level
    from fedcore.sites.offers import Offer

LEVELS: dict[Level, str] = {
    "noisy": "Protected by random noise",
    "aggregate": "Summaries of many people",
    "detailed": "Details that can show individuals",
}
ALWAYS_LEAVES = "The number of records used, how long each step takes, and whether it fails. The organizer can read these directly."


class _Work(NamedTuple):
    name: str
    leaves: str
    risk: str = ""


_ANALYSES = {
    "fedcore.tasks.statistics": _Work(
        "Descriptive statistics",
        "Counts and totals for each column, which give its average, spread and percentiles.",
        "Small groups are withheld, but an exact total can still show a rare value.",
    ),
    "fedcore.models.regression": _Work(
        "Regression or survival analysis",
        "The names and sizes of categories, and totals over your records, from which the model is fitted.",
        "Totals can give away the values of a small category, and many answers together can give the exact values of one person.",
    ),
    "fedcore.models.boosting": _Work("Training of decision trees", "The name of every category, and totals for narrow ranges of values."),
}
_TRAINING = _Work(
    "Training of a model",
    "Model updates: the changes that training on your records makes to the model.",
    "A trained model can memorize some of its records.",
)
_VALIDATION = _Work(
    "Testing of a model that others train",
    "No model updates: your site only measures how well the model predicts your records.",
    "Quality measures can give away the outcome of a person whose other values are known.",
)
_OTHER = _Work("A computation that the job's code defines", "Whatever the code computes from your records.")


@dataclass(frozen=True, slots=True)
class PlainTerms:
    """What a job means for a site. ``is_enforced`` is true for a built-in analysis, whose level the site works out itself."""

    offer: Offer
    level: Level
    is_enforced: bool

    @property
    def work(self) -> _Work:
        """The kind of job."""
        if self.is_enforced:
            return next((work for module, work in _ANALYSES.items() if self.offer.entrypoint.startswith(module)), _OTHER)
        return _VALIDATION if self.offer.evaluate_only else _OTHER if set(self.offer.methods) - {"train"} else _TRAINING

    @property
    def headline(self) -> str:
        """The disclosure level."""
        return LEVELS[self.level] + ("" if self.is_enforced else ", according to the code's author")

    @property
    def leaves(self) -> str:
        """What the job's rounds send."""
        rounds = "" if self.offer.evaluate_only else f" Your site answers in up to {count(self.offer.rounds, 'round')}."
        return self.work.leaves + rounds

    @property
    def visibility(self) -> str:
        """Who sees it."""
        if self.offer.evaluate_only:
            return "The organizer sees your site's own quality measures, unmasked. They are also in the results that every partner gets."
        if not self.offer.masked:
            return "The organizer sees your site's own answers, unmasked. Every partner gets the combined results."
        return (
            "Your answers are masked: the organizer can read only their sum with your partners' answers, provided that the partners' keys "
            "are genuine and the partners do not help it. Every partner gets the combined results."
        )

    @property
    def risk(self) -> list[str]:
        """What can be learned about a person."""
        trust = "An organizer who sets out to learn about individuals may succeed, so you have to trust the organizer not to try."
        if self.level == "noisy" and (plan := self.offer.privacy) is not None:
            limit = f"Random noise limits what any organizer can learn about one {plan.unit} (differential privacy)."
            several = " A person with several records is protected less." if plan.unit == "record" else ""
            risks = [f"{limit} The limit, called epsilon, is {plan.epsilon:g}; lower is safer.{several}"]
        elif self.level == "detailed":
            risks = ["What leaves can show the values of individuals, even to an honest organizer. Treat it as sharing personal data."]
        else:
            risks = [f"Your files stay here, but what leaves is not guaranteed to be anonymous. {self.work.risk}".strip(), trust]
        unchecked = "All of this assumes that the code does what its author says. FedCore cannot stop it from sending anything else."
        return risks + self._weak_sums() + ([] if self.is_enforced else [unchecked])

    def _weak_sums(self) -> list[str]:
        if (cohort := self.offer.cohort) is None:
            return []
        risks = []
        if cohort.min_epochs < self.offer.epochs / 2:
            risks.append("Your partners may be told to train much less than you. The sum then hardly hides your part.")
        if (cohort.per_round or cohort.workers) < cohort.workers:
            risks.append("The partners change from round to round. Comparing the sums can reveal your part.")
        return risks
