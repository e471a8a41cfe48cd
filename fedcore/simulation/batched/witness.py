"""Watch one client train in turn, to check that a batch computes the same.

That check comes before any other client's data is loaded.

Inspecting Python objects cannot reveal everything that a loss depends on. The witness's result is
its real update, so none of its state advances twice. Single steps are compared, from the same
weights, because whole updates drift apart by rounding errors alone.
"""

from __future__ import annotations

import math
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from fedcore.simulation.batched.errors import NotBatchableError
from fedcore.simulation.batched.generators import ClientGenerators
from fedcore.simulation.batched.network import clone_batch, shapes
from fedcore.simulation.batched.signature import loss_signature, module_signature

if TYPE_CHECKING:
    from collections.abc import Container, Hashable, Iterator

    from fedcore.simulation.batched.network import Tensors
    from fedcore.tasks.batches import Batches
    from fedcore.tasks.torch.task import Recipe, TorchTask

CHANGED = "the dataset, collate_fn or schedule changes the loss or the module"
_ABSOLUTE_TOLERANCE = 1e-5
_RELATIVE_LOSS_TOLERANCE = 1e-4
_RELATIVE_GRADIENT_TOLERANCE = 1e-2
"""A rounding error can move an activation across the kink of a ReLU, and so make the gradient
jump."""


@dataclass(slots=True)
class Step:
    """What a step in turn started from, and its loss and gradients."""

    count: int
    """Number of samples in the batch."""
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
        loss_error = abs(loss - self.loss)
        loss_tolerance = _RELATIVE_LOSS_TOLERANCE * abs(self.loss) + _ABSOLUTE_TOLERANCE
        gradient_error = _norm([gradients[name] - self.gradients[name] for name in self.gradients])
        gradient_norm = _norm(list(self.gradients.values()))
        gradient_tolerance = _RELATIVE_GRADIENT_TOLERANCE * gradient_norm + _ABSOLUTE_TOLERANCE
        return loss_error <= loss_tolerance and gradient_error <= gradient_tolerance


class Witness:
    """Records a client's last step in turn, and its first if the user's code runs between steps.

    Only the gradients of the parameters named in ``optimized`` are recorded. Those of the others
    are never reset.

    Attributes
    ----------
    steps : list of Step
        Those whose loss and gradients are finite.
    has_changed : bool
        Whether the loss or the module has changed since the start.
    error : Exception or None
        Why a step could not be recorded.
    """

    def __init__(self, recipe: Recipe, optimized: Container[str]) -> None:
        self._recipe = recipe
        self._optimized = optimized
        self.steps: list[Step] = []
        self.has_changed = False
        self.error: Exception | None = None

    def backward(
        self, module: nn.Module, batches: Batches, seed: int
    ) -> Iterator[tuple[int, Tensor]]:
        """Compute the gradients of each batch, in place of the task's method ``_backward``.

        Yield the size of each batch, and its loss as a float scalar of shape ().
        """
        recipe = self._recipe
        may_change = has_code_between_steps(recipe)
        initial_signature = self._describe(module) if may_change else None
        for number, (count, batch) in enumerate(recipe.load(batches, seed), start=1):
            if may_change and not self.has_changed:
                self.has_changed = self._describe(module) != initial_signature
            step = None
            # Record the last step, and also the first if the user's code runs between steps.
            if number == len(batches) or (may_change and number == 1):
                step = self._begin_step(module, count, batch)
            loss = recipe.objective(module, batch)
            loss.backward()  # type: ignore[no-untyped-call]  # PyTorch has no annotation
            if step is not None:
                self._finish_step(step, module, loss)
            yield count, loss.detach().float()

    def _begin_step(self, module: nn.Module, count: int, batch: Any) -> Step | None:
        """Copy all that a step starts from, or set `error` and return None."""
        try:
            shapes(batch)  # raises an error unless the batch consists of tensors
            tensors = {
                name: tensor.detach().clone()
                for name, tensor in module.state_dict(keep_vars=True).items()
                if not is_frozen(tensor)
            }
            # The seed is a placeholder, because ``save`` stores the current states instead.
            generators = ClientGenerators(0, self._recipe.device)
            generators.save()
            return Step(count, clone_batch(batch), tensors, generators, loss=0.0, gradients={})
        except Exception as error:  # noqa: BLE001 - must not end the client's own training
            self.error = error
            return None

    def _finish_step(self, step: Step, module: nn.Module, loss: Tensor) -> None:
        """Add the loss and the gradients to a step, and keep it if they are finite."""
        step.loss = loss.item()
        for name, parameter in module.named_parameters():
            if name in self._optimized and parameter.grad is not None:
                step.gradients[name] = parameter.grad.to_dense().clone()
        gradient_norm = _norm(list(step.gradients.values()))
        if math.isfinite(step.loss) and math.isfinite(gradient_norm):
            self.steps.append(step)

    def _describe(self, module: nn.Module) -> Hashable:
        try:
            return loss_signature(self._recipe), module_signature(module)
        except (NotBatchableError, ValueError, TypeError, RuntimeError):
            return object()  # equal to nothing


def has_code_between_steps(recipe: Recipe) -> bool:
    """Return whether a client has a dataset, a ``collate_fn`` or a ``schedule``.

    Any of them may have side effects.
    """
    return recipe.data_bytes is None or recipe.schedule is not None


def is_frozen(tensor: Tensor) -> bool:
    """Return whether a module's tensor, of any shape and dtype, is a parameter that is not trained.

    Unlike a buffer, it stays the same for all clients.
    """
    return isinstance(tensor, nn.Parameter) and not tensor.requires_grad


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
    """Return the L2 norm of all values together."""
    if not tensors:
        return 0.0
    norms = torch.stack([tensor.norm() for tensor in tensors])
    return float(norms.norm())
