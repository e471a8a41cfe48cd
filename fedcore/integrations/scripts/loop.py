"""The loop of a training script: `fedcore.epochs`, `fedcore.log`, and the `Loop` behind them."""

from __future__ import annotations

import ctypes
import math
import os
import threading
import time
from collections import defaultdict
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from typing import TYPE_CHECKING, Any

import numpy as np
from xxhash import xxh3_128

from fedcore._util.text import count as pluralize
from fedcore.integrations.scripts.files import ScriptFiles
from fedcore.integrations.scripts.loaders import is_loader, loader_samples
from fedcore.integrations.scripts.messages import (
    Description,
    ScriptCommand,
    ScriptJob,
    ScriptReply,
    ScriptSnapshot,
)
from fedcore.integrations.scripts.schedules import has_length, rates_set_by_hand, with_schedules
from fedcore.integrations.scripts.state import ClientState, wrap_model
from fedcore.integrations.scripts.torchrun import refuse_in_child
from fedcore.tasks.errors import TaskRefusedError, TaskSetupError
from fedcore.tasks.seeds import draws_privacy_noise, reseed
from fedcore.tasks.stall_clock_reset import on_progress
from fedcore.tasks.task import Evaluated

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from multiprocessing.connection import Connection

    from fedcore.tasks.torch.sharing import Share

ROUNDING = 1e-6
"""Tolerance for sums of fractions of epochs."""
_PID = os.getpid()
"""The process that has imported this module."""
_REPORT_SECONDS = 0.1
_MALLOC_TRIM = getattr(ctypes.CDLL(None), "malloc_trim", None)  # other C libraries have none
_SCHEDULE_ADVICE = "lengthen it in the script, or start a new run with {epochs} in task.script.args"


@dataclass(slots=True)
class _Process:
    job: ScriptJob | None = None
    connection: Connection | None = None
    loop: Loop | None = None


_process = _Process()


def attach(job: ScriptJob, connection: Connection) -> None:
    """Make this process part of a job."""
    _process.job, _process.connection = job, connection


def current_job() -> ScriptJob | None:
    """Return the job that runs this script, or None if it runs alone.

    Raises `TaskRefusedError` in a child process of a job's script, which would train outside the
    job.
    """
    # A forked child has a copy of the job, and a spawned one has none.
    if _process.job is None or os.getpid() != _PID:
        refuse_in_child()
    return _process.job


def epochs(
    count: int,
    model: Any,
    *objects: Any,
    samples: int | None = None,
    evaluate: Callable[[], Mapping[str, Any] | Evaluated] | None = None,
    share: Share | None = None,
) -> Iterator[int]:
    """Iterate over the epochs of a training script.

    If the script runs alone, this is ``range(count)``.

    In a job, the job decides how many epochs there are, and none is fractional. Between rounds, the
    model is sent and the global model is loaded in its place. After the loop, it holds the final
    global model. See docs/guides/scripts.md.

    Parameters
    ----------
    count : int
        Number of epochs if the script runs alone.
    model : torch.nn.Module or dict of ndarray
        Its tensors may have any shape and dtype, but these must be the same on all workers.
    *objects
        Optimizers, schedulers and anything else with ``state_dict`` and ``load_state_dict``, and
        random number generators. Their state survives a restart, and never leaves the worker. Also
        pass the ``DataLoader`` of the training data: it gives the number of samples, and its
        generators are kept too.
    samples : int, optional
        Number of training samples, if neither a ``DataLoader`` nor `log` gives it.
    evaluate : callable () -> mapping or Evaluated, optional
        Evaluates the model, which then holds the global weights. A mapping has the number of
        validation samples as ``"samples"``, and metrics by name. It is called only in a job.
    share : "all", "trainable", patterns, or callable (name, tensor) -> bool, optional
        Which tensors of a PyTorch model are sent, as in `fedcore.tasks.TorchTask`. Of the others,
        the frozen ones must not change, and the rest is personal. By default, ``"trainable"`` for a
        model with PEFT's adapters or quantized by bitsandbytes, otherwise all.

    Yields
    ------
    int
        The number of epochs that this worker has trained before.

    Raises
    ------
    TaskSetupError
        In a job: an argument is of another kind, the script has a second such loop, the job has
        more epochs than ``count`` although the learning rate follows a schedule, or the loop trains
        or evaluates objects other than those passed.

    Examples
    --------
    >>> import fedcore
    >>> import numpy as np
    >>> model = {"w": np.zeros(1)}
    >>> for epoch in fedcore.epochs(3, model, samples=100):
    ...     model["w"] += 0.5 * (1 - model["w"])
    ...     fedcore.log(loss=(1 - model["w"][0]) ** 2)
    >>> model
    {'w': array([0.875])}
    """
    job = current_job()
    if job is None:
        yield from range(count)
        return
    loader, *others = [one for one in objects if is_loader(one)] or [None]
    if others:
        raise TaskRefusedError("pass only the DataLoader of the training data to fedcore.epochs")
    scheduled = any(map(has_length, objects))
    if scheduled:
        _check_schedule(job, count)
    if samples is None and loader is not None:
        samples = loader_samples(loader, all_ranks=job.processes > 1)
    for epoch in Loop(
        model, *with_schedules(objects, count), samples=samples, evaluate=evaluate, share=share
    ):
        # The job was extended while it ran; a restart gives the script the new {epochs}.
        if scheduled and epoch >= count:
            raise TaskSetupError(
                f"the job continues past epoch {count}, the end of the learning rate schedule; "
                f"{_SCHEDULE_ADVICE}"
            )
        before = (
            {name: array.copy() for name, array in model.items()}
            if isinstance(model, Mapping) and not epoch
            else {}
        )
        rates = rates_set_by_hand(objects)
        yield epoch
        # A group that was added is no schedule.
        if rates_set_by_hand(objects)[: len(rates)] != rates:
            scheduled = True
            _check_schedule(job, count)
        if before and all(np.array_equal(model.get(name), array) for name, array in before.items()):
            raise TaskRefusedError(
                "the first epoch did not change the model; update the dict in place instead of "
                "creating a new one"
            )


