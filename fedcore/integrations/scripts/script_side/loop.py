"""The script's side of a job: the `Loop` behind `fedcore.epochs`, `sync` and `federate`.

The loop carries out the worker's commands, and hands control to the script for each epoch. A round
takes these commands::

    LOAD, EPOCH, ..., EPOCH, COLLECT

If the script calls `fedcore.sync` inside `fedcore.epochs`, the round's last epoch ends early: the
script *pauses* in that call. The *rest of the epoch* runs when the next global model has arrived::

    LOAD, EPOCH, ..., EPOCH (pauses), COLLECT;  LOAD, RESUME;  LOAD, EPOCH, ...

With the policy ``balanced``, SKIP follows each EPOCH but the round's last, and may end the round.
The epochs that are left out count as trained, so that schedules keep in step at all workers.
"""

from __future__ import annotations

import inspect
import math
import os
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import fmean
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from xxhash import xxh3_128

from fedcore._util.process.memory import release_freed_memory
from fedcore.integrations.scripts.checks.saved_models import SavedModels
from fedcore.integrations.scripts.export.check import ExportCheck
from fedcore.integrations.scripts.files import ScriptFiles, raw_bytes
from fedcore.integrations.scripts.messages import (
    Description,
    ScriptCommand,
    ScriptEnd,
    ScriptJob,
    ScriptReply,
    ScriptSnapshot,
)
from fedcore.integrations.scripts.opacus import History, OpacusTraining
from fedcore.integrations.scripts.script_side.loaders import is_torch, site_samples
from fedcore.integrations.scripts.script_side.schedules import can_fast_forward, fast_forward
from fedcore.integrations.scripts.script_side.state import ClientState, wrap_model
from fedcore.integrations.scripts.torchrun import refuse_in_child
from fedcore.protocol.reasons import ModelWarning
from fedcore.tasks.errors import TaskRefusedError, TaskSetupError
from fedcore.tasks.labels import labels_fingerprint
from fedcore.tasks.seeds import draws_privacy_noise, reseed
from fedcore.tasks.stall_clock_reset import on_progress
from fedcore.tasks.task import Evaluated

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from multiprocessing.connection import Connection

    from fedcore.tasks.task import Weights
    from fedcore.tasks.torch.sharing import Share

ROUNDING = 1e-6
"""Tolerance for sums of fractions of epochs."""
_PID = os.getpid()
"""The process that has imported this module."""
_REPORT_SECONDS = 0.1


@dataclass(slots=True)
class _Process:
    job: ScriptJob | None = None
    connection: Connection | None = None
    loop: Loop | None = None


_process = _Process()


def attach(job: ScriptJob, connection: Connection) -> None:
    """Make this process part of a job."""
    _process.job = job
    _process.connection = connection


def current_job() -> ScriptJob | None:
    """Return the job that runs this script, or None if it runs alone.

    Raises `TaskRefusedError` in a child process of a job's script, which would train outside the
    job.
    """
    # A forked child has a copy of the job, and a spawned one has none.
    if _process.job is None or os.getpid() != _PID:
        refuse_in_child()
    return _process.job


def current_loop() -> Loop | None:
    """Return the script's loop, or None if it has not reached one in a job."""
    return _process.loop


def log(*, samples: int | None = None, **metrics: Any) -> None:
    """Report on the training. If the script runs alone, do nothing.

    Call it inside `epochs`, or between two calls of `sync`.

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
        In a job: the loop is not running, ``samples`` is logged twice in an epoch, or the call
        follows a `sync` inside `epochs`, which has already sent the metrics.
    """
    if current_job() is None:
        return
    loop = current_loop()
    if loop is None or not loop.running:
        raise TaskSetupError("call fedcore.log inside the federated loop")
    loop.log(samples=samples, **metrics)


