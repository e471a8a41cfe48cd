"""Compute the metrics of a `TorchTask` from its batches.

None of them is a mean over batches, except the loss.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Iterable, Mapping, Sequence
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
from fedcore.tasks.torch.batch_outputs import BatchOutput, copy_to_cpu, join_batches
from fedcore.tasks.torch.devices import CPU, to_device

MetricsOption: TypeAlias = (
    "str | Sequence[str] | Mapping[str, Any] | Callable[[Any, Any], Mapping[str, Any]] | "
    "nn.Module | None"
)
_Function: TypeAlias = Callable[[Any, Any], Any]

_METRICS_OF_SCORES = (
    "accuracy",
    "precision",
    "recall",
    "f1",
    "confusion_matrix",
    "roc_auc",
    "average_precision",
    "brier_score",
    "calibration",
    "calibration_slope",
    "calibration_intercept",
    "dice",
)
"""The built-in metrics that take ``from_logits``."""
_BUILT_IN = (*_METRICS_OF_SCORES, "rmse", "r2", "perplexity", "mean_average_precision")
_RECORD_METRICS = ("accuracy", "brier_score", "dice")
"""The built-in metrics that are means over records."""
_TAKES_LOGITS = {
    functional.binary_cross_entropy_with_logits: True,
    nn.BCEWithLogitsLoss: True,
    functional.cross_entropy: True,
    nn.CrossEntropyLoss: True,
    functional.nll_loss: True,
    nn.NLLLoss: True,
    functional.binary_cross_entropy: False,
    nn.BCELoss: False,
}
"""Whether a model that is trained with this loss puts out logits, rather than probabilities."""
_BINARY_LOSSES = (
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

    They come in three forms. *Additive* metrics return a statistic for each batch. Objects of
    torchmetrics, and a single function that replaces all other metrics, get the outputs of all
    batches at once.

    Parameters
    ----------
    option : MetricsOption
        The task's argument ``metrics``.
    loss : callable (output, target) -> Tensor
        Its loss, which also says whether outputs are logits or probabilities, and which label to
        ignore.

    Raises
    ------
    TaskSetupError
        A name is not that of a built-in metric.
    """

    def __init__(self, option: Any, loss: _Function) -> None:
        """Sort the metrics in ``option`` into the three forms."""
        self._loss = loss
        self._kind_of_loss = _kind_of(loss)
        self._ignored_label = _ignored_label(loss)
        self._is_default = option is None
        self._single_function: _Function | None = option if _is_single_function(option) else None

        named = _name_metrics(option)
        self._torchmetrics = {}
        self._additive = {}
        self._named = named
        for name, metric in named.items():
            if _is_torchmetric(metric):
                self._torchmetrics[name] = metric
            elif metric != "loss":  # the loss is always computed
                self._additive[name] = self._resolve(metric)
        # In evaluation, a detector returns boxes in place of what its loss needs.
        functions = [_split_options(metric)[0] for metric in named.values()]
        self._is_detector = any(one is metrics.mean_average_precision for one in functions)
        # `of_record` treats the built-in AUC specially, but not another metric of that name. The
        # built-in one may be given by its name or as a function.
        metric_named_auc = named["roc_auc"] if "roc_auc" in self._additive else None
        self._is_built_in_auc = metric_named_auc in ("roc_auc", metrics.roc_auc)

    @property
    def joins_batches(self) -> bool:
        """Whether a metric gets the outputs of all batches at once."""
        return self._single_function is not None or bool(self._torchmetrics)

    def compute(self, batches: Iterable[BatchOutput]) -> dict[str, Any]:
        """Return the metrics of all batches together."""
        if self._single_function is not None:
            cpu_batches = [copy_to_cpu(batch) for batch in batches]
            if not cpu_batches:
                return {}
            return _read_function_result(self._single_function(*join_batches(cpu_batches)))

        cpu_batches = []
        sums = _RunningSums()
        for batch in batches:
            sums.add(self._of_batch(batch))
            if self._torchmetrics:
                cpu_batches.append(copy_to_cpu(batch))
        results: dict[str, Any] = sums.totals()
        if cpu_batches:
            updates = _join_if_same_shape(cpu_batches)
            for name, metric in self._torchmetrics.items():
                results[name] = _compute_torchmetric(metric, updates)
        return results

    def list_record_metrics(self) -> list[str] | None:
        """Return the names that `of_record` may return; None if only running it could tell."""
        if self._single_function is not None:
            return None
        names = {"loss"}
        if self._is_default:
            names.add("accuracy")
        if self._is_built_in_auc:
            names.add("roc_auc")
        for name in self._additive.keys() - {"roc_auc"}:
            function, _ = _split_options(self._named[name])
            built_in = function.__name__ if _is_built_in(function) else function
            is_own_function = not isinstance(built_in, str)
            if is_own_function or built_in in _RECORD_METRICS:
                names.add(name)
        return sorted(names)

    def of_record(self, output: Any, target: Any) -> dict[str, Any]:
        """Return one record's value of each metric that is a mean over records.

        For the built-in ``roc_auc``, return the record's label and logit instead.
        """
        if self._single_function is None:
            results = self._of_batch(BatchOutput(1, output, target))
        else:
            results = self._single_function(*to_device((output, target), CPU))

        values: dict[str, Any] = {}
        for name, result in results.items():
            value = _record_value(name, result)
            if value is not None:
                values[name] = value

        # The worker expects a label and a logit under the name ``roc_auc``. Only the built-in AUC
        # can provide those, so drop any other value of that name.
        values.pop("roc_auc", None)
        if self._is_built_in_auc:
            scores, labels, from_logits = self._unpack(output, target)
            pairs = labeled_logits(labels, scores, from_logits=from_logits)
            if len(pairs) == 1:
                values["roc_auc"] = pairs[0]
        return values

    def _of_batch(self, batch: BatchOutput) -> dict[str, Statistic]:
        """Return a batch's statistics: the additive metrics or the default one, and the loss."""
        samples, output, target = batch
        labels = self._with_standard_ignored_label(target)
        statistics = {}
        # If the task names no metrics, a classifier gets its accuracy.
        if self._is_default and isinstance(output, Tensor) and isinstance(labels, Tensor):
            correct = self._mark_correct(output, labels)
            if correct is not None:
                statistics["accuracy"] = average("proportion", correct)

        on_cpu = to_device((output, target), CPU) if self._additive else ()
        for name, function in self._additive.items():
            statistics[name] = function(*on_cpu)
            if not isinstance(statistics[name], Statistic):
                raise TaskSetupError(
                    f"metrics[{name!r}] is called for each batch, so it must return a statistic "
                    "of fedcore.metrics; for any other value, pass one function of all outputs "
                    "as metrics"
                )

        if "loss" not in statistics and not self._is_detector:
            # A loss is a mean over the labels that it does not ignore, and NaN if there are none.
            has_class_labels = isinstance(labels, Tensor) and labels.dtype == torch.int64
            weight = int((labels != IGNORED_LABEL).sum()) if has_class_labels else samples
            loss_sum = float(self._loss(output, target)) * weight if weight else 0
            statistics["loss"] = metrics.ratio(loss_sum, weight)
        return statistics

    def _mark_correct(self, output: Tensor, target: Tensor) -> Tensor | None:
        """Return 1 for each correct prediction, 0 for a wrong one, and NaN for a NaN output.

        Return None unless the model is clearly a classifier.
        """
        has_single_scores = output.numel() == target.numel() == len(target)
        if not has_single_scores:
            return _mark_correct_classes(output, target)

        # Only the loss tells a binary classifier from a regression.
        if self._kind_of_loss not in _BINARY_LOSSES:
            return None
        scores = output.reshape(-1)
        threshold = 0.0 if _TAKES_LOGITS[self._kind_of_loss] else 0.5
        is_correct = (scores > threshold) == (target.reshape(-1) > 0.5)
        return is_correct.float().masked_fill(scores.isnan(), math.nan)

    def _resolve(self, metric: Any) -> _Function:
        """Return a function of a batch's output and target, for a metric's name or function."""
        # A built-in function takes the target first, so treat it like its name, also with options.
        function, options = _split_options(metric)
        if _is_built_in(function):
            metric = function.__name__
        if callable(metric):
            return metric  # type: ignore[no-any-return]
        if metric not in _BUILT_IN:
            raise TaskSetupError(
                f"metrics has the unknown name {metric!r}; the built-in metrics are "
                f"{', '.join(_BUILT_IN)}"
            )
        if metric == "dice" and not options:
            raise TaskSetupError(
                "dice must be told what the masks are; pass metrics={'dice': functools.partial("
                "fedcore.metrics.dice, labels={1: 'liver'})} for label maps, or channels=['tumor', "
                "'core'] in place of labels for a channel per class"
            )
        if metric == "mean_average_precision" and "labels" not in options:
            raise TaskSetupError(
                "mean_average_precision must be told the classes; pass metrics=functools.partial("
                "fedcore.metrics.mean_average_precision, labels={1: 'nodule'})"
            )
        return partial(self._compute_built_in, metric, options)

    def _compute_built_in(
        self, name: str, options: Mapping[str, Any], output: Any, target: Any
    ) -> Statistic:
        """Return the statistic of the function ``name`` of `fedcore.metrics` for one batch."""
        scores, labels, from_logits = self._unpack(output, target)
        # Perplexity needs one score vector for each label, with the classes on the last axis.
        if name == "perplexity":
            if isinstance(output, Mapping):
                # In Hugging Face's causal language models, each position predicts the next label.
                scores = scores[:, :-1]
                labels = labels[:, 1:]
            elif scores.shape[:-1] != labels.shape:
                # PyTorch's losses have the classes on the second axis.
                scores = scores.movedim(1, -1)

        function: Callable[..., Statistic] = getattr(metrics, name)
        if name in _METRICS_OF_SCORES:
            options = {"from_logits": from_logits, **options}
        try:
            return function(labels, scores, **options)
        except metrics.MetricInputError as error:
            example = (
                f"{{{name!r}: lambda output, target: fedcore.metrics.{name}(target, output, ...)}}"
            )
            raise TaskSetupError(
                f"{name} does not fit the model's output; to adapt it, pass metrics={example}",
                str(error),
            ) from error

    def _unpack(self, output: Any, target: Any) -> tuple[Any, Any, bool | None]:
        """Return the scores, the labels, and whether the scores are logits, if that is known."""
        if isinstance(output, Mapping) and isinstance(target, Mapping):  # as in Hugging Face
            return output["logits"], target["labels"], True
        labels = self._with_standard_ignored_label(target)
        return output, labels, _TAKES_LOGITS.get(self._kind_of_loss)

    def _with_standard_ignored_label(self, target: Any) -> Any:
        """Replace the label that the loss ignores with the one that `fedcore.metrics` ignores."""
        has_labels = isinstance(target, Tensor) and not target.is_floating_point()
        if not has_labels or self._ignored_label in {None, IGNORED_LABEL}:
            return target
        labels = target.long()
        return labels.masked_fill(labels == self._ignored_label, IGNORED_LABEL)


