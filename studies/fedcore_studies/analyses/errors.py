"""Errors of the built-in analyses."""

from enum import StrEnum

from fedcore.tasks.errors import DeclinedError

_MAX_NAME_CHARS = 85
"""A site's reason may have 200 characters, and its advice must not be cut off."""


class DataRule(StrEnum):
    """What a table can fail on, in the words for the organizer. ``{}`` is a term of the job."""

    COLUMN = "the table has no column {}"
    CODEBOOK = "the values of {} do not fit the codebook"
    PERSON = "the people in the table do not fit the codebook's rowsPerPerson"
    EMPTY = "the table has no values of {}"
    VALUES = "the model cannot use the values of {}"
    PEOPLE = "the job would use too few people"
    PARAMETERS = "the model has too many parameters"
    LEVELS = "{} has too many categories"
    CATEGORY = "a category of {} has too few people"
    STRATUM = "a stratum of {} has too few people"
    SPREAD = "too few people differ in {}"
    OUTCOME = "too few people differ in the outcome {}"
    KNOTS = "too few people lie between the knots of {}"
    PERIOD = "too few events fall between the times for {}"
    WEIGHTS = "the weights rest on too few people"
    DOMINANCE = "one person dominates the sums of {}"
    STEP = "computing {} could single out a person"
    SUBSET = "a condition in the subset {} singles out a person"
    LEFT_OUT = "the rows left out are below a threshold for {}"

    def explain(self, variable: str = "") -> str:
        """Return all that the organizer is told: the rule, its term, and what to change."""
        cause = self.format(_shorten(variable, _MAX_NAME_CHARS))
        if self not in _ADVICE:  # only the site can mend its table
            return cause
        return f"{cause}; {_ADVICE[self]}"


_ADVICE = {
    DataRule.EMPTY: "leave out that variable, or this site",
    DataRule.VALUES: "check that they are defined, and in the range that the model needs",
    DataRule.PEOPLE: "widen any subset, drop variables with many gaps, or use pooled thresholds",
    DataRule.PARAMETERS: "drop terms, merge categories, or use pooled thresholds",
    DataRule.LEVELS: "merge some of them",
    DataRule.CATEGORY: "merge categories, drop the term, or use pooled thresholds",
    DataRule.STRATUM: "merge strata, or use pooled thresholds",
    DataRule.SPREAD: "drop the term, or use pooled thresholds",
    DataRule.OUTCOME: "choose a more common outcome, or use pooled thresholds",
    DataRule.KNOTS: "move the knots inward, or use fewer",
    DataRule.PERIOD: "choose times that are further apart, or use pooled thresholds",
    DataRule.WEIGHTS: "simplify the propensity model, cap the weights, or use pooled thresholds",
    DataRule.DOMINANCE: "transform outliers, merge rare categories, or use pooled thresholds",
    DataRule.STEP: "use a derived variable of the codebook, which stewards approve",
    DataRule.SUBSET: "change or drop that condition",
    DataRule.LEFT_OUT: "choose other rows or terms, or use pooled thresholds",
}
"""The advice depends on the rule alone, so it reveals nothing more."""


def name_pair(first: str, second: str) -> str:
    """Return two terms as the ``variable`` of a `DataRuleError`, or one if they are the same."""
    if first == second:
        return first
    separator = " and "
    limit = (_MAX_NAME_CHARS - len(separator)) // 2
    return _shorten(first, limit) + separator + _shorten(second, limit)


def _shorten(name: str, limit: int) -> str:
    return name if len(name) <= limit else f"{name[: limit - 3]}..."


class DataRuleError(DeclinedError):
    """A table fails on a rule.

    The message stays at a site. ``variable`` may leave it, so it must be text from the job.
    """

    def __init__(self, message: str, rule: DataRule = DataRule.PEOPLE, variable: str = "") -> None:
        super().__init__(message)
        self.rule = rule
        self.variable = variable


class DisclosureRiskError(DataRuleError):
    """A site declines a request because the answer could reveal individuals."""


class EmptySubsetError(DataRuleError):
    """None of a site's rows is in the subset."""
