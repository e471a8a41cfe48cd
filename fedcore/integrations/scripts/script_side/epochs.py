"""`fedcore.epochs`: the epoch loop of a training script."""

from __future__ import annotations

import dis
import inspect
import sys
from collections.abc import Iterable
from itertools import islice
from operator import length_hint
from typing import TYPE_CHECKING, Any

from fedcore._util.text import count as pluralize
from fedcore.integrations.scripts.checks.replaced_arrays import ReplacementCheck
from fedcore.integrations.scripts.script_side.link import current_job
from fedcore.integrations.scripts.script_side.loaders import unwrap_loaders
from fedcore.integrations.scripts.script_side.loop import ROUNDING, Loop
from fedcore.integrations.scripts.script_side.model import TreeModel
from fedcore.integrations.scripts.script_side.schedules import (
    has_length,
    rates_set_by_hand,
    with_schedules,
)
from fedcore.integrations.scripts.script_side.sync import EpochsAlone, check_loads_in_place
from fedcore.tasks.errors import TaskRefusedError, TaskSetupError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping
    from types import FrameType

    from fedcore.integrations.scripts.messages import ScriptJob
    from fedcore.tasks.task import Evaluated
    from fedcore.tasks.torch.sharing import Share


def epochs(
    count: int | Iterable[Any],
    model: Any,
    *objects: Any,
    samples: int | None = None,
    evaluate: Callable[..., Mapping[str, Any] | Evaluated] | None = None,
    share: Share | None = None,
    agree: Any = None,
) -> Iterator[Any]:
    """Iterate over the epochs of a training script.

    If the script runs alone, this yields exactly what ``count`` or ``range(count)`` does.

    In a job, the job decides how many epochs there are, and none is fractional. Between rounds, the
    model is sent and the global model is loaded in its place. After the loop, it holds the final
    global model. To validate and save the global model inside the loop, call `sync` there. For
    rounds that end within an epoch, use `batches`. See docs/guides/scripts.md.

    Parameters
    ----------
    count : int or iterable
        What the script iterates over, such as ``range(1, n + 1)``. In a longer job, a number or a
        ``range`` goes on past its end.
    model : torch.nn.Module or dict of ndarray
        Its tensors must have the same shapes and dtypes on all workers. Dicts and lists may be
        nested.
    *objects
        Optimizers, schedulers and anything else with ``state_dict`` and ``load_state_dict``, and
        random number generators. Their state survives a restart, and never leaves the worker. Also
        pass the ``DataLoader`` of the training data: it gives the number of samples, and its
        generators are kept too. None is skipped. The steps of the first optimizer are those that
        ``workload.steps`` counts.
    samples : int, optional
        Number of training samples, if neither a ``DataLoader`` nor `log` gives it.
    evaluate : callable, optional
        Evaluates the global model, and is called only in a job. It takes no argument, or the model.
        It returns an `Evaluated`, or a mapping with the number of validation samples as
        ``"samples"``, and metrics by name.
    share : "all", "trainable", patterns, or callable (name, tensor) -> bool, optional
        Which tensors of a PyTorch model are sent, as in `fedcore.tasks.TorchTask`. Of the others,
        the frozen ones must not change, and the rest is personal. By default, ``"trainable"`` for a
        model with PEFT's adapters or quantized by bitsandbytes, otherwise all.
    agree : JSON-like value, or mapping of names to such values, optional
        What must be equal at all sites, such as a vocabulary or the list of labels. The job fails
        otherwise. Class names on the loader's dataset or the model are compared anyway. The order
        of a dict's keys counts, except in flat settings and numberings.

    Yields
    ------
    int or object
        The next value of ``count``. If an update does not count, the values of its epochs come
        again. With the policy ``balanced``, a slow worker skips the last values of a round.

    Raises
    ------
    TaskSetupError
        In a job: an argument is of another kind, the script has a second such loop, the job has
        more epochs than the iterable or the learning rate schedule, or the loop trains or evaluates
        objects other than those passed.

    Examples
    --------
    >>> import fedcore
    >>> import numpy as np
    >>> model = {"w": np.zeros(1)}
    >>> for epoch in fedcore.epochs(range(1, 4), model, samples=100):
    ...     model["w"] += 0.5 * (1 - model["w"])
    ...     fedcore.log(loss=(1 - model["w"][0]) ** 2)
    >>> epoch, model
    (3, {'w': array([0.875])})
    """
    iterable = count if isinstance(count, Iterable) else range(count)
    job = current_job()
    if job is None:
        for position, value in enumerate(iterable):
            EpochsAlone.done = position
            yield value
        return

    passed = unwrap_loaders(objects)
    values = _EpochValues(iterable)
    # A script may size its schedule with {epochs} or {steps}, and yet loop over something longer.
    length = job.length if job.is_told_length else values.end
    stateful = with_schedules(passed, length)
    loop = Loop(
        model, values, *stateful, samples=samples, evaluate=evaluate, share=share, agree=agree
    )
    check_loads_in_place(loop)

    # The epochs say nothing about a schedule that is sized with {steps}.
    epochs_limit_schedule = job.steps is None or not job.is_told_length
    has_schedule = epochs_limit_schedule and any(map(has_length, passed))
    for position in loop:
        values.check_length(job, position, has_schedule=has_schedule)
        rates = rates_set_by_hand(passed)
        # Check in the first epoch that the script updates the arrays that it has passed.
        replacements = None
        if position == 0 and job.steps is None and isinstance(loop.model, TreeModel):
            replacements = ReplacementCheck(loop.model)
        try:
            yield values.at(position)
        except GeneratorExit:
            # The script has left its loop. Unlike an exception, a `break` may complete the job.
            if _is_breaking(sys._getframe().f_back):  # noqa: SLF001 - documented, despite its name
                loop.leave()
            raise
        if replacements is not None:
            replacements.after_epoch()
        # Rates that the script changes by hand are a schedule too. The slice ignores parameter
        # groups that were added in this epoch.
        rates_after = rates_set_by_hand(passed)[: len(rates)]
        if rates_after != rates and epochs_limit_schedule:
            has_schedule = True
            values.check_length(job, position, has_schedule=has_schedule)