class Loop:
    """Carries out the worker's commands.

    Iterating yields the number of completed epochs whenever the script is to train. A script that
    cannot iterate calls `advance` instead.

    It takes the arguments of `fedcore.epochs`. Without ``whole_epochs``, the script must heed
    `fraction`.
    """

    on_skip: Callable[[float, float], None] | None = None
    """Moves a trainer's own counters from one number of epochs to another."""
    _error_on_leaving: BaseException | None = None

    def __init__(
        self,
        model: Any,
        *objects: Any,
        samples: int | None = None,
        evaluate: Callable[..., Any] | None = None,
        share: Share | None = None,
        agree: Any = None,
        whole_epochs: bool = True,
    ) -> None:
        assert _process.job is not None
        assert _process.connection is not None
        if _process.loop is not None:
            raise TaskRefusedError(
                "a script can have only one federated training loop; run one job for each"
            )
        self.job = _process.job
        self.model = wrap_model(model, share, objects)
        self.model.use_proximal_term(self.job.proximal_mu)
        self.objects = objects
        self.samples = site_samples(objects, self.job.processes) if samples is None else samples
        self.evaluate = evaluate
        self.share = share
        self.agree = agree
        self.data: object = None
        """Training data that is not among the objects, but may have labels."""
        self.saved_models = SavedModels(self.model.marker, self.job.argv[1:])
        self._export = ExportCheck(self.model) if self.job.is_export else None
        self._whole_epochs = whole_epochs
        self._connection = _process.connection
        self._files = ScriptFiles(Path(self.job.files))
        # The loop itself is iterable, and would be taken for data.
        counters = SimpleNamespace(state_dict=self.state_dict, load_state_dict=self.load_state_dict)
        self._state = ClientState([counters, self.model, *objects], self._files)
        # After the client state, which must not save the generators that this gives to Opacus.
        self._opacus = OpacusTraining(model, objects)

        # The position in the job.
        self.trained = 0.0
        """The epochs before the current one, including fractions. Those of updates that did not
        count are taken back."""
        self._skipped = 0.0
        """How many of them the last round has left out, until the schedules have caught up."""
        self.rounds = 0
        """The rounds to which these epochs belong."""
        self.epochs_run = 0
        """The epochs that this process has ended, whether or not they have counted."""
        self.running = False
        self.is_over = False
        """Whether the model is the final one."""

        # The current epoch.
        self.fraction = 1.0
        """The part of the current epoch to train, above 0 and at most 1."""
        self.has_synced = False
        """Whether the script has called `pause` in this epoch."""
        self.is_global = True
        """Whether the script has not trained since the global model was loaded."""
        self._ends_round = False
        self._may_skip = False
        self._is_paused = False
        self._digest_at_resume = ""
        self._is_needed = True
        self._samples_logged_at: int | None = None
        self._logged: defaultdict[str, list[Any]] = defaultdict(list)

        self._owner = (os.getpid(), threading.get_ident())
        self._reported_at = -math.inf
        _process.loop = self
        on_progress(self._report_alive)

    # -- from epoch to epoch -----------------------------------------------------------------------

    def __iter__(self) -> Iterator[int]:
        while self.advance():
            yield self.epochs
        self.running = False

    @property
    def epochs(self) -> int:
        """The whole epochs in `trained`."""
        return math.floor(self.trained + ROUNDING)

    def advance(self) -> bool:
        """End the current epoch, if there is one, and return whether another one follows."""
        reply: object
        if not self.running:
            self.running = True
            reply = self._describe()
        elif self._is_paused:
            reply = self._end_rest_of_epoch()
        else:
            self._offer_to_skip()
            self._count_epoch()
            reply = False  # the script has not paused
        self._serve(reply)
        return not self.is_over

    def pause(self) -> None:
        """End a round before its last epoch has ended, and wait for the next global model.

        In the round's other epochs, return at once.
        """
        if self.has_synced:
            return
        self.has_synced = True
        self._offer_to_skip()
        if not self._ends_round:
            return
        self._count_epoch()
        self._is_paused = True
        self._serve(reply=True)  # the script has paused
        self._digest_at_resume = self._digest(self.model.weights())

    def leave(self) -> None:
        """Complete the job for a script that breaks out of its last epoch. This raises nothing.

        After any earlier epoch, the worker refuses the script once it has ended.
        """
        job_epochs = self.job.epochs or math.inf
        is_last_epoch = self.trained + self.fraction >= job_epochs - ROUNDING
        if not is_last_epoch or self._is_paused:
            return
        # Should the job need this epoch again, the script has done its part, and is restarted.
        self.epochs_run = max(self.epochs_run, self.epochs)
        try:
            self.advance()
        except BaseException as error:  # noqa: BLE001 - a generator that is dropped cannot raise
            self._error_on_leaving = error
        self.running = False

    def _offer_to_skip(self) -> None:
        """Let the worker end the round with this epoch, if it has asked for that choice."""
        if not self._may_skip:
            return
        self._may_skip = False
        self._connection.send((ScriptReply.DONE, self.follows_epochs))
        _, self._skipped = self._receive()
        self._ends_round = self._skipped > 0

    @property
    def follows_epochs(self) -> bool:
        """Whether the script takes its position from `epochs`, instead of counting by itself."""
        return True

    def _catch_up(self) -> None:
        """Move the schedules past the epochs that were left out.

        This waits for the next epoch, because a scheduler's step may follow `pause`.
        """
        reached = self.trained - self._skipped
        fast_forward(self.objects, reached, self.trained)
        if self.on_skip is not None:
            self.on_skip(reached, self.trained)
        self._skipped = 0.0

    def _count_epoch(self) -> None:
        self.trained += self.fraction + self._skipped
        self.epochs_run += 1
        if self._ends_round:
            self.rounds += 1

    def _end_rest_of_epoch(self) -> bytes:
        """Return the client state after the code that follows `pause`."""
        self._is_paused = False
        # The next round starts from the global model, so such a change would be lost.
        if self._digest(self.model.weights()) != self._digest_at_resume:
            raise TaskRefusedError(
                "the loop changes the model after fedcore.sync; inside fedcore.epochs, call it "
                "when the epoch's training is done"
            )
        return self._state.save()

    def _serve(self, reply: object) -> None:
        """Answer the last command, and carry out further ones until one needs the script's code."""
        self.saved_models.scan()
        while True:
            self._connection.send((ScriptReply.DONE, reply))
            command, argument = self._receive()
            reply = None
            match command:
                case ScriptCommand.LOAD:
                    self._load(*argument)
                case ScriptCommand.COLLECT:
                    reply = self._collect()
                case ScriptCommand.EVALUATE:
                    reply = self._evaluate()
                case ScriptCommand.EPOCH:
                    self._begin_epoch(*argument)
                    break
                case ScriptCommand.RESUME:
                    self.is_over = argument
                    break
                case ScriptCommand.FINISH:
                    self.is_over = True
                    break
        if self.is_over:
            self.model.release()

    def _receive(self) -> tuple[ScriptCommand, Any]:
        while True:
            command, argument = self._connection.recv()
            # A STOP is for an epoch that has ended meanwhile.
            if command is not ScriptCommand.STOP:
                return command, argument

    def _begin_epoch(self, fraction: float, ends_round: bool, may_skip: bool) -> None:  # noqa: FBT001 - a message
        if self._skipped:
            self._catch_up()
        self._may_skip = may_skip
        self.fraction = fraction
        self.has_synced = False
        self.is_global = False
        self._ends_round = ends_round
        self._is_needed = True

    def describe_end(self) -> ScriptEnd:
        """Judge the script's own models once it has ended, or raise the error of `leave`."""
        if self._error_on_leaving is not None:
            raise self._error_on_leaving
        if self._export is not None:
            return ScriptEnd(exported=self._export.finish())
        warnings = self.saved_models.warnings()
        if self.job.replicas > 1 and self.model.has_local_average():
            warnings.append(ModelWarning.LOCAL_AVERAGE)
        return ScriptEnd(max(self.epochs_run, self.epochs), warnings)

    # -- during an epoch ---------------------------------------------------------------------------

    def report(self, done: float) -> bool:
        """Report the part of the epoch that is done, 0 to 1, and return whether it is needed."""
        self._connection.send((ScriptReply.PROGRESS, done))
        if self._is_needed and self._connection.poll():
            command, _ = self._connection.recv()
            self._is_needed = command is not ScriptCommand.STOP
        return self._is_needed

    def _report_alive(self) -> None:
        """Pass progress on to the worker."""
        # Only the loop's own thread may use the connection.
        if not self.running or self._owner != (os.getpid(), threading.get_ident()):
            return
        now = time.monotonic()
        if now - self._reported_at >= _REPORT_SECONDS:
            self._reported_at = now
            self._connection.send((ScriptReply.PROGRESS, None))

    def log(self, *, samples: int | None = None, **metrics: Any) -> None:
        """Record the number of training samples, and metrics that are not None.

        This counts as progress.
        """
        self._report_alive()
        # The round's metrics have been sent with its update.
        if self.has_synced:
            raise TaskRefusedError(
                "call fedcore.log before fedcore.sync; to report metrics of the global model, "
                "pass evaluate"
            )
        if samples is not None:
            if self._samples_logged_at == self.epochs_run:
                raise TaskRefusedError(
                    "samples is the size of the whole training data, not of a batch; log it at "
                    "most once in an epoch"
                )
            self.samples = int(samples)
            self._samples_logged_at = self.epochs_run
        for name, value in metrics.items():
            if value is not None:
                self._logged[name].append(_keep_number(value))

    # -- the worker's commands ---------------------------------------------------------------------

    def state_dict(self) -> tuple[float, float, int, int | None]:
        """Return the numbers of epochs, skipped epochs, rounds and samples."""
        return self.trained, self._skipped, self.rounds, self.samples

    def load_state_dict(self, state: tuple[float, float, int, int | None]) -> None:
        """Restore what `state_dict` has returned."""
        self.trained, self._skipped, self.rounds, samples = state
        if self.samples is None:
            self.samples = samples

    def _describe(self) -> Description:
        labeled = [self.model.value, self.data, *self.objects]
        if self.model.has_personal_head:
            labeled = []
        # As in a private job, no weight is raised for an update that is mostly noise.
        can_stop_early = not self._opacus.is_used and can_fast_forward(self.objects)
        return Description(
            self._snapshot(),
            self.model.roles,
            self.model.fingerprint + labels_fingerprint(labeled, self.agree),
            self.evaluate is not None,
            self._whole_epochs,
            partial_work=can_stop_early,
            known_faults=self._opacus.known_faults(),
        )

    def _load(self, state: bytes, noisy_steps: History) -> None:
        if self._export is not None:
            self._load_for_export(self._export)
            return
        self._state.load(state)  # first, because an object's state may include the model
        self._opacus.restore(noisy_steps)
        release_freed_memory()
        weights = self._files.read_weights(self.model.memory())
        self.model.load(weights)
        self.saved_models.after_load()
        self.is_global = True
        self._logged.clear()
        # The restored generators would repeat their noise, or follow the script's public seed.
        if draws_privacy_noise():
            inputs = [weights, state, noisy_steps]
            reseed("round", self.job.index, os.environ.get("RANK"), inputs=inputs)

    def _load_for_export(self, export: ExportCheck) -> None:
        export.check()  # a script that only calls `sync` may have trained since an earlier load
        self.model.load(self._files.read_weights({}))
        export.after_load(self._files.read_weights({}))  # a mapping that the model cannot share
        # A script that sets its counter from `sync` then has nothing left to do.
        self.trained = self.job.epochs or 0.0

    def _collect(self) -> ScriptSnapshot:
        should_change = self.model.before_send()
        snapshot = replace(
            self._snapshot(), should_change=should_change, has_stepped=self.model.has_stepped()
        )
        self.model.drop_gradients()  # the next round restores those that it needs
        release_freed_memory()  # for the worker, which now reads the weights
        return snapshot

    def _snapshot(self) -> ScriptSnapshot:
        weights = self.model.weights()
        is_only_process = self.job.processes == 1
        if is_only_process or os.environ["RANK"] == "0":
            self._files.write_weights(weights)
        digest = "" if is_only_process else self._digest(weights)
        metrics = {name: _mean(values) for name, values in self._logged.items()}
        # The script may have passed a tensor, such as the sum of a mask, which the worker cannot
        # unpickle.
        samples = None if self.samples is None else int(self.samples)
        return ScriptSnapshot(
            self._state.save(),
            digest,
            samples,
            metrics,
            self.model.must_change(self.rounds),
            self._opacus.spent(),
        )

    def _digest(self, weights: Weights) -> str:
        """Return a hash of the trained tensors among the weights."""
        digest = xxh3_128()
        for name, array in weights.items():
            if name not in self.model.roles:
                digest.update(raw_bytes(array))
        return digest.hexdigest()

    def _evaluate(self) -> Evaluated:
        assert self.evaluate is not None
        with self.model.evaluating():
            if _needs_argument(self.evaluate):
                result = self.evaluate(self.model.value)
            elif self.model.loads_in_place:
                result = self.evaluate()
            else:
                # The script's variables still hold the local model.
                raise TaskRefusedError("evaluate must take this kind of model as its argument")
        return _read_evaluation(result)


