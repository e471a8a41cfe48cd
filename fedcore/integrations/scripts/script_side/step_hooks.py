"""The one pair of hooks through which FedCore sees the steps of a script's PyTorch optimizers.

Hooks only count and correct. They cannot leave the script's loop, and they run before its scheduler
and scaler have stepped, so `fedcore.batches` ends the rounds.
"""

from __future__ import annotations

import sys
import weakref
from functools import cache, partial
from typing import TYPE_CHECKING, Any, Protocol

from torch.optim import LBFGS, Optimizer
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

if TYPE_CHECKING:
    from collections.abc import Callable

    from fedcore.tasks.local_round import LocalRound


class StepListener(Protocol):
    """Sees each step of any optimizer, but not the steps that it delegates."""

    local_round: LocalRound | None
    """The round whose rules apply to the gradients, if there are any."""

    def before_step(self, optimizer: Optimizer) -> None:
        """Observe a step whose closure, if it has one, has not run yet."""

    def after_step(self, optimizer: Optimizer) -> None:
        """Observe a step that has been taken."""


@cache
def listeners() -> weakref.WeakSet[StepListener]:
    """Return the set to which listeners add themselves. The first call installs the hooks."""
    register_optimizer_step_pre_hook(_before_step)
    register_optimizer_step_post_hook(_after_step)
    return weakref.WeakSet()


def watch_scaler(scaler: Any, on_step: Callable[[Optimizer], None]) -> None:
    """Call ``on_step`` for each step of a ``GradScaler``, which runs no hook if it skips one.

    A step that is not skipped is thus seen twice, which does no harm: it is counted with its batch.
    """
    step = scaler.step

    def reported_step(optimizer: Optimizer, *args: Any, **kwargs: Any) -> Any:
        result = step(optimizer, *args, **kwargs)
        on_step(optimizer)
        return result

    scaler.step = reported_step


def _before_step(
    optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
    if _is_nested():
        return None
    rounds = []
    for listener in listeners():
        listener.before_step(optimizer)
        if listener.local_round is not None:
            rounds.append(listener.local_round)
    if not rounds:
        return None

    # With a closure, as in Lightning, the gradients are computed during the step. The first of the
    # arguments is the optimizer.
    if len(args) > 1 and callable(args[1]):
        return (args[0], partial(_run_closure, args[1], optimizer, rounds), *args[2:]), kwargs
    if kwargs.get("closure") is not None:
        closure = partial(_run_closure, kwargs["closure"], optimizer, rounds)
        return args, kwargs | {"closure": closure}
    for local_round in rounds:
        local_round.correct_gradients(optimizer)
    return None


def _run_closure(closure: Callable[[], Any], optimizer: Optimizer, rounds: list[LocalRound]) -> Any:
    loss = closure()
    for local_round in rounds:
        local_round.correct_gradients(optimizer)
        # Its line search needs the loss that the gradients belong to.
        if isinstance(optimizer, LBFGS):
            loss = loss + local_round.penalty(optimizer)
    return loss


def _after_step(optimizer: Optimizer, *_arguments: Any) -> None:
    if not _is_nested():
        for listener in listeners():
            listener.after_step(optimizer)


def _is_nested() -> bool:
    """Return whether the calling hook runs within a step, as of a wrapper or a subclass.

    A counter would go wrong once a script has caught an error from a step.
    """
    hook_runner = sys._getframe(2)  # noqa: SLF001 - documented, despite its name
    frame = hook_runner.f_back
    while frame is not None and frame.f_code is not hook_runner.f_code:
        frame = frame.f_back
    return frame is not None