def _check_schedule(job: ScriptJob, count: int) -> None:
    if job.epochs is not None and job.epochs > count + ROUNDING:
        raise TaskRefusedError(
            f"the job has {pluralize(job.epochs, 'epoch')}, but the learning rate schedule covers "
            f"only {count}; {_SCHEDULE_ADVICE}"
        )


def log(*, samples: int | None = None, **metrics: Any) -> None:
    """Report on the training, from inside `epochs`. If the script runs alone, do nothing.

    Parameters
    ----------
    samples : int, optional
        Number of this worker's training samples, regardless of epochs. It is the update's weight in
        the mean. Log it at most once in an epoch.
    **metrics : float or tensor with one element
        For example ``loss``. Values that are logged several times in a round are averaged.

    Raises
    ------
    TaskSetupError
        In a job: the loop is not running, or ``samples`` is logged twice in an epoch.
    """
    if _process.job is not None:
        if _process.loop is None or not _process.loop.running:
            raise TaskSetupError("call fedcore.log inside the loop over fedcore.epochs")
        _process.loop.log(samples=samples, **metrics)


class Loop:
    """Carries out the worker's commands.

    Iterating yields the number of completed epochs whenever the script is to train.

    It takes the arguments of `epochs`. Without ``whole_epochs``, the script must heed `fraction`.
    """

    def __init__(
        self,
        model: Any,
        *objects: Any,
        samples: int | None = None,
        evaluate: Callable[[], Any] | None = None,
        share: Share | None = None,
        whole_epochs: bool = True,
    ) -> None:
        assert _process.job is not None
        assert _process.connection is not None
        if _process.loop is not None:
            raise TaskRefusedError("a script can have only one federated training loop")
        self._connection, self._compares = _process.connection, _process.job.processes > 1
        self._index, self._model = _process.job.index, wrap_model(model, share, objects)
        self._files = ScriptFiles(Path(_process.job.files))
        self._state = ClientState([self, self._model, *objects], self._files)
        self._samples, self._evaluate, self._whole_epochs = samples, evaluate, whole_epochs
        self._logged: defaultdict[str, list[float]] = defaultdict(list)
        self._wanted, self._has_logged_samples = True, False
        self.trained = 0.0
        """The epochs before the current one, including fractions."""
        self.fraction = 1.0
        """The part of the current epoch to train, above 0 and at most 1."""
        self.running = False
        self._owner, self._reported_at = (os.getpid(), threading.get_ident()), -math.inf
        _process.loop = self
        on_progress(self._report_alive)

    def __iter__(self) -> Iterator[int]:
        model, self.running = self._model, True
        reply: object = Description(
            self._snapshot(),
            model.roles,
            model.fingerprint,
            self._evaluate is not None,
            self._whole_epochs,
        )
        while True:
            self._connection.send((ScriptReply.DONE, reply))
            command, reply = ScriptCommand.STOP, None
            while command is ScriptCommand.STOP:  # for an epoch that has ended meanwhile
                command, argument = self._connection.recv()
            match command:
                case ScriptCommand.LOAD:
                    self._load(argument)
                case ScriptCommand.EPOCH:
                    self.fraction, self._wanted, self._has_logged_samples = argument, True, False
                    yield math.floor(self.trained + ROUNDING)
                    self.trained += self.fraction
                case ScriptCommand.COLLECT:
                    reply = self._snapshot()
                    model.drop_gradients()  # the next round restores those that it needs
                    _release_memory()  # for the worker, which now reads the weights
                case ScriptCommand.EVALUATE:
                    reply = self._evaluation()
                case ScriptCommand.FINISH:
                    self.running = False
                    model.release()
                    return

    def report(self, done: float) -> bool:
        """Report the fraction of the current epoch that is done, 0 to 1, and return whether its
        result is still wanted.
        """
        self._connection.send((ScriptReply.PROGRESS, done))
        if self._wanted and self._connection.poll():
            self._wanted = self._connection.recv()[0] is not ScriptCommand.STOP
        return self._wanted

    def _report_alive(self) -> None:
        """Pass progress on to the worker. Only the loop's own thread may use the connection."""
        now = time.monotonic()
        if (
            self.running
            and now - self._reported_at >= _REPORT_SECONDS
            and self._owner == (os.getpid(), threading.get_ident())
        ):
            self._reported_at = now
            self._connection.send((ScriptReply.PROGRESS, None))

    def log(self, *, samples: int | None = None, **metrics: Any) -> None:
        """Record the number of training samples, and metrics that are not None.

        This counts as progress.
        """
        self._report_alive()
        if samples is not None:
            if self._has_logged_samples:
                raise TaskRefusedError(
                    "samples is the size of the whole training data, not of a batch; log it at "
                    "most once in an epoch"
                )
            self._samples, self._has_logged_samples = int(samples), True
        for name, value in metrics.items():
            if value is not None:
                self._logged[name].append(float(value.item() if hasattr(value, "item") else value))

    def state_dict(self) -> tuple[float, int | None]:
        """Return the number of epochs and of samples."""
        return self.trained, self._samples

    def load_state_dict(self, state: tuple[float, int | None]) -> None:
        """Restore what `state_dict` has returned."""
        self.trained = state[0]
        self._samples = state[1] if self._samples is None else self._samples

    def _load(self, state: bytes) -> None:
        self._state.load(state)  # first, because an object's state may include the model
        _release_memory()
        weights = self._files.read_weights(self._model.memory())
        self._model.load(weights)
        self._logged.clear()
        # The restored generators would repeat their noise, or follow the script's public seed.
        if draws_privacy_noise():
            reseed("round", self._index, os.environ.get("RANK"), inputs=[weights, state])

    def _snapshot(self) -> ScriptSnapshot:
        weights, digest = self._model.weights(), xxh3_128()
        if not self._compares or os.environ["RANK"] == "0":
            self._files.write_weights(weights)
        for name, array in weights.items():
            if self._compares and name not in self._model.roles:
                digest.update(array.tobytes())
        metrics = {
            name: fmean(values) if all(map(math.isfinite, values)) else math.nan
            for name, values in self._logged.items()
        }
        return ScriptSnapshot(
            self._state.save(),
            digest.hexdigest(),
            self._samples,
            metrics,
            self._model.has_trained_other,
        )

    def _evaluation(self) -> Evaluated:
        assert self._evaluate is not None
        with self._model.evaluating():
            result = self._evaluate()
        if isinstance(result, Mapping) and "samples" in result:
            result = Evaluated(
                result["samples"],
                {name: value for name, value in result.items() if name != "samples"},
            )
        if not isinstance(result, Evaluated):
            raise TaskSetupError(
                "evaluate must return a dict of metrics that includes the number of validation "
                'samples as "samples"'
            )
        metrics = dict(result.metrics)
        # The worker cannot unpickle the types of a framework.
        for name, value in result.metrics.items():
            metrics[name] = None
            with suppress(TypeError, ValueError, RuntimeError):
                metrics[name] = float(value)
        return Evaluated(int(result.samples), metrics, result.statistics, result.independent)


def _release_memory() -> None:
    """Let glibc return freed memory to the system. It would keep that of tensors up to 32 MB."""
    if _MALLOC_TRIM is not None:
        _MALLOC_TRIM(0)