def _needs_argument(function: Callable[..., Any]) -> bool:
    try:
        inspect.signature(function).bind()
    except TypeError:
        return True
    return False


def _read_evaluation(result: object) -> Evaluated:
    """Return the result of a script's ``evaluate`` with plain numbers."""
    if isinstance(result, Mapping) and "samples" in result:
        metrics = dict(result)
        samples = metrics.pop("samples")
        result = Evaluated(samples, metrics)
    if not isinstance(result, Evaluated):
        raise TaskSetupError(
            "evaluate must return a dict of metrics that includes the number of validation "
            'samples as "samples"'
        )
    # The worker cannot unpickle the types of a framework.
    numbers = dict.fromkeys(result.metrics)
    for name, value in result.metrics.items():
        with suppress(TypeError, ValueError, RuntimeError):
            numbers[name] = float(value)
    return Evaluated(int(result.samples), numbers, result.statistics, result.independent)


def _keep_number(value: Any) -> Any:
    """Return a metric as a float, or as a tensor if reading it would wait for an accelerator."""
    if is_torch(value, "Tensor") and not value.is_cpu and value.numel() == 1:
        return value.detach().reshape(()).clone()
    return float(value.item() if hasattr(value, "item") else value)


def _mean(numbers: list[Any]) -> float:
    """Return the mean of the results of `_keep_number`."""
    values = [number for number in numbers if isinstance(number, float)]
    tensors = [number for number in numbers if not isinstance(number, float)]
    # Wait for each device once, and not for each number.
    for device in {tensor.device for tensor in tensors}:
        on_device = [tensor for tensor in tensors if tensor.device == device]
        values += sys.modules["torch"].stack(on_device).cpu().tolist()
    # fmean raises for infinities of both signs.
    if all(map(math.isfinite, values)):
        return fmean(values)
    return math.nan
