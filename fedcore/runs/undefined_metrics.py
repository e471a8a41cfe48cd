"""Notice a plain number that probably stands for "undefined" at some worker.

The engine leaves such a worker out of the mean if it knows the metric by its name
(`fedcore.engine.features.sites_without_positives`). For other names, this is only a suspicion.

Only the values that the event log already has for each worker are used. So this reveals nothing,
and finds nothing under masks.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from typing import TYPE_CHECKING

from fedcore.metrics.placeholders import PLACEHOLDERS, is_always_defined, needs_positives

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from fedcore.protocol.events import VersionEvaluated


@dataclass(slots=True)
class _History:
    """What one worker has reported for one metric."""

    value: float
    version: int
    """The latest value, and the global model that it belongs to."""
    is_constant: bool = True
    has_several_versions: bool = False


class UndefinedMetrics:
    """Follows each worker's values of each metric."""

    def __init__(self) -> None:
        self._histories: defaultdict[str, dict[str, _History]] = defaultdict(dict)
        """By metric, and then by worker."""

    def add(self, worker: str, version: int, metrics: Mapping[str, float]) -> None:
        """Note a worker's evaluation of a global model."""
        for name, value in metrics.items():
            history = self._histories[name].setdefault(worker, _History(value, version))
            history.is_constant &= value == history.value
            history.has_several_versions |= version != history.version
            history.value = value
            history.version = version

    def find(self, last: VersionEvaluated) -> dict[str, list[str]]:
        """Return the workers at which each metric of the last evaluation is probably undefined."""
        # A simulation's process reports the mean of many clients.
        if last.clients:
            return {}
        means = last.metrics.keys() - {*(last.pooled or ()), *(last.noisy or ())}
        workers_by_metric = {}
        for name in sorted(means):
            current = {
                worker: history
                for worker, history in self._histories[name].items()
                if history.version == last.version
            }
            if workers := _find_workers(name, current):
                workers_by_metric[name] = workers
        return workers_by_metric


def _find_workers(name: str, histories: Mapping[str, _History]) -> list[str]:
    """Return the workers whose value of a metric is probably a placeholder."""
    if is_always_defined(name):
        return []

    # If no worker has a real value, the model has probably learned nothing.
    real_values = [entry.value for entry in histories.values() if entry.value not in PLACEHOLDERS]
    if not real_values:
        return []

    stuck = [
        worker
        for worker, history in sorted(histories.items())
        if history.is_constant and history.value in PLACEHOLDERS
    ]
    if needs_positives(name):
        return stuck

    # Any other metric needs more evidence: it is no counter, and the value was not seen only once.
    if _are_whole(real_values):
        return []
    return [worker for worker in stuck if histories[worker].has_several_versions]


def _are_whole(values: Collection[float]) -> bool:
    return all(float(value).is_integer() for value in values)
