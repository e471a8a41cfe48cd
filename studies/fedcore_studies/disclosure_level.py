"""Find the disclosure level of a job, without importing its author's code."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from fedcore._util.installation import is_analysis
from fedcore.protocol.disclosure import MEANINGS, Level, declared_level, exceeds
from fedcore.tasks.entrypoint import load_entrypoint
from fedcore.tasks.errors import EntrypointError, TaskRefusedError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from fedcore.spec import Spec
    from fedcore.tasks.disclosure_thresholds import DatasetRules
    from fedcore.tasks.entrypoint import Entrypoint

_DESCRIBE = "_fedcore_disclosure"


@dataclass(frozen=True, slots=True)
class Disclosure:
    """What a job reveals about a site's records."""

    base_level: Level
    """What a dataset has to allow. Pooled thresholds are a separate permission."""
    columns: tuple[str, ...] | None = None
    """The columns that a built-in analysis reads. None for other code, whose level only its author
    vouches for."""
    warning: str = ""
    """What leaves the site regardless of its thresholds."""
    needs_masks: bool = False
    """Whether a job with three or more workers must use secure aggregation."""
    has_metrics: bool = True
    """False for an analysis that never evaluates a model."""
    by_site: bool = False
    """Whether the results tell about single sites, and not only about their sum."""
    measures: tuple[str, ...] = ()
    """The metrics that a validation sends as its sums."""
    leaves: str = ""
    """What a built-in analysis sends, in a sentence for the steward."""
    pooled_thresholds: bool = False
    """Whether the sites apply no thresholds, and only the result does."""
    risk_times: tuple[float, ...] = ()
    """The times at which the sites tell a cumulative hazard."""

    @property
    def level(self) -> Level:
        """The level that a steward is shown, and that a study's terms have to cover."""
        return "detailed" if self.pooled_thresholds else self.base_level

    @property
    def validates(self) -> bool:
        """Whether the job only measures a finished model, as a validation site may."""
        return bool(self.measures)

    @property
    def is_built_in(self) -> bool:
        """Whether FedCore's own code enforces the level and the dataset's thresholds."""
        return self.columns is not None

    def violations(self, rules: DatasetRules) -> list[str]:
        """Return how the job goes beyond a dataset's rules."""
        problems = []
        if rules.person in (self.columns or ()):
            problems.append(f"column {rules.person} identifies a person")
        if exceeds(self.base_level, rules.disclosure):
            problems.append(
                f"the job needs the disclosure level {self.base_level}, but only "
                f"{rules.disclosure} is allowed"
            )
        if self.pooled_thresholds and not rules.pooled_thresholds:
            problems.append(
                "the job has pooled thresholds, which need fedcore site add-dataset "
                "--pooled-thresholds"
            )
        return problems

    def enforce(self, rules: DatasetRules | None) -> None:
        """Raise `TaskRefusedError` if there are violations.

        An analysis calls this itself, so that no other entrypoint evades the rules.
        """
        if rules is None:
            return
        problems = self.violations(rules)
        if problems:
            raise TaskRefusedError(
                "the rules of the site's dataset do not allow this analysis", "; ".join(problems)
            )

    def __str__(self) -> str:
        source = "built-in analysis" if self.is_built_in else "declared by the author"
        return f"{self.level} ({source}): {MEANINGS[self.level]}"


def discloses(
    describe: Callable[[Mapping[str, str]], Disclosure],
) -> Callable[[Entrypoint], Entrypoint]:
    """Mark the entrypoint of a built-in analysis.

    ``describe`` takes the task's parameters, and may raise `InvalidParameterError`.
    """

    def decorate(entrypoint: Entrypoint) -> Entrypoint:
        setattr(entrypoint, _DESCRIBE, describe)
        return entrypoint

    return decorate


def is_built_in(entrypoint: str) -> bool:
    """Return whether an entrypoint is one of FedCore's own analyses, and can be imported."""
    # This comes first, so that the author's code is never imported. An analysis that is reached in
    # another way checks its level itself.
    if not is_analysis(entrypoint):
        return False
    try:
        return hasattr(load_entrypoint(entrypoint), _DESCRIBE)
    except EntrypointError:
        return False


def find_disclosure(
    entrypoint: str,
    parameters: Mapping[str, str],
    methods: Iterable[str],
    declared: Level | None,
    *,
    private: bool,
) -> Disclosure:
    """Return what a job reveals.

    A declaration can raise the level of a built-in analysis, but never lower it.

    Raises
    ------
    InvalidParameterError
        A built-in analysis does not accept the parameters.
    """
    if not is_built_in(entrypoint):
        return Disclosure(declared_level(declared, methods, private=private))
    describe = getattr(load_entrypoint(entrypoint), _DESCRIBE)
    disclosure: Disclosure = describe(parameters)
    if declared and exceeds(declared, disclosure.level):
        return replace(disclosure, base_level=declared)
    return disclosure


def job_disclosure(spec: Spec) -> Disclosure:
    """Return what a job reveals about the sites that train. Raises like `find_disclosure`."""
    task = spec.task
    methods = () if spec.strategy is None else spec.strategy.methods
    return find_disclosure(
        task.worker_entrypoint,
        spec.task_parameters,
        methods,
        task.disclosure,
        private=spec.privacy_plan is not None,
    )


def has_custom_strategy(spec: Spec) -> bool:
    """Return whether a job has a strategy other than that of a built-in analysis."""
    return spec.strategy is not None and not is_analysis(spec.strategy.entrypoint)
