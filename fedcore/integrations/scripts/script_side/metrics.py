"""The numbers that a script reports, in forms that its worker can unpickle."""

from __future__ import annotations

import inspect
import math
import sys
from collections import defaultdict
from collections.abc import Mapping
from contextlib import suppress
from statistics import fmean
from typing import TYPE_CHECKING, Any

from fedcore.integrations.scripts.script_side.loaders import is_torch
from fedcore.tasks.errors import TaskRefusedError, TaskSetupError
from fedcore.tasks.task import Evaluated

if TYPE_CHECKING:
    from collections.abc import Callable

    from fedcore.integrations.scripts.script_side.model import ScriptModel


class LoggedMetrics:
    """The training metrics of one round. Adding one never waits for an accelerator."""

    def __init__(self) -> None:
        self._values: defaultdict[str, list[Any]] = defaultdict(list)

    def add(self, metrics: Mapping[str, Any]) -> None:
        """Record those values that are not None."""
        for name, value in metrics.items():
            if value is not None:
                self._values[name].append(_keep_number(value))

    def numbers(self) -> dict[str, list[float]]:
        """Return all values of each metric."""
        return {name: _to_floats(values) for name, values in self._values.items()}

    def extend(self, numbers: Mapping[str, list[float]]) -> None:
        """Record a result of `numbers`."""
        for name, values in numbers.items():
            self._values[name] += values

    def means(self) -> dict[str, float]:
        """Return the mean of each metric."""
        return {name: _mean(values) for name, values in self.numbers().items()}


def run_evaluation(evaluate: Callable[..., Any], model: ScriptModel) -> Evaluated:
    """Call a script's ``evaluate``, and return its result with plain numbers."""
    with model.evaluating():
        if needs_argument(evaluate):
            result = evaluate(model.value)
        elif model.loads_in_place:
            result = evaluate()
        else:
            # The script's variables still hold the local model.
            raise TaskRefusedError("evaluate must take this kind of model as its argument")
    return _read_evaluation(result)


def needs_argument(function: Callable[..., Any]) -> bool:
    """Return whether a function cannot be called without arguments."""
    try:
        inspect.signature(function).bind()
    except TypeError:
        return True
    return False


def _read_evaluation(result: object) -> Evaluated:
    """Return the result of a script's ``evaluate`` with plain numbers."""
    if isinstance(result, Mapping) and "samples" in result:
        metrics = dict(result)
        samples = metrics.pop("samples")
        result = Evaluated(samples, metrics)
    if not isinstance(result, Evaluated):
        raise TaskSetupError(
            "evaluate must return a dict of metrics that includes the number of validation "
            'samples as "samples"'
        )
    # The worker cannot unpickle the types of a framework. A value that is no number becomes None.
    numbers = dict.fromkeys(result.metrics)
    for name, value in result.metrics.items():
        with suppress(TypeError, ValueError, RuntimeError):
            numbers[name] = float(value)
    return Evaluated(int(result.samples), numbers, result.statistics, result.independent)


def _keep_number(value: Any) -> Any:
    """Return a metric as a float, or as a tensor if reading it would wait for an accelerator."""
    if is_torch(value, "Tensor") and not value.is_cpu and value.numel() == 1:
        return value.detach().reshape(()).clone()
    return float(value.item() if hasattr(value, "item") else value)


def _to_floats(numbers: list[Any]) -> list[float]:
    """Return the results of `_keep_number` as floats, in any order."""
    values = [number for number in numbers if isinstance(number, float)]
    tensors = [number for number in numbers if not isinstance(number, float)]
    # Wait for each device once, and not for each number.
    for device in {tensor.device for tensor in tensors}:
        on_device = [tensor for tensor in tensors if tensor.device == device]
        values += sys.modules["torch"].stack(on_device).cpu().tolist()
    return values


def _mean(values: list[float]) -> float:
    # fmean raises for infinities of both signs.
    if all(map(math.isfinite, values)):
        return fmean(values)
    return math.nan
