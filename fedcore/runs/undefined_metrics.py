"""Notice a plain number that probably stands for "undefined" at some worker.

Without positives, torchmetrics and MONAI return 0 for an AUC or a Dice score, and COCO returns -1
for an mAP. The mean of the workers' values takes these at face value.

Only the values that the event log already has for each worker are used. So this reveals nothing,
and finds nothing under masks.
"""

from __future__ import annotations

import re
from collections import defaultdict
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from fedcore.protocol.events import VersionEvaluated

_PLACEHOLDERS = (0, -1)
_NEEDS_POSITIVES = re.compile(
    r"\b(auc|auroc|auprc|m?ap|m?ar|dice|dsc|m?iou|jaccard|f|precision|recall|sensitivity|"
    r"specificity|hd|hausdorff)\b"
)
"""Words in the names of metrics that are known to be undefined without some class."""
_MAY_BE_ZERO = re.compile(
    r"\b(loss|errors?|mae|r?mse|count|n|num|number|positives?|negatives?|[tf][pn]r?)\b|^acc(uracy)?$"
)
"""The same for losses, errors, counters and the accuracy, which are defined on any data."""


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
    words = _split_into_words(name)
    if _MAY_BE_ZERO.search(words):
        return []

    # If no worker has a real value, the model has probably learned nothing.
    real_values = [entry.value for entry in histories.values() if entry.value not in _PLACEHOLDERS]
    if not real_values:
        return []

    stuck = [
        worker
        for worker, history in sorted(histories.items())
        if history.is_constant and history.value in _PLACEHOLDERS
    ]
    if _NEEDS_POSITIVES.search(words):
        return stuck

    # Any other metric needs more evidence: it is no counter, and the value was not seen only once.
    if _are_whole(real_values):
        return []
    return [worker for worker in stuck if histories[worker].has_several_versions]


def _split_into_words(name: str) -> str:
    """Return ``val mean dice`` for ``val_MeanDice``, and ``map`` for ``mAP50``."""
    words = re.findall(r"[A-Z][a-z]+|m?[A-Z]+(?![a-z])|[a-z]+", name.replace("IoU", "IOU"))
    return " ".join(words).lower()


def _are_whole(values: Collection[float]) -> bool:
    return all(float(value).is_integer() for value in values)