class _RunningSums:
    """Adds up the statistics of batches, by name."""

    def __init__(self) -> None:
        self._parts: dict[str, list[Statistic]] | None = None

    def add(self, statistics: Mapping[str, Statistic]) -> None:
        if self._parts is None:
            self._parts = {name: [] for name in statistics}
        # Drop a metric that any batch lacks, as can happen to the default accuracy.
        self._parts = {name: parts for name, parts in self._parts.items() if name in statistics}
        for name, parts in self._parts.items():
            parts.append(statistics[name])
            if len(parts) > _ADDED_TOGETHER:
                self._parts[name] = [add_statistics(parts)]

    def totals(self) -> dict[str, Statistic]:
        return {name: add_statistics(parts) for name, parts in (self._parts or {}).items()}


# The arguments of the task


def _kind_of(loss: _Function) -> Any:
    """Return the class of a loss module, or the function behind any other loss."""
    if isinstance(loss, nn.Module):
        return type(loss)
    if isinstance(loss, partial):
        return loss.func
    return loss


def _is_built_in(function: Any) -> bool:
    return any(function is getattr(metrics, name) for name in _BUILT_IN)


def _split_options(metric: Any) -> tuple[Any, Mapping[str, Any]]:
    """Return the function behind a partial one, and its keywords; any other metric has none."""
    if isinstance(metric, partial) and not metric.args:
        return metric.func, metric.keywords
    return metric, {}


