"""The built-in analyses.

``task.analysis`` names one, and the job's task, strategy and number of rounds follow from it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal, NamedTuple, TypeAlias

from fedcore._util.installation import load_analyses

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping


class BuiltInAnalysis(NamedTuple):
    """What a job would otherwise have to spell out.

    The code is in the extension for studies. It is named, not imported: the operator has no
    libraries for tables.
    """

    name: str
    rounds: Callable[[Mapping[str, str], Mapping[str, str]], int]
    """Returns an upper limit, given the parameters of the task and of the strategy."""
    protocol: int
    """The version of its requests, replies, refusals and results. A hub and its sites must have the
    same. The golden tests fail if one of these changes while this number does not."""
    methods: tuple[str, ...] = ("sums",)
    has_evaluators: bool = False
    """Whether workers can evaluate its model without training it."""
    decline_advice: str = ""
    """What to change if a site declines a request after its trial has passed. It cannot name a
    term: which one fails at coefficients of the organizer's choice could locate a person."""

    @property
    def entrypoint(self) -> str:
        """The class, as ``module:attribute``. Raises `ExtensionError` without the studies."""
        analyses = load_analyses()
        return f"{analyses.package}.{analyses.classes[self.name]}"

    @property
    def task(self) -> str:
        """The entrypoint of the task."""
        return f"{self.entrypoint}.task"

    @property
    def strategy(self) -> str:
        """The entrypoint of the strategy."""
        return f"{self.entrypoint}.strategy"


_PREPARATION_ROUNDS = 6
"""Upper limit on the rounds in which boosting counts the rows and finds the bins."""


def _boosting_rounds(task: Mapping[str, str], strategy: Mapping[str, str]) -> int:
    """Return the rounds for the preparation, plus one for each level of each tree."""
    try:
        trees = int(strategy.get("trees", 100))
        levels = int(task.get("maxDepth", 6))
    except ValueError:  # the analysis itself reports invalid parameters
        return 1
    return _PREPARATION_ROUNDS + max(trees * levels, 0)


_ANALYSES = (
    BuiltInAnalysis("statistics", lambda *_: 3, protocol=1),
    BuiltInAnalysis(
        "regression",
        lambda *_: 50,
        protocol=1,
        decline_advice=(
            "Usually, one person dominates the fit there: transform predictors with outliers, "
            "merge categories with hardly any events, or use pooled thresholds"
        ),
    ),
    BuiltInAnalysis("validation", lambda *_: 1, protocol=1),
    BuiltInAnalysis("curves", lambda *_: 1, protocol=1),
    BuiltInAnalysis("incidence", lambda *_: 1, protocol=1),
    BuiltInAnalysis(
        "boosting",
        _boosting_rounds,
        protocol=1,
        methods=("summarize", "count_values", "histograms"),
        has_evaluators=True,
    ),
)
BUILT_IN_ANALYSES = {analysis.name: analysis for analysis in _ANALYSES}


def find_protocol(entrypoint: str) -> int | None:
    """Return the protocol of the built-in analysis with this task, or None for other code."""
    for analysis in BUILT_IN_ANALYSES.values():
        if analysis.task == entrypoint:
            return analysis.protocol
    return None


if TYPE_CHECKING:  # a type checker cannot compute a Literal
    AnalysisName: TypeAlias = str
    JobKind: TypeAlias = str
else:
    AnalysisName = Literal[*BUILT_IN_ANALYSES]
    JobKind = Literal[AnalysisName, "code"]
