"""Watch one client train in turn, to check that a batch computes the same before any other client's
data is loaded.

Inspecting Python objects cannot reveal everything that a loss depends on. The witness's result is
its real update, so none of its state advances twice. Single steps are compared, from the same
weights, because whole updates drift apart by rounding errors alone.
"""

from __future__ import annotations

from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from fedcore.simulation.batched.errors import NotBatchableError
from fedcore.simulation.batched.generators import ClientGenerators
from fedcore.simulation.batched.network import shapes, stack
from fedcore.simulation.batched.signature import loss_signature, module_signature

if TYPE_CHECKING:
    from collections.abc import Container, Hashable, Iterator

    from fedcore.simulation.batched.network import Tensors
    from fedcore.tasks.batches import Batches
    from fedcore.tasks.torch.task import Recipe, TorchTask

CHANGED = "the dataset, collate_fn or schedule changes the loss or the module"
_LOSS_TOLERANCE, _GRADIENT_TOLERANCE, _ABSOLUTE_TOLERANCE = 1e-4, 1e-2, 1e-5
"""The first two are relative. A rounding error can move an activation across the kink of a ReLU,
and so make the gradient jump."""


@dataclass(slots=True)
class Step:
    """What a step in turn started from, and its loss and gradients."""

    count: int
    batch: Any
    tensors: Tensors
    generators: ClientGenerators
    loss: float
    gradients: Tensors

    def matches(self, loss: float, gradients: Tensors) -> bool:
        """Return whether a batch has computed the same.

        ``gradients`` have the shapes and dtypes of the parameters.
        """
        if gradients.keys() != self.gradients.keys():
            return False
        error = _norm([gradients[name] - own for name, own in self.gradients.items()])
        return (
            abs(loss - self.loss) <= _LOSS_TOLERANCE * abs(self.loss) + _ABSOLUTE_TOLERANCE
            and error
            <= _GRADIENT_TOLERANCE * _norm(list(self.gradients.values())) + _ABSOLUTE_TOLERANCE
        )


class Witness:
    """Records a client's last step in turn, and also its first if the user's code runs between the
    steps.

    Only the gradients of the parameters named in ``optimized`` are recorded. Those of the others
    are never reset.

    Attributes
    ----------
    steps : list of Step
        Those whose loss and gradients are finite.
    has_changed : bool
        Whether the loss or the module was another at some step than at the start.
    error : Exception or None
        Why a step could not be recorded.
    """

    def __init__(self, recipe: Recipe, optimized: Container[str]) -> None:
        self._recipe, self._optimized = recipe, optimized
        self.steps: list[Step] = []
        self.has_changed = False
        self.error: Exception | None = None

    def backward(
        self, module: nn.Module, batches: Batches, seed: int
    ) -> Iterator[tuple[int, Tensor]]:
        """Take the place of the task's method that yields the size and the loss of each batch, a
        float scalar of shape ().
        """
        recipe, watches = self._recipe, has_code_between_steps(self._recipe)
        start = self._describe(module) if watches else None
        for done, (count, batch) in enumerate(recipe.load(batches, seed), 1):
            self.has_changed = self.has_changed or (watches and self._describe(module) != start)
            step = (
                self._begin(module, count, batch)
                if done == len(batches) or (watches and done == 1)
                else None
            )
            loss = recipe.objective(module, batch)
            loss.backward()  # type: ignore[no-untyped-call]  # PyTorch has no annotation
            if step is not None:
                step.loss = loss.item()
                gradients = {
                    name: one.grad
                    for name, one in module.named_parameters()
                    if name in self._optimized
                }
                step.gradients = {
                    name: one.to_dense().clone()
                    for name, one in gradients.items()
                    if one is not None
                }
                if abs(step.loss) + _norm(list(step.gradients.values())) < float("inf"):
                    self.steps.append(step)
            yield count, loss.detach().float()

    def _begin(self, module: nn.Module, count: int, batch: Any) -> Step | None:
        try:
            shapes(batch)
            state = module.state_dict(keep_vars=True)
            tensors = {
                name: one.detach().clone()
                for name, one in state.items()
                if one.requires_grad or not isinstance(one, nn.Parameter)
            }
            generators = ClientGenerators(0, self._recipe.device)
            generators.save()
            return Step(
                count, stack([batch], lambda parts: parts[0].clone()), tensors, generators, 0.0, {}
            )
        except Exception as error:  # noqa: BLE001 - must not end the client's own training
            self.error = error
            return None

    def _describe(self, module: nn.Module) -> Hashable:
        try:
            return loss_signature(self._recipe), module_signature(module)
        except (NotBatchableError, ValueError, TypeError, RuntimeError):
            return object()  # equal to nothing


def has_code_between_steps(recipe: Recipe) -> bool:
    """Return whether a client has a dataset, a ``collate_fn`` or a ``schedule``, any of which may
    have side effects.
    """
    return recipe.data_bytes is None or recipe.schedule is not None


@contextmanager
def replacing(task: TorchTask, name: str, value: object) -> Iterator[None]:
    """Give a task another attribute or method inside the block."""
    attributes = vars(task)
    saved = {name: attributes[name]} if name in attributes else {}
    attributes[name] = value
    try:
        yield
    finally:
        del attributes[name]
        attributes.update(saved)


def _norm(tensors: list[Tensor]) -> float:
    return float(torch.stack([tensor.norm() for tensor in tensors]).norm()) if tensors else 0.0
