"""Refuse PyTorch loops that train or evaluate something other than what they have passed to
`fedcore.epochs`.

Such a loop runs without an error, but the job would average, restore or report the wrong object.
The checks only observe: they use PyTorch's global hooks, and change none of the script's objects.
"""

from __future__ import annotations

import warnings
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import torch
from torch import nn
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.optim import Optimizer

from fedcore.integrations.scripts.checks.erasure import ErasureCheck
from fedcore.integrations.scripts.checks.moving_average import MovingAverageCheck
from fedcore.integrations.scripts.script_side.schedules import scheduled_optimizers
from fedcore.tasks.errors import TaskRefusedError
from fedcore.tasks.stall_clock_reset import report_progress
from fedcore.tasks.torch.shards import own_shard

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

_ROUNDING_ERROR = 1e-5
"""The norm of a gradient, relative to the largest, below which it counts as zero."""
_SEVERAL_MODULES = (
    "to federate several modules, pass them as one model, such as nn.ModuleDict({'encoder': "
    "encoder, 'head': head}); if a trainer needs the model as it is, attach the other module to "
    "one of its layers, as in model[-1].head = loss.classifier"
)


class LoopChecks:
    """Watches the optimizers and modules that a loop uses, and reports steps as progress.

    Parameters
    ----------
    module : nn.Module
        The model.
    objects : sequence
        The other objects that the script has passed.
    trained : mapping of str to Tensor
        The parameters that are sent and may be trained, by name.

    Raises
    ------
    TaskRefusedError
        An optimizer has parameters that belong to none of these, or a scheduler that is not among
        them.
    """

    def __init__(
        self, module: nn.Module, objects: Sequence[Any], trained: Mapping[str, torch.Tensor]
    ) -> None:
        self._module = module
        self._trained = trained
        self._other_modules = [value for value in objects if isinstance(value, nn.Module)]
        self._optimizers = [value for value in objects if isinstance(value, Optimizer)]
        # A wrapper, such as that of Accelerate or Opacus, lets an inner optimizer take the step.
        self._passed_optimizers = find_optimizers(objects)
        all_modules = nn.ModuleList([module, *self._other_modules])
        self._passed_parameters = set(map(id, all_modules.parameters()))
        self._check_optimizers(objects)

        self.erasure = ErasureCheck(list(trained.values()), self._passed_optimizers)
        own_tensors = set(map(id, [*module.parameters(), *module.buffers()]))
        self.moving_average = MovingAverageCheck(
            list(trained.values()), own_tensors | _parameter_ids(self._optimizers)
        )
        self._names_with_gradient: set[str] = set()
        self.has_stepped = False
        self.has_unsaved_optimizer = False
        self.has_trained_other = False
        """Whether, since the last load, an optimizer has stepped parameters that the script has not
        passed."""

    def _check_optimizers(self, objects: Sequence[Any]) -> None:
        if not _parameter_ids(self._optimizers) <= self._passed_parameters:
            raise TaskRefusedError(
                "the optimizer has parameters that are not the model's, and would never be sent; "
                f"{_SEVERAL_MODULES}"
            )
        with_passed_scheduler = set(map(id, find_optimizers(scheduled_optimizers(objects))))
        for optimizer in self._optimizers:
            # A scheduler leaves this entry in its optimizer.
            has_scheduler = "initial_lr" in optimizer.param_groups[0]
            layers = map(id, find_optimizers([optimizer]))
            if has_scheduler and with_passed_scheduler.isdisjoint(layers):
                raise TaskRefusedError(
                    "the optimizer has a learning rate scheduler; pass that to fedcore.epochs "
                    "too, to keep its state"
                )

    def after_load(self) -> None:
        """Begin a round, whose global model has been loaded."""
        self.has_trained_other = False
        self.has_stepped = False
        self.erasure.after_load()
        self.moving_average.after_load()

    def before_send(self) -> list[str]:
        """End a round, and return the names of the parameters that have had a gradient.

        Raises `TaskRefusedError` if the round has erased the global model.
        """
        self.erasure.before_send()
        self.moving_average.before_send()
        self._note_gradients()
        return sorted(self._names_with_gradient)

    def after_step(self, optimizer: Optimizer) -> None:
        """Raise `TaskRefusedError` if an optimizer has replaced one that the script has passed."""
        report_progress()
        self.erasure.after_step()
        # The script may clear its gradients before the round ends.
        if not self.has_stepped:
            self.has_stepped = True
            self._note_gradients()

        if any(optimizer is passed for passed in self._passed_optimizers):
            return
        self.has_unsaved_optimizer |= bool(optimizer.state)
        stepped = _parameter_ids([optimizer])
        self.has_trained_other |= stepped.isdisjoint(self._passed_parameters)
        if not stepped.isdisjoint(_parameter_ids(self._optimizers)):
            raise TaskRefusedError(
                "the loop steps a different optimizer from the one it passed to fedcore.epochs, "
                "so a restart would lose it; pass all optimizers, or call add_param_group"
            )

    def _note_gradients(self) -> None:
        """Record which parameters have a gradient. Frozen layers and unused heads have none."""
        norms = {
            name: float(own_shard(parameter.grad).norm())
            for name, parameter in self._trained.items()
            if parameter.grad is not None
        }
        # A normalization cancels the bias before it, whose gradient is then only rounding error.
        negligible = _ROUNDING_ERROR * max(norms.values(), default=0)
        self._names_with_gradient.update(name for name in norms if norms[name] > negligible)

    @contextmanager
    def evaluating(self) -> Iterator[None]:
        """Raise `TaskRefusedError` at the end if other modules that the script has passed were run,
        but no part of the model.
        """
        if not self._other_modules:
            yield
            return
        called: set[nn.Module] = set()
        hook = register_module_forward_pre_hook(lambda module, _inputs: called.add(module))
        with hook, warnings.catch_warnings():
            # A compiled module warns that such a hook runs once more, which does no harm here.
            warnings.filterwarnings("ignore", ".*when there are global hooks on modules")
            yield
        has_run_model = not called.isdisjoint(self._module.modules())
        has_run_other = not called.isdisjoint(nn.ModuleList(self._other_modules).modules())
        if has_run_other and not has_run_model:
            raise TaskRefusedError(
                "evaluate runs a module that stays at this worker, such as a moving average, "
                f"instead of the global model; evaluate the model; {_SEVERAL_MODULES}"
            )


def _parameter_ids(optimizers: Iterable[Optimizer]) -> set[int]:
    ids: set[int] = set()
    for optimizer in optimizers:
        for group in optimizer.param_groups:
            ids.update(map(id, group["params"]))
    return ids


def find_optimizers(objects: Iterable[object], depth: int = 3) -> list[Optimizer]:
    """Return the optimizers among some objects, and those that the objects wrap."""
    optimizers = []
    for outer in objects:
        if isinstance(outer, Optimizer):
            optimizers.append(outer)
        if depth:
            attributes = getattr(outer, "__dict__", {}).values()
            inner = [value for value in attributes if isinstance(value, Optimizer)]
            optimizers += find_optimizers(inner, depth - 1)
    return optimizers
