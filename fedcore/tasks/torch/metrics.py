"""Compute the metrics of a `TorchTask` from its batches.

None of them is a mean over batches, except the loss.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, TypeAlias

import torch
from torch import Tensor, nn
from torch.nn import functional

from fedcore import metrics
from fedcore.metrics.inputs import IGNORED_LABEL
from fedcore.metrics.means import average
from fedcore.metrics.ranking import labeled_logits
from fedcore.metrics.registry import MEANS
from fedcore.metrics.statistic import FAILED, Statistic, add_statistics
from fedcore.spec.main_metric import MODES
from fedcore.tasks.errors import TaskSetupError

MetricsOption: TypeAlias = (
    "str | Sequence[str] | Mapping[str, Any] | Callable[[Any, Any], Mapping[str, Any]] | "
    "nn.Module | None"
)
_Function: TypeAlias = Callable[[Any, Any], Any]

_OF_SCORES = (
    *("accuracy", "precision", "recall", "f1", "confusion_matrix", "roc_auc", "average_precision"),
    *("brier_score", "calibration", "calibration_slope", "calibration_intercept", "dice"),
)
_BUILT_IN = (*_OF_SCORES, "rmse", "r2", "perplexity")
_TAKES_LOGITS = {
    **dict.fromkeys((functional.binary_cross_entropy_with_logits, nn.BCEWithLogitsLoss), True),
    **dict.fromkeys(
        (functional.cross_entropy, nn.CrossEntropyLoss, functional.nll_loss, nn.NLLLoss), True
    ),
    **dict.fromkeys((functional.binary_cross_entropy, nn.BCELoss), False),
}
_BINARY = (
    functional.binary_cross_entropy_with_logits,
    nn.BCEWithLogitsLoss,
    functional.binary_cross_entropy,
    nn.BCELoss,
)
_ADDED_TOGETHER = 64
"""Statistics of this many batches are added at once, which saves copying their sum for each
batch."""


class BatchMetrics:
    """The metrics that a `TorchTask` was given.

    Parameters
    ----------
    given : MetricsOption
        Its argument ``metrics``.
    loss : callable (output, target) -> Tensor
        Its loss, which also says whether outputs are logits or probabilities, and which label to
        ignore.

    Raises
    ------
    TaskSetupError
        A name is not that of a built-in metric.
    """

    def __init__(self, given: Any, loss: _Function) -> None:
        self._loss = loss
        self._kind_of_loss: Any = (
            type(loss)
            if isinstance(loss, nn.Module)
            else loss.func
            if isinstance(loss, partial)
            else loss
        )
        self._ignored_label = getattr(loss, "keywords", {}).get(
            "ignore_index", getattr(loss, "ignore_index", IGNORED_LABEL)
        )
        self._is_default = given is None
        self._function: _Function | None = None
        named: Mapping[str, Any] = {}
        if isinstance(given, nn.ModuleDict | Mapping):  # including a torchmetrics.MetricCollection
            named = {name: given[name] for name in given}
        elif _is_torchmetric(given):
            named = {type(given).__name__: given}
        elif callable(given):
            self._function = given
        elif given is not None:
            named = {
                one if isinstance(one, str) else type(one).__name__: one
                for one in ([given] if isinstance(given, str) else given)
            }
        self._objects = {name: one for name, one in named.items() if _is_torchmetric(one)}
        self._additive = {
            name: self._resolve(one)
            for name, one in named.items()
            if name not in self._objects and one != "loss"
        }
        self._is_built_in_auc = "roc_auc" in self._additive and named["roc_auc"] in (
            "roc_auc",
            metrics.roc_auc,
        )

    def _resolve(self, metric: Any) -> _Function:
        if any(metric is getattr(metrics, name) for name in _BUILT_IN):
            metric = metric.__name__
        if callable(metric):
            return metric  # type: ignore[no-any-return]
        if metric not in _BUILT_IN:
            raise TaskSetupError(
                f"metrics has the unknown name {metric!r}; the built-in metrics are "
                f"{', '.join(_BUILT_IN)}"
            )
        return partial(self._built_in, metric)

    def _unpack(self, output: Any, target: Any) -> tuple[Any, Any, bool | None]:
        """Return the scores, the labels, and whether the scores are logits, if that is known."""
        if isinstance(output, Mapping) and isinstance(target, Mapping):
            return output["logits"], target["labels"], True
        return output, self._mark_ignored(target), _TAKES_LOGITS.get(self._kind_of_loss)

    def _mark_ignored(self, target: Any) -> Any:
        """Replace the label that the loss ignores with the one that `fedcore.metrics` ignores."""
        if (
            not isinstance(target, Tensor)
            or target.is_floating_point()
            or self._ignored_label in {None, IGNORED_LABEL}
        ):
            return target
        labels = target.long()
        return labels.masked_fill(labels == self._ignored_label, IGNORED_LABEL)

    def _built_in(self, name: str, output: Any, target: Any) -> Statistic:
        shifts_labels = isinstance(output, Mapping)  # as Hugging Face's causal language models do
        output, target, from_logits = self._unpack(output, target)
        if name == "perplexity" and shifts_labels:
            output, target = output[:, :-1], target[:, 1:]
        elif name == "perplexity" and output.shape[:-1] != target.shape:
            # The layout of PyTorch's losses.
            output = output.movedim(1, -1)
        try:
            return getattr(metrics, name)(
                target, output, **({"from_logits": from_logits} if name in _OF_SCORES else {})
            )  # type: ignore[no-any-return]
        except metrics.MetricInputError as error:
            example = (
                f"{{{name!r}: lambda output, target: fedcore.metrics.{name}(target, output, ...)}}"
            )
            raise TaskSetupError(
                f"{name} does not fit the model's output; to adapt it, pass metrics={example}",
                str(error),
            ) from error

    def compute(self, batches: Any) -> dict[str, Any]:
        """Return the metrics of all batches, which are given as (number of samples, output,
        target).
        """
        parts: dict[str, list[Statistic]] = {}
        kept: list[tuple[int, Any, Any]] = []
        incomplete: set[str] = set()
        for position, (count, output, target) in enumerate(batches):
            own = {} if self._function is not None else self._of_batch(count, output, target)
            incomplete |= own.keys() ^ parts.keys() if position else set()
            for name, statistic in own.items():
                parts.setdefault(name, []).append(statistic)
                if len(parts[name]) > _ADDED_TOGETHER:
                    parts[name] = [add_statistics(parts[name])]
            if self._function is not None or self._objects:
                kept.append((count, _to_cpu(output), _to_cpu(target)))
        found: dict[str, Any] = {
            name: add_statistics(own) for name, own in parts.items() if name not in incomplete
        }
        if not kept:
            return found
        counts, *columns = zip(*kept, strict=True)
        output, target = (_concatenate(column, counts) for column in columns)
        if self._function is not None:
            return _values(self._function(output, target))
        return found | {
            name: _compute_object(metric, output, target) for name, metric in self._objects.items()
        }

    def of_record(self, output: Any, target: Any) -> dict[str, Any]:
        """Return the metrics of a single record that are means over records, and its label and
        logit as ``roc_auc``.

        A private worker must not reveal that a metric has failed. It gets the worst value instead,
        if its direction is known.
        """
        own = (
            self._of_batch(1, output, target)
            if self._function is None
            else self._function(output, target)
        )
        means = {
            name: one
            for name, one in own.items()
            if not isinstance(one, Statistic) or one.kind in MEANS
        }
        values = {
            name: one.value() if isinstance(one, Statistic) else one for name, one in means.items()
        }
        found: dict[str, Any] = {
            name: float(value) for name, value in values.items() if value is not None
        }
        found |= {
            name: math.inf if MODES[name] == "min" else -math.inf
            for name in own.keys() & MODES
            if own[name] is FAILED
        }
        found.pop("roc_auc", None)
        if self._is_built_in_auc:
            scores, labels, from_logits = self._unpack(output, target)
            pairs = labeled_logits(labels, scores, from_logits=from_logits)
            found |= {"roc_auc": pairs[0]} if len(pairs) == 1 else {}
        return found

    def _of_batch(self, count: int, output: Any, target: Any) -> dict[str, Statistic]:
        found, labels = {}, self._mark_ignored(target)
        if self._is_default and isinstance(output, Tensor) and isinstance(labels, Tensor):
            right = self._right_answers(output, labels)
            found = {} if right is None else {"accuracy": average("proportion", right)}
        for name, function in self._additive.items():
            found[name] = function(output, target)
            if not isinstance(found[name], Statistic):
                raise TaskSetupError(
                    f"metrics[{name!r}] is called for each batch, so it must return a statistic "
                    "of fedcore.metrics; for any other value, pass one function of all outputs "
                    "as metrics"
                )
        if "loss" not in found:  # a loss is a mean over the labels that it does not ignore
            has_labels = isinstance(labels, Tensor) and labels.dtype == torch.int64
            weight = int((labels != IGNORED_LABEL).sum()) if has_labels else count
            found["loss"] = metrics.ratio(
                float(self._loss(output, target)) * weight if weight else 0, weight
            )
        return found

    def _right_answers(self, output: Tensor, target: Tensor) -> Tensor | None:
        """Return 1 for each correct prediction, 0 for a wrong one and NaN for NaN, or None if their
        meaning is ambiguous.
        """
        if output.numel() == target.numel() == len(target):
            if self._kind_of_loss not in _BINARY:
                return None
            right = (output.reshape(-1) > (0.0 if _TAKES_LOGITS[self._kind_of_loss] else 0.5)) == (
                target.reshape(-1) > 0.5
            )
            return right.float().masked_fill(output.reshape(-1).isnan(), math.nan)
        if target.is_floating_point() or target.is_complex():
            return None
        # Scores for the classes are along axis 1, or along the last one; the other axes are those
        # of the labels.
        axes = [axis for axis in {1, output.ndim - 1} if output.ndim > 1 and output.shape[axis] > 1]
        fitting = [
            axis for axis in axes if _long_axes(output.select(axis, 0)) == _long_axes(target)
        ]
        if len(fitting) != 1:
            return None
        labels = target.long().reshape(-1)
        kept = labels != IGNORED_LABEL
        # The loss may ignore these too.
        if (kept & ((labels < 0) | (labels >= output.shape[fitting[0]]))).any():
            return None
        scores, answers = (values.reshape(-1) for values in output.max(fitting[0]))
        return (answers == labels).float().masked_fill(scores.isnan(), math.nan)[kept]


def _long_axes(values: Tensor) -> list[int]:
    return [len(values), *(size for size in values.shape[1:] if size > 1)]


def _is_torchmetric(value: Any) -> bool:
    return all(hasattr(value, method) for method in ("update", "compute", "reset"))


def _values(given: Any) -> dict[str, Any]:
    if not isinstance(given, Mapping):
        raise TaskSetupError(
            "the function given as metrics must return a dict of metrics by name, not a "
            f"{type(given).__name__}"
        )
    return {
        name: value.item() if isinstance(value, Tensor) and value.numel() == 1 else value
        for name, value in given.items()
    }


def _compute_object(metric: Any, output: Any, target: Any) -> Any:
    """Return the value of a torchmetrics object, or None if a class is absent, for which it would
    report 0.

    It gets all outputs at once and in float64: it decides for each call whether to apply a sigmoid,
    which ties large logits in float32.
    """
    if isinstance(output, Tensor) and isinstance(target, Tensor):
        output = output.double() if output.is_floating_point() else output
        if (
            target.is_floating_point()
            and ".classification." in type(metric).__module__
            and bool(((target == 0) | (target == 1)).all())
        ):
            target = target.long()  # binary losses need floats, and torchmetrics integers
    metric.cpu().reset()
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        metric.update(output, target)
        value = metric.compute()
    metric.reset()
    if any(
        str(warning.message).startswith(("No positive samples", "No negative samples"))
        for warning in caught
    ):
        return None
    return value.item() if isinstance(value, Tensor) and value.numel() == 1 else value


def _to_cpu(value: Any) -> Any:
    if isinstance(value, Tensor):
        return value.detach().to("cpu", copy=True)  # a model may reuse its output's memory
    if isinstance(value, Mapping):
        return _rebuild(value, {name: _to_cpu(part) for name, part in value.items()})
    return (
        _rebuild(value, [_to_cpu(part) for part in value])
        if isinstance(value, tuple | list)
        else value
    )


def _rebuild(like: Any, parts: Any) -> Any:
    """Return a container of the type of ``like``, so that attributes such as ``output.logits`` keep
    working.
    """
    if hasattr(like, "__dataclass_fields__"):
        return type(like)(**parts)
    if isinstance(like, tuple):
        return type(like)(*parts) if hasattr(like, "_fields") else tuple(parts)
    return parts


def _concatenate(batches: Sequence[Any], counts: Sequence[int]) -> Any:
    """Join the outputs or targets of all batches.

    Shorter ones are padded, integers with -100, and scalars become their mean.
    """
    first = batches[0]
    if isinstance(first, Mapping):
        return _rebuild(
            first,
            {name: _concatenate([batch[name] for batch in batches], counts) for name in first},
        )
    if isinstance(first, tuple | list):
        # One item for each sample, such as a text.
        if not any(isinstance(part, Tensor | Mapping | tuple | list) for part in first):
            return [item for batch in batches for item in batch]
        return _rebuild(
            first, [_concatenate(column, counts) for column in zip(*batches, strict=True)]
        )
    if not isinstance(first, Tensor):
        return None if first is None else list(batches)
    if all(batch.ndim == 0 for batch in batches) and max(counts) > 1:
        return sum(
            batch.double() * count for batch, count in zip(batches, counts, strict=True)
        ) / sum(counts)
    # ``squeeze`` drops the first axis of a last batch with one sample
    rank = max(1, *(batch.ndim for batch in batches))
    tensors = [batch[None] if batch.ndim < rank else batch for batch in batches]
    sizes = [max(tensor.shape[axis] for tensor in tensors) for axis in range(1, rank)]
    fill = IGNORED_LABEL if first.dtype in {torch.int16, torch.int32, torch.int64} else 0
    missing = (
        [
            side
            for size, own in zip(sizes[::-1], one.shape[:0:-1], strict=True)
            for side in (0, size - own)
        ]
        for one in tensors
    )
    return torch.cat(
        [
            functional.pad(one, pad, value=fill) if any(pad) else one
            for one, pad in zip(tensors, missing, strict=True)
        ]
    )
