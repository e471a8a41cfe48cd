"""Refuse PyTorch loops that train or evaluate something other than what they have passed to
`fedcore.epochs`.

Such a loop runs without an error, but the job would average, restore or report the wrong object.
The checks only observe: they use PyTorch's global hooks, and change none of the script's objects.
"""

from __future__ import annotations

from contextlib import contextmanager
from functools import cache
from typing import TYPE_CHECKING, Any
from weakref import WeakSet

from torch import nn
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook

from fedcore.integrations.scripts.schedules import scheduled_optimizers
from fedcore.tasks.errors import TaskRefusedError

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

_SEVERAL_MODULES = (
    "to federate several modules, pass them as one model, such as nn.ModuleDict({'encoder': "
    "encoder, 'head': head})"
)


class LoopChecks:
    """Watches the optimizers and modules that a loop uses.

    Parameters
    ----------
    module : nn.Module
        The model.
    objects : sequence
        The other objects that the script has passed.

    Raises
    ------
    TaskRefusedError
        An optimizer has parameters that belong to none of these, or a scheduler that is not among
        them.
    """

    def __init__(self, module: nn.Module, objects: Sequence[Any]) -> None:
        self._module = module
        self._others = [one for one in objects if isinstance(one, nn.Module)]
        self._optimizers = [one for one in objects if isinstance(one, Optimizer)]
        self._known = {
            id(parameter) for one in (module, *self._others) for parameter in one.parameters()
        }
        # A wrapper, such as that of Accelerate or Opacus, lets an inner optimizer take the step.
        self._passed = [inner for one in objects for inner in _with_inner_optimizers(one)]
        self.has_trained_other = False
        """Whether an optimizer has stepped parameters that the script has not passed. The loop
        resets it in each round."""
        if not _parameter_ids(self._optimizers) <= self._known:
            raise TaskRefusedError(
                "the optimizer has parameters that are not the model's, and would never be sent; "
                f"{_SEVERAL_MODULES}"
            )
        scheduled = {
            id(inner)
            for one in scheduled_optimizers(objects)
            for inner in _with_inner_optimizers(one)
        }
        for optimizer in self._optimizers:
            if "initial_lr" in optimizer.param_groups[0] and scheduled.isdisjoint(
                map(id, _with_inner_optimizers(optimizer))
            ):
                raise TaskRefusedError(
                    "the optimizer has a learning rate scheduler; pass that to fedcore.epochs "
                    "too, to keep its state"
                )
        _watchers().add(self)

    def on_step(self, optimizer: Optimizer) -> None:
        """Observe a step.

        Raises `TaskRefusedError` if the optimizer has replaced one that the script has passed.
        """
        if any(optimizer is one for one in self._passed):
            return
        stepped = _parameter_ids([optimizer])
        self.has_trained_other |= stepped.isdisjoint(self._known)
        if not stepped.isdisjoint(_parameter_ids(self._optimizers)):
            raise TaskRefusedError(
                "the loop steps a different optimizer from the one it passed to fedcore.epochs, "
                "so a restart would lose it; create and pass all optimizers before the loop, or "
                "call add_param_group to train more parameters"
            )

    def stop(self) -> None:
        """Stop watching, since the code after the loop may train as it likes."""
        _watchers().discard(self)

    @contextmanager
    def evaluating(self) -> Iterator[None]:
        """Raise `TaskRefusedError` at the end if other modules that the script has passed were run,
        but no part of the model.
        """
        if not self._others:
            yield
            return
        called: set[nn.Module] = set()
        with register_module_forward_pre_hook(lambda module, _inputs: called.add(module)):
            yield
        if called.isdisjoint(self._module.modules()) and any(
            not called.isdisjoint(one.modules()) for one in self._others
        ):
            raise TaskRefusedError(
                "evaluate runs a module that stays at this worker, such as a moving average, "
                f"instead of the global model; evaluate the model; {_SEVERAL_MODULES}"
            )


@cache
def _watchers() -> WeakSet[LoopChecks]:
    watchers: WeakSet[LoopChecks] = WeakSet()

    def on_step(optimizer: Optimizer, *_arguments: Any) -> None:
        for watcher in watchers:
            watcher.on_step(optimizer)

    register_optimizer_step_post_hook(on_step)
    return watchers


def _parameter_ids(optimizers: Iterable[Optimizer]) -> set[int]:
    return {
        id(parameter)
        for optimizer in optimizers
        for group in optimizer.param_groups
        for parameter in group["params"]
    }


def _with_inner_optimizers(outer: object, depth: int = 3) -> list[object]:
    inner = (
        [one for one in getattr(outer, "__dict__", {}).values() if isinstance(one, Optimizer)]
        if depth
        else []
    )
    return [outer, *(found for one in inner for found in _with_inner_optimizers(one, depth - 1))]
