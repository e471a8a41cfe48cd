"""SGD, Adam and AdamW for stacked parameters, in which each client has its own learning rate and
number of steps.

The updates are those that the documentation of `torch.optim` gives for each optimizer.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypeAlias

import numpy as np
import torch
from torch import Tensor

from fedcore.simulation.batched.errors import NotBatchableError
from fedcore.simulation.batched.generators import python_generators
from fedcore.simulation.batched.signature import has_hooks

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from numpy.typing import NDArray

Numbers: TypeAlias = "NDArray[np.float64]"

_WITHOUT_EFFECT = {
    "params",
    "param_names",
    "name",
    "initial_lr",
    "foreach",
    "fused",
    "capturable",
    "differentiable",
}


@dataclass(frozen=True, slots=True)
class StackedSgd:
    """The settings of `torch.optim.SGD` for one parameter."""

    lr: float
    momentum: float
    dampening: float
    weight_decay: float
    nesterov: bool
    maximize: bool = False

    @property
    def slots(self) -> int:
        """Number of state tensors."""
        return int(self.momentum != 0)

    def step(
        self,
        values: Tensor,
        gradient: Tensor,
        state: list[Tensor],
        steps: Numbers,
        factors: Numbers,
    ) -> None:
        """Update ``values`` and ``state`` in place.

        The float tensors have the shape (clients, ...), and ``state`` starts as zeros. ``steps``,
        which counts from 1, and the schedule's ``factors`` have the shape (clients,).
        """
        gradient = -gradient if self.maximize else gradient
        if self.weight_decay:
            gradient = gradient.add(values, alpha=self.weight_decay)
        if self.momentum:
            velocity = state[0].mul_(self.momentum)
            _add_scaled(velocity, gradient, np.where(steps == 1, 1.0, 1.0 - self.dampening))
            gradient = gradient.add(velocity, alpha=self.momentum) if self.nesterov else velocity
        _add_scaled(values, gradient, -self.lr * factors)


@dataclass(frozen=True, slots=True)
class StackedAdam:
    """The settings of `torch.optim.Adam` or `torch.optim.AdamW` for one parameter."""

    lr: float
    betas: tuple[float, float]
    eps: float
    weight_decay: float
    amsgrad: bool
    maximize: bool = False
    decoupled_weight_decay: bool = False

    @property
    def slots(self) -> int:
        """Number of state tensors."""
        return 2 + self.amsgrad

    def step(
        self,
        values: Tensor,
        gradient: Tensor,
        state: list[Tensor],
        steps: Numbers,
        factors: Numbers,
    ) -> None:
        """Update ``values`` and ``state`` in place.

        Shapes and dtypes are as in `StackedSgd.step`.
        """
        rates, (first, second) = self.lr * factors, self.betas
        gradient = -gradient if self.maximize else gradient
        if self.weight_decay and self.decoupled_weight_decay:
            values.mul_(_per_client(1 - rates * self.weight_decay, values))
        elif self.weight_decay:
            gradient = gradient.add(values, alpha=self.weight_decay)
        mean = state[0].lerp_(gradient, 1 - first)
        square = state[1].mul_(second).addcmul_(gradient, gradient, value=1 - second)
        if self.amsgrad:
            square = torch.maximum(state[2], square, out=state[2])
        scale = square.sqrt().div_(_per_client(np.sqrt(1 - second**steps), values)).add_(self.eps)
        _add_scaled(values, torch.div(mean, scale, out=scale), -rates / (1 - first**steps))


Rule: TypeAlias = StackedSgd | StackedAdam


def create_optimizer(
    factory: Callable[[Iterable[Any]], torch.optim.Optimizer], parameters: Mapping[str, Tensor]
) -> torch.optim.Optimizer:
    """Call a client's optimizer factory with its trainable parameters, of any shapes and float
    dtypes.

    Raises
    ------
    NotBatchableError
        The factory draws from a global generator, or freezes or hooks a parameter, which is undone.
    """
    before = [(tensor, tensor.requires_grad, set(_hooks(tensor))) for tensor in parameters.values()]
    generators, state = python_generators(), torch.get_rng_state()
    optimizer = factory(parameters.values())
    if any(not tensor.requires_grad or _hooks(tensor) for tensor in parameters.values()):
        for tensor, requires_grad, hooks in before:
            tensor.requires_grad_(requires_grad)
            for key in _hooks(tensor).keys() - hooks:
                del _hooks(tensor)[key]
        raise NotBatchableError("the optimizer factory freezes parameters or registers hooks")
    if python_generators() != generators or not torch.equal(torch.get_rng_state(), state):
        raise NotBatchableError("the optimizer factory draws random numbers")
    return optimizer


def move_optimizer(
    optimizer: torch.optim.Optimizer, old: Iterable[Tensor], new: Iterable[Tensor]
) -> torch.optim.Optimizer:
    """Return an unused optimizer with ``new`` parameters in place of the ``old`` ones, which have
    the same order, shapes and dtypes.
    """
    replacements = dict(zip(map(id, old), new, strict=True))
    for group in optimizer.param_groups:
        group["params"] = [replacements[id(parameter)] for parameter in group["params"]]
    return optimizer


def _hooks(tensor: Tensor) -> dict[int, Any]:
    return tensor._backward_hooks or {}  # noqa: SLF001 - PyTorch has no public way to list them


def read_rules(
    optimizer: torch.optim.Optimizer, parameters: Mapping[str, Tensor]
) -> dict[str, Rule]:
    """Return how a new optimizer updates each of these parameters, by name.

    Those that it does not have are left out.

    Raises
    ------
    NotBatchableError
        The optimizer or one of its settings is not supported.
    """
    kind = type(optimizer)
    if kind not in {torch.optim.SGD, torch.optim.Adam, torch.optim.AdamW}:
        raise NotBatchableError(
            f"the optimizer is {kind.__name__}, not PyTorch's SGD, Adam or AdamW"
        )
    if has_hooks(optimizer) or optimizer.state or {"step", "zero_grad"} & vars(optimizer).keys():
        raise NotBatchableError("the optimizer has hooks, a scheduler or initial state")
    names = {id(parameter): name for name, parameter in parameters.items()}
    rules: dict[str, Rule] = {}
    for group in optimizer.param_groups:
        settings: dict[str, Any] = {
            key: group[key] for key in optimizer.defaults.keys() - _WITHOUT_EFFECT
        }
        if "betas" in settings:
            settings["betas"] = tuple(settings["betas"])
        if kind is torch.optim.AdamW:
            settings.setdefault("decoupled_weight_decay", True)
        rule = StackedSgd if kind is torch.optim.SGD else StackedAdam
        if unknown := settings.keys() - rule.__dataclass_fields__.keys():
            raise NotBatchableError(f"the optimizer has the unknown setting {min(unknown)}")
        if any(
            isinstance(value, Tensor) for value in (*settings.values(), *settings.get("betas", ()))
        ):
            raise NotBatchableError("a setting of the optimizer is a tensor")
        common = rule(**settings)
        for parameter in group["params"]:
            if id(parameter) not in names or names[id(parameter)] in rules:
                raise NotBatchableError(
                    "the optimizer has a parameter twice, or one that is not the module's"
                )
            rules[names[id(parameter)]] = common
    return rules


def _per_client(numbers: Numbers, like: Tensor) -> Tensor | float:
    """Return a number for each client, in a form that broadcasts against their stack."""
    if len(set(numbers.tolist())) == 1:
        return float(numbers[0])
    return torch.tensor(numbers, dtype=like.dtype, device=like.device).view(
        -1, *[1] * (like.ndim - 1)
    )


def _add_scaled(target: Tensor, source: Tensor, numbers: Numbers) -> None:
    factor = _per_client(numbers, target)
    if isinstance(factor, Tensor):
        target.addcmul_(source, factor)
    else:
        target.add_(source, alpha=factor)