def _ignored_label(loss: _Function) -> Any:
    """Return the ``ignore_index`` of a partial function or of a loss module."""
    keywords = getattr(loss, "keywords", {})
    if "ignore_index" in keywords:
        return keywords["ignore_index"]
    return getattr(loss, "ignore_index", IGNORED_LABEL)


def _is_torchmetric(value: Any) -> bool:
    return all(hasattr(value, method) for method in ("update", "compute", "reset"))


def _is_single_function(option: Any) -> bool:
    # Objects and collections of torchmetrics are callable, too.
    is_collection = isinstance(option, nn.ModuleDict | Mapping)
    return callable(option) and not is_collection and not _is_one_metric(option)


def _is_one_metric(option: Any) -> bool:
    function, _ = _split_options(option)
    return isinstance(option, str) or _is_torchmetric(option) or _is_built_in(function)


def _name_metrics(option: Any) -> dict[str, Any]:
    """Return the metrics in the argument ``metrics`` by name. An object is named by its class."""
    if option is None or _is_single_function(option):
        return {}
    if isinstance(option, nn.ModuleDict | Mapping):  # including a torchmetrics.MetricCollection
        return {name: option[name] for name in option}
    if _is_one_metric(option):
        option = [option]
    named = {}
    for metric in option:
        named[_default_name(metric)] = metric
    return named