def _is_breaking(frame: FrameType | None) -> bool:
    """Return whether a frame is leaving a ``for`` loop through ``break`` or ``return``.

    An exception closes the loop's generator in just the same way, but its epoch is incomplete and
    must not be sent. Only the current instruction tells them apart.
    """
    while frame is not None:
        instruction = dis.opname[frame.f_code.co_code[frame.f_lasti]]
        if instruction in {"POP_TOP", "POP_ITER"}:  # they discard the iterator, and cannot raise
            return True
        # The script may iterate through another generator, such as a progress bar.
        if not frame.f_code.co_flags & inspect.CO_GENERATOR:
            break
        frame = frame.f_back
    return False


class _EpochValues:
    """The values of a script's iterable, by position, since a job may repeat an epoch.

    Its state is the first value. A script that resumes from a checkpoint of its own starts later
    after a restart, and the job would then skip these epochs a second time.
    """

    def __init__(self, iterable: Iterable[Any]) -> None:
        self._range = iterable if isinstance(iterable, range) else None
        self._length = length_hint(iterable) or None
        self._iterator = iter(iterable)
        self._values = list(islice(self._iterator, 1))
        self.end = self._length
        """A number that changes if the script is given more epochs, but not if it resumes."""
        if self._range is not None:
            self.end = self._range.stop

    def at(self, position: int) -> Any:
        """Return the value for the epoch that follows ``position`` completed ones."""
        if self._range is not None:
            return self._range.start + position * self._range.step
        while len(self._values) <= position:
            try:
                self._values.append(next(self._iterator))
            except StopIteration:
                raise TaskRefusedError(
                    f"the job needs epoch {position + 1}, but the loop has only "
                    f"{len(self._values)}; pass a range to fedcore.epochs"
                ) from None
        return self._values[position]

    def check_length(self, job: ScriptJob, position: int, *, has_schedule: bool) -> None:
        """Raise `TaskSetupError` if the job is longer than the script can be."""
        length = self._length if self._range is None else len(self._range)
        # A range goes on past its end, but a schedule does not.
        can_go_on = self._range is not None and not has_schedule
        if length is None or can_go_on:
            return
        limit = "the learning rate schedule" if has_schedule else "the loop"
        placeholder = "{epochs}" if job.steps is None else "{steps}"
        advice = (
            f"lengthen it in the script, or start a new run with {placeholder} in task.script.args"
        )
        if job.epochs is not None and job.epochs > length + ROUNDING:
            raise TaskRefusedError(
                f"the job has {pluralize(job.epochs, 'epoch')}, but {limit} covers only {length}; "
                f"{advice}"
            )
        if position >= length:
            # If the job was extended while it ran, a restart gives the script the new {epochs}.
            error = TaskSetupError if job.steps is None else TaskRefusedError
            raise error(f"the job continues past epoch {length}, the end of {limit}; {advice}")

    def state_dict(self) -> int | None:
        """Return the first value if it is an integer, otherwise None."""
        if self._range is not None:
            return self._range.start
        first = next(iter(self._values), None)
        return first if isinstance(first, int) else None

    def load_state_dict(self, first: Any) -> None:
        """Move a range back to its saved start, or refuse another iterable whose start differs."""
        if self._range is not None:
            self._range = range(first, self._range.stop, self._range.step)
        elif first != self.state_dict():
            raise TaskRefusedError(
                f"the loop no longer starts at epoch {first}; a job resumes by itself, so do not "
                "resume from the script's checkpoints"
            )
