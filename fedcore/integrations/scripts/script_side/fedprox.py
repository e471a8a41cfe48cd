"""FedProx for a PyTorch script: add the proximal gradient whenever one of its optimizers steps."""

from __future__ import annotations

import weakref
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook

from fedcore.tasks.errors import TaskRefusedError
from fedcore.tasks.torch.fedprox import add_proximal_gradient

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

_VERSION_WITH_TERM = "_fedcore_version_with_proximal_term"


class ProximalHook:
    """Pulls parameters towards their values in the global model, with the coefficient ``mu``."""

    def __init__(self, parameters: Iterable[Tensor], mu: float) -> None:
        self._parameters = set(parameters)
        self._mu = mu
        self._anchors: dict[Tensor, Tensor] = {}
        self._stepped: set[Tensor] = set()
        """The parameters that an optimizer has stepped since the global model was loaded."""
        # A weak reference, so that the hook does not outlive the model.
        before_step = partial(ProximalHook._before_step, weakref.proxy(self))
        handle = register_optimizer_step_pre_hook(before_step)
        self.remove = weakref.finalize(self, handle.remove)

    def after_load(self) -> None:
        """Remember the global model."""
        self._anchors = {parameter: parameter.detach().clone() for parameter in self._parameters}
        self._stepped = set()

    def before_send(self) -> None:
        """Raise `TaskRefusedError` if the script has trained without the proximal term."""
        # A round may end without a step, as when the loop accumulates gradients.
        if self._stepped or all(map(self._is_unchanged, self._anchors)):
            return
        raise TaskRefusedError(
            "workload.proximalMu needs an optimizer of torch.optim, but the script has changed the "
            "model without one; remove the field, and add the term to your loss"
        )

    def _is_unchanged(self, parameter: Tensor) -> bool:
        return parameter.equal(self._anchors[parameter].to(parameter))

    def _before_step(
        self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        # With a closure, as in Lightning, the gradients are computed during the step. The first of
        # the arguments is the optimizer.
        if len(args) > 1 and callable(args[1]):
            return (args[0], partial(self._run_closure, optimizer, args[1]), *args[2:]), kwargs
        if kwargs.get("closure") is not None:
            closure = partial(self._run_closure, optimizer, kwargs["closure"])
            return args, kwargs | {"closure": closure}
        self._add_gradients(optimizer)
        return args, kwargs

    def _run_closure(self, optimizer: Optimizer, closure: Callable[[], Any]) -> Any:
        loss = closure()
        self._add_gradients(optimizer)
        if not isinstance(optimizer, torch.optim.LBFGS):
            return loss
        # Its line search needs the loss that the gradients belong to.
        pairs = self._anchors_of(optimizer)
        squares = sum((parameter.detach() - anchor).square().sum() for parameter, anchor in pairs)
        return loss + self._mu / 2 * squares

    def _anchors_of(self, optimizer: Optimizer) -> list[tuple[Tensor, Tensor]]:
        """Return the optimizer's federated parameters, each with its value in the global model."""
        parameters = []
        for group in optimizer.param_groups:
            parameters += [tensor for tensor in group["params"] if tensor in self._anchors]
        return [(tensor, self._anchors[tensor].to(tensor.device)) for tensor in parameters]

    def _add_gradients(self, optimizer: Optimizer) -> None:
        # A GradScaler leaves it to a fused optimizer to divide the gradients by this.
        scale = getattr(optimizer, "grad_scale", None)
        mu = self._mu if scale is None else self._mu * float(scale)
        for parameter, anchor in self._anchors_of(optimizer):
            self._stepped.add(parameter)
            gradient = parameter.grad
            # An optimizer that wraps or extends another one gets here twice in a step.
            if gradient is None or getattr(gradient, _VERSION_WITH_TERM, None) == gradient._version:  # noqa: SLF001 - autograd's counter of writes has no public name
                continue
            add_proximal_gradient([(parameter, anchor)], mu)
            setattr(gradient, _VERSION_WITH_TERM, gradient._version)  # noqa: SLF001 - as above