def _default_name(metric: Any) -> str:
    if isinstance(metric, str):
        return metric
    function, _ = _split_options(metric)
    if function is metrics.mean_average_precision:
        return "map"
    if _is_built_in(function):
        return str(function.__name__)
    return type(metric).__name__


# Values


def _record_value(name: str, result: Any) -> float | None:
    """Return a metric's result for one record as a number; None if it cannot be averaged."""
    if result is FAILED:
        # A private worker must not reveal that a metric has failed. It gets the worst value
        # instead, if its direction is known.
        if name not in MODES:
            return None
        return math.inf if MODES[name] == "min" else -math.inf
    if isinstance(result, Statistic):
        # For one record, a mean by class is the mean over that record's classes.
        return result.value() if result.kind in (*MEANS, "by_class", "dice") else None
    return None if result is None else float(result)


def _mark_correct_classes(output: Tensor, target: Tensor) -> Tensor | None:
    """Do what `BatchMetrics._mark_correct` does, for an output with a score for each class."""
    if target.is_floating_point() or target.is_complex():
        return None
    class_axis = _find_class_axis(output, target)
    if class_axis is None:
        return None

    # A custom loss may ignore further labels, and then it is unclear which samples count.
    labels = target.long().reshape(-1)
    is_counted = labels != IGNORED_LABEL
    is_out_of_range = (labels < 0) | (labels >= output.shape[class_axis])
    if (is_counted & is_out_of_range).any():
        return None

    best_scores, predicted = output.max(class_axis)
    is_correct = predicted.reshape(-1) == labels
    has_nan_score = best_scores.reshape(-1).isnan()
    marks = is_correct.float().masked_fill(has_nan_score, math.nan)
    return marks[is_counted]


