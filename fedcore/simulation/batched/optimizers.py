"""SGD, Adam and AdamW for stacked parameters.

Each client has its own learning rate and number of steps.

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
"""Settings of PyTorch's optimizers that do not change an update."""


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
        """Number of state tensors: the velocity, if there is momentum."""
        return 1 if self.momentum else 0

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
        if self.maximize:
            gradient = -gradient
        if self.weight_decay:
            gradient = gradient.add(values, alpha=self.weight_decay)
        if self.momentum:
            # The only tensor in the state is the velocity.
            velocity = state[0].mul_(self.momentum)
            # In PyTorch, the velocity starts as the first gradient, without dampening.
            gradient_weights = np.where(steps == 1, 1.0, 1.0 - self.dampening)
            _add_scaled(velocity, gradient, gradient_weights)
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
        """Number of state tensors: the two moments, and for AMSGrad the largest second one."""
        return 3 if self.amsgrad else 2

    def step(
        self,
        values: Tensor,
        gradient: Tensor,
        state: list[Tensor],
        steps: Numbers,
        factors: Numbers,
    ) -> None:
        """Update ``values`` and ``state`` in place.

        The float tensors have the shape (clients, ...). ``state`` holds the first and the second
        moment, and for AMSGrad the largest second moment so far. ``steps``, which counts from 1,
        and the schedule's ``factors`` for the learning rate have the shape (clients,).
        """
        rates = self.lr * factors
        beta1, beta2 = self.betas
        if self.maximize:
            gradient = -gradient
        if self.weight_decay and self.decoupled_weight_decay:
            values.mul_(_per_client(1 - rates * self.weight_decay, values))
        elif self.weight_decay:
            gradient = gradient.add(values, alpha=self.weight_decay)

        # Update the moving averages of the gradient and of its square.
        first_moment, second_moment = state[:2]
        first_moment.lerp_(gradient, 1 - beta1)
        second_moment.mul_(beta2).addcmul_(gradient, gradient, value=1 - beta2)
        if self.amsgrad:
            largest = state[2]
            second_moment = torch.maximum(largest, second_moment, out=largest)

        # Both moments are biased towards their initial zeros. The step subtracts
        # `rates * m / (sqrt(v) + eps)`, where m and v are the first and the second moment, each
        # divided by its bias correction `1 - beta**steps`.
        first_correction = 1 - beta1**steps
        sqrt_second_correction = _per_client(np.sqrt(1 - beta2**steps), values)
        denominator = second_moment.sqrt().div_(sqrt_second_correction).add_(self.eps)
        direction = torch.div(first_moment, denominator, out=denominator)
        _add_scaled(values, direction, -rates / first_correction)


Rule: TypeAlias = StackedSgd | StackedAdam


def create_optimizer(
    factory: Callable[[Iterable[Any]], torch.optim.Optimizer], parameters: Mapping[str, Tensor]
) -> torch.optim.Optimizer:
    """Call a client's optimizer factory with its parameters, of any shapes and float dtypes.

    Raises
    ------
    NotBatchableError
        The factory draws from a global generator, or freezes or hooks a parameter, which is undone.
    """
    # Remember what the factory could change, to detect that and to undo it.
    before = [(tensor, tensor.requires_grad, set(_hooks(tensor))) for tensor in parameters.values()]
    python_state = python_generators()
    torch_state = torch.get_rng_state()
    optimizer = factory(parameters.values())
    if any(not tensor.requires_grad or _hooks(tensor) for tensor in parameters.values()):
        # Undo the factory's changes, because the client will train in turn and call it again.
        for tensor, requires_grad, earlier_hooks in before:
            tensor.requires_grad_(requires_grad)
            for key in _hooks(tensor).keys() - earlier_hooks:
                del _hooks(tensor)[key]
        raise NotBatchableError("the optimizer factory freezes parameters or registers hooks")
    if python_generators() != python_state or not torch.equal(torch.get_rng_state(), torch_state):
        raise NotBatchableError("the optimizer factory draws random numbers")
    return optimizer


def move_optimizer(
    optimizer: torch.optim.Optimizer, old: Iterable[Tensor], new: Iterable[Tensor]
) -> torch.optim.Optimizer:
    """Give an unused optimizer the ``new`` parameters in place of the ``old`` ones, and return it.

    Both have the same order, shapes and dtypes.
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
    # A scheduler replaces ``step`` on the instance.
    has_replaced_methods = "step" in vars(optimizer) or "zero_grad" in vars(optimizer)
    if has_hooks(optimizer) or optimizer.state or has_replaced_methods:
        raise NotBatchableError("the optimizer has hooks, a scheduler or initial state")
    names = {id(parameter): name for name, parameter in parameters.items()}
    rules: dict[str, Rule] = {}
    for group in optimizer.param_groups:
        rule = _read_rule(optimizer, group)
        for parameter in group["params"]:
            name = names.get(id(parameter))
            if name is None or name in rules:
                raise NotBatchableError(
                    "the optimizer has a parameter twice, or one that is not the module's"
                )
            rules[name] = rule
    return rules


def _read_rule(optimizer: torch.optim.Optimizer, group: Mapping[str, Any]) -> Rule:
    """Return the rule for one parameter group of an optimizer."""
    settings = {key: group[key] for key in optimizer.defaults.keys() - _WITHOUT_EFFECT}
    if "betas" in settings:
        settings["betas"] = tuple(settings["betas"])  # a rule must be hashable
    if type(optimizer) is torch.optim.AdamW:
        settings.setdefault("decoupled_weight_decay", True)  # older versions lack the setting
    rule_class = StackedSgd if type(optimizer) is torch.optim.SGD else StackedAdam
    if unknown := settings.keys() - rule_class.__dataclass_fields__.keys():
        raise NotBatchableError(f"the optimizer has the unknown setting {min(unknown)}")
    values = [*settings.values(), *settings.get("betas", ())]
    if any(isinstance(value, Tensor) for value in values):
        raise NotBatchableError("a setting of the optimizer is a tensor")
    return rule_class(**settings)


def along_clients(numbers: Tensor, like: Tensor) -> Tensor:
    """View floats of shape (clients,) as (clients, 1, ...), to broadcast against a stack."""
    other_axes = (1,) * (like.ndim - 1)
    return numbers.view(-1, *other_axes)


def _per_client(numbers: Numbers, like: Tensor) -> Tensor | float:
    """Return a number for each client, in a form that broadcasts against their stack."""
    if len(set(numbers.tolist())) == 1:  # the usual case, and a faster one
        return float(numbers[0])
    return along_clients(torch.tensor(numbers, dtype=like.dtype, device=like.device), like)


def _add_scaled(target: Tensor, source: Tensor, numbers: Numbers) -> None:
    """Add each client's row of ``source``, times its number, to its row of ``target``."""
    factor = _per_client(numbers, target)
    if isinstance(factor, Tensor):
        target.addcmul_(source, factor)
    else:
        target.add_(source, alpha=factor)
