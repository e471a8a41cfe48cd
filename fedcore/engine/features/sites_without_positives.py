"""Keep a worker whose data has no positives out of the mean of a metric that needs some.

Its library reports 0, as it would for a model that finds nothing. So a worker's zeros count once it
has had another value. Until then, the result says that the metric covers only the other workers.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from fedcore.engine.feature import Feature
from fedcore.metrics.placeholders import PLACEHOLDERS, needs_positives
from fedcore.spec.main_metric import TEST_PREFIX

if TYPE_CHECKING:
    from collections.abc import Mapping

    from fedcore.engine.state import SharedState
    from fedcore.metrics.pooling import ClientMetrics
    from fedcore.protocol.events import VersionEvaluated

_KEY = "workers_with_positives"


class SitesWithoutPositives(Feature):
    """Leaves their zeros out of the means. It must come before `ModelSelection`."""

    def __init__(self, state: SharedState) -> None:
        super().__init__(state)
        self._with_positives: dict[str, set[int]] = {}
        """By metric, the indexes of the workers that have had a real value."""

    def screen_evaluations(
        self, evaluations: Mapping[int, ClientMetrics]
    ) -> Mapping[int, ClientMetrics]:
        """Remove the zeros of workers that never had another value, unless no worker is left."""
        holders: dict[str, set[int]] = {}
        for index, evaluation in evaluations.items():
            for name in _list_suspects(evaluation):
                holders.setdefault(name, set()).add(index)
                if evaluation.metrics[name] not in PLACEHOLDERS:
                    self._with_positives.setdefault(name, set()).add(index)

        screened = dict(evaluations)
        for name, indexes in holders.items():
            with_positives = indexes & self._with_positives.get(name, set())
            if with_positives:
                for index in indexes - with_positives:
                    screened[index] = screened[index].without([name])
        return screened

    def on_evaluated(self, event: VersionEvaluated) -> VersionEvaluated:
        """Say that a 0 from before any worker had a real value is no worker's.

        Model selection would otherwise ignore later values, for lack of the workers left out.
        """
        if event.clients:
            return event
        means = event.metrics.keys() - {*(event.pooled or ()), *(event.server or ())}
        unmeasured = {
            name: ""
            for name in sorted(means)
            if event.metrics[name] == 0 and needs_positives(name) and not self._was_measured(name)
        }
        if not unmeasured:
            return event
        metric_indexes = {**(event.metric_indexes or {}), **unmeasured}
        return event.model_copy(update={"metric_indexes": metric_indexes})

    def _was_measured(self, name: str) -> bool:
        """Return whether a worker behind a metric of an event has ever had a real value."""
        is_test = self.state.spec.workers.evaluators > 0 and name.startswith(TEST_PREFIX)
        own_name = name.removeprefix(TEST_PREFIX) if is_test else name
        indexes = self._with_positives.get(own_name, ())
        return any(self.state.is_evaluator(index) == is_test for index in indexes)

    def save(self) -> dict[str, Any]:
        """Save which workers have had real values."""
        if not self._with_positives:
            return {}
        return {_KEY: {name: sorted(indexes) for name, indexes in self._with_positives.items()}}

    def restore(self, saved: Mapping[str, Any]) -> None:
        """Restore which workers have had real values."""
        self._with_positives = {name: set(indexes) for name, indexes in saved.get(_KEY, {}).items()}


def _list_suspects(evaluation: ClientMetrics) -> list[str]:
    """Return the metrics of an evaluation that may have a number although they are undefined."""
    # A simulation's process reports the mean of many clients.
    if evaluation.clients:
        return []
    # A metric of FedCore has a statistic or an interval, and no value if it is undefined.
    own = {*(evaluation.statistics or ()), *(evaluation.intervals or ())}
    return [name for name in evaluation.metrics if name not in own and needs_positives(name)]