def _find_class_axis(output: Tensor, target: Tensor) -> int | None:
    """Return the second or the last axis of the output, if just one of them can be the classes."""
    if output.ndim < 2:
        return None
    # Without the axis of the classes, the output has the shape of the labels.
    candidates = [
        axis
        for axis in {1, output.ndim - 1}
        if output.shape[axis] > 1 and _long_axes(output.select(axis, 0)) == _long_axes(target)
    ]
    return candidates[0] if len(candidates) == 1 else None


def _long_axes(values: Tensor) -> list[int]:
    """Return the number of samples, followed by the sizes of the other axes that exceed 1."""
    return [len(values)] + [size for size in values.shape[1:] if size > 1]


def _read_function_result(result: Any) -> dict[str, Any]:
    if not isinstance(result, Mapping):
        raise TaskSetupError(
            "the function given as metrics must return a dict of metrics by name, not a "
            f"{type(result).__name__}"
        )
    return {name: _unwrap_scalar(value) for name, value in result.items()}


def _unwrap_scalar(value: Any) -> Any:
    if isinstance(value, Tensor) and value.numel() == 1:
        return value.item()
    return value


def _join_if_same_shape(batches: Sequence[BatchOutput]) -> list[tuple[Any, Any]]:
    """Return one output and target for all samples; one for each batch if their shapes differ."""
    output, target = join_batches(batches)
    first = batches[0]
    is_output_split = isinstance(first.output, Tensor) and isinstance(output, list)
    is_target_split = isinstance(first.target, Tensor) and isinstance(target, list)
    if is_output_split or is_target_split:
        return [(batch.output, batch.target) for batch in batches]
    return [(output, target)]


def _prepare_updates(metric: Any, updates: list[tuple[Any, Any]]) -> list[tuple[Any, Any]]:
    """Convert outputs and targets to what a torchmetrics object needs."""
    outputs = [output for output, _ in updates]
    targets = [target for _, target in updates]
    if not all(isinstance(value, Tensor) for value in outputs + targets):
        return updates
    has_scores = outputs[0].is_floating_point()
    is_classification = ".classification." in type(metric).__module__

    # A sigmoid ties large logits in float32.
    if has_scores:
        outputs = [output.double() for output in outputs]
    # Binary losses need floats as labels, but torchmetrics needs integers.
    if is_classification and all(map(_is_zero_or_one, targets)):
        targets = [target.long() for target in targets]
    # torchmetrics decides for each call whether it has got logits, so decide once for all calls.
    if is_classification and has_scores and len(updates) > 1:
        are_logits = any(output.min() < 0 or output.max() > 1 for output in outputs)
        has_exclusive_classes = type(metric).__name__.startswith("Multiclass")
        normalize = partial(torch.softmax, dim=1) if has_exclusive_classes else torch.sigmoid
        if are_logits:
            outputs = [normalize(output) for output in outputs]
    return list(zip(outputs, targets, strict=True))


def _compute_torchmetric(metric: Any, updates: list[tuple[Any, Any]]) -> Any:
    """Return the value of a torchmetrics object, or None if a class is absent."""
    metric.cpu().reset()
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for output, target in _prepare_updates(metric, updates):
            metric.update(output, target)
        value = metric.compute()
    metric.reset()
    if any(_warns_of_absent_class(warning) for warning in caught):
        return None
    return _unwrap_scalar(value)


def _is_zero_or_one(values: Tensor) -> bool:
    return bool(((values == 0) | (values == 1)).all())


def _warns_of_absent_class(warning: warnings.WarningMessage) -> bool:
    # torchmetrics then reports the value 0, and only the text of its warning says why.
    return str(warning.message).startswith(("No positive samples", "No negative samples"))
