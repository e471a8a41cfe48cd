"""The `Loop` behind `fedcore.epochs`, `batches`, `sync` and `federate`.

It carries out the worker's commands, and hands control to the script for the training. A round
takes these commands::

    LOAD, TRAIN, COLLECT

During TRAIN, a `LocalRound` counts the script's steps and epochs, and decides when the round is
over. The script then waits for the next commands at one of three places:

- Between two epochs.
- Between two batches, in a round by steps.
- In a call of `fedcore.sync` at the end of an epoch. The *rest of the epoch* runs when the next
  global model has arrived::

      LOAD, TRAIN, COLLECT;  LOAD, RESUME;  LOAD, TRAIN, ...

If an update does not count, a job by epochs loads the earlier state into the same process. A job by
steps starts the script again.

The work that the policy ``balanced`` leaves out counts as done, so that all schedules keep in step.
"""

from __future__ import annotations

import math
import os
from dataclasses import asdict, dataclass, replace
from enum import Enum, auto
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from xxhash import xxh3_128

from fedcore._util.process.memory import release_freed_memory
from fedcore.integrations.scripts.checks.rate_jump import RateJumpCheck
from fedcore.integrations.scripts.checks.replayed_data import ReplayCheck
from fedcore.integrations.scripts.checks.saved_models import SavedModels
from fedcore.integrations.scripts.export.check import ExportCheck
from fedcore.integrations.scripts.files import ScriptFiles, raw_bytes
from fedcore.integrations.scripts.messages import (
    Description,
    ScriptCommand,
    ScriptEnd,
    ScriptSnapshot,
    ScriptWork,
    WaitingPlace,
)
from fedcore.integrations.scripts.opacus import History, OpacusTraining
from fedcore.integrations.scripts.script_side import link
from fedcore.integrations.scripts.script_side.loaders import site_batch_size, site_samples
from fedcore.integrations.scripts.script_side.metrics import LoggedMetrics, run_evaluation
from fedcore.integrations.scripts.script_side.passes import (
    Lookahead,
    RowCount,
    TrainingData,
    start_persistent_workers,
    without_restart,
)
from fedcore.integrations.scripts.script_side.schedules import Schedules
from fedcore.integrations.scripts.script_side.state import ClientState, wrap_model
from fedcore.protocol.reasons import ModelWarning
from fedcore.tasks.errors import TaskRefusedError, TaskSetupError
from fedcore.tasks.labels import labels_fingerprint
from fedcore.tasks.local_round import LocalRound, Position
from fedcore.tasks.seeds import draws_privacy_noise, reseed
from fedcore.tasks.task import Work

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from fedcore.tasks.task import Weights
    from fedcore.tasks.torch.sharing import Share

ROUNDING = 1e-6
"""Tolerance for sums of fractions of epochs."""
_MAX_IDLE_EPOCHS = 100
"""A step may accumulate the gradients of several short epochs, but hardly of this many."""
_NEEDS_BATCHES = (
    "workload.steps needs to see the script's batches; write for batch in fedcore.batches(loader)"
)


def current_loop() -> Loop | None:
    """Return the script's loop, or None if it has not reached one in a job."""
    return cast("Loop | None", link.process.loop)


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
    if link.current_job() is None:
        return
    loop = current_loop()
    if loop is None or loop.stage is LoopStage.LEFT:
        raise TaskSetupError("call fedcore.log inside the federated loop")
    loop.log(metrics, samples)


class LoopStage(Enum):
    """What a script is doing."""

    NEW = auto()
    WAITING = auto()  # it carries out the worker's commands
    BEFORE_BATCHES = auto()  # in an epoch; a script without `fedcore.batches` stays here
    IN_BATCHES = auto()
    AFTER_BATCHES = auto()
    AFTER_SYNC = auto()  # `fedcore.sync` has ended the epoch, but not the round
    REST_OF_EPOCH = auto()  # it has ended both, and the next global model has arrived
    FINISHED = auto()  # it has the final model, but has not left the loop yet
    LEFT = auto()


_TRAINING = (LoopStage.BEFORE_BATCHES, LoopStage.IN_BATCHES, LoopStage.AFTER_BATCHES)


@dataclass
class ScriptPosition(Position):
    """How far a script has come in the job. Updates that did not count are taken back."""

    rounds: int = 0
    """The rounds that it has ended."""
    skipped_epochs: int = 0
    """The epochs that the last round has left out, until the schedules have caught up."""
    first_batch: int = 0
    """Where the last epoch was cut short, and the next pass over unshuffled data begins."""
    data_order: bytes = b""
    """In a round by steps: what has decided the order of the current epoch."""


@dataclass(slots=True)
class _EpochProgress:
    """What this process has seen of the current epoch."""

    data: TrainingData | None = None
    """None until the script iterates over its batches."""
    rows_in_batch: int | None = None
    """None unless the script has a batch that is not counted yet."""
    has_stepped: bool = False
    """Whether the optimizer has stepped since the last batch was counted."""
    first_step_of_stretch: int = 0
    """The step count when the batches began, or when a later round went on with them."""


class _Loaded(NamedTuple):
    """The arguments of `Loop._restore`."""

    state: bytes
    noisy_steps: History
    weights: Weights


class Loop:
    """Carries out the worker's commands.

    Iterating yields the number of completed epochs whenever the script is to train one, or the rest
    of one. A script that cannot iterate calls `advance` instead. Within an epoch, `iterate` yields
    the batches. A trainer that fetches them ahead calls `begin_batches` and `end_batch` instead.

    It takes the arguments of `fedcore.epochs`.
    """

    steps_per_epoch: int | None = None
    """If it is known, a round can last for a fraction of an epoch."""

    def __init__(
        self,
        model: Any,
        *objects: Any,
        samples: int | None = None,
        evaluate: Callable[..., Any] | None = None,
        share: Share | None = None,
        agree: Any = None,
    ) -> None:
        assert link.process.job is not None
        if link.process.loop is not None:
            raise TaskRefusedError(
                "a script can have only one federated training loop; run one job for each"
            )
        self.job = link.process.job
        self.model = wrap_model(model, share, objects)
        self.model.check_proximal_term(self.job.proximal_mu)
        self.objects = objects
        self.samples = self.count_samples() if samples is None else samples
        self.evaluate = evaluate
        self.share = share
        self.agree = agree
        self.schedules = Schedules(objects)
        self.warnings = self.model.warnings()

        self.stage = LoopStage.NEW
        self.position = ScriptPosition()
        self.epochs_run = 0
        """The epochs that this process has ended, whether or not they have counted."""
        self.is_over = False
        """Whether the model is the final one."""

        # The current round.
        self.round = LocalRound(Work(epochs=0, seed=0, round=0), steps=None)
        self._may_stop_early = False
        self._logged = LoggedMetrics()
        self._rows = RowCount()
        self._rule_state: Weights = {}
        """What the rules keep between rounds, such as control variates."""

        # The current epoch.
        self._epoch = _EpochProgress()
        self.each_batch_is_step = not self.model.report_steps(self.note_step)
        self._has_broken_out = False
        """Whether the script has left its batches after the job's last step."""
        self._idle_epochs = 0
        """How many epochs in a row have had no step."""
        self._samples_logged_at: int | None = None
        """The value of `epochs_run` when the script last logged its samples."""
        self._mid_epoch_load: _Loaded | None = None
        """What was loaded last, if it belongs to the middle of an epoch."""
        self._digest_at_resume = ""
        """A hash of the global model with which the rest of an epoch began."""
        self._error_on_leaving: BaseException | None = None

        self.saved_models = SavedModels(self.model.marker, self.job.argv[1:])
        self._rate_check = RateJumpCheck(objects)
        self._replay_check = ReplayCheck(objects)
        self._export = ExportCheck(self.model) if self.job.is_export else None
        self._files = ScriptFiles(Path(self.job.files))
        # A stand-in for the loop, which is iterable and would be taken for data.
        counters = SimpleNamespace(state_dict=self.state_dict, load_state_dict=self.load_state_dict)
        checks = [self._rate_check, self._replay_check]
        self._state = ClientState([counters, *checks, self.model, *objects], self._files)
        # After the client state, which must not save the generators that this gives to Opacus.
        self._opacus = OpacusTraining(model, objects)
        self._link = link.WorkerLink()
        link.process.loop = self

    # -- from epoch to epoch -----------------------------------------------------------------------

    def __iter__(self) -> Iterator[int]:
        while self.advance():
            yield self.position.epoch
        self._close()

    @property
    def is_global(self) -> bool:
        """Whether the script has not trained since the global model was loaded."""
        if self.stage in _TRAINING:
            return self.round.is_at_start
        return self.is_over or self.stage is LoopStage.REST_OF_EPOCH

    def advance(self) -> bool:
        """End the current epoch, if there is one, and return whether another one follows."""
        match self.stage:
            case LoopStage.NEW:
                # Introduce the script, and wait for the first round.
                self._serve(self._describe())
            case LoopStage.REST_OF_EPOCH:
                # `fedcore.sync` has ended the round. Hand over the later state, and wait.
                self._serve(self._end_rest_of_epoch())
            case LoopStage.AFTER_SYNC:
                # `fedcore.sync` has ended the epoch. The script may have saved a model since.
                self.saved_models.scan()
            case LoopStage.FINISHED:
                # The script has run one more epoch than the job needs. That may have changed the
                # model, so it gets the final one again.
                self.epochs_run += 1
                self._serve(None)
            case _:
                self._end_epoch(WaitingPlace.BETWEEN_EPOCHS)
        if not self.is_over:
            self._begin_epoch()
        return not self.is_over

    def pause(self) -> None:
        """End an epoch before the loop's body has ended. If the round ends too, wait there."""
        if self.is_between_steps:
            self.sync_between_steps()
            return
        if self.stage not in _TRAINING:
            return
        self._end_epoch(WaitingPlace.IN_SYNC)
        if self.stage is LoopStage.REST_OF_EPOCH:
            # The round has ended. `_end_rest_of_epoch` checks that the new model stays unchanged.
            self._digest_at_resume = self._digest(self.model.weights())
        else:
            self.stage = LoopStage.AFTER_SYNC

    def leave(self) -> None:
        """Complete the job for a script that breaks out of its last epoch. This raises nothing.

        After any earlier epoch, the worker refuses the script once it has ended.
        """
        if self.stage not in _TRAINING or not self._is_at_end_of_job():
            return
        # Should the job need this epoch again, the script has done its part, and is restarted.
        self.epochs_run = max(self.epochs_run, self.position.epoch)
        try:
            self.advance()
        except BaseException as error:  # noqa: BLE001 - a generator that is dropped cannot raise
            self._error_on_leaving = error
        self._close()

    def _close(self) -> None:
        """Note that the script has left the loop, and stop reporting progress."""
        self.stage = LoopStage.LEFT
        self._link.fall_silent()

    def _is_at_end_of_job(self) -> bool:
        """Return whether the current step or epoch is the last one that the job has planned."""
        if self.job.steps is not None:
            return self._steps_with_uncounted() >= self.job.steps
        return self.position.epoch + 1 >= (self.job.epochs or math.inf) - ROUNDING

    def _begin_epoch(self) -> None:
        """Bring the schedules and the order of the data to where the next epoch starts."""
        position = self.position
        self.stage = LoopStage.BEFORE_BATCHES
        self._epoch = _EpochProgress(first_step_of_stretch=position.step)
        # A scheduler's step may follow `pause`, so the schedules could not catch up earlier.
        if position.skipped_epochs:
            self.skip_epochs(position.epoch - position.skipped_epochs, position.epoch)
            position.skipped_epochs = 0

        is_after_restart = position.epoch > 0 and not self.epochs_run
        is_resumed = position.batch > 0
        # Save what decides the order if it may be needed again: a round by steps can end within
        # this epoch, and starting the loaders' processes draws random numbers.
        if not is_resumed and (is_after_restart or self.round.steps is not None):
            position.data_order = self._state.save_data_order()
        if is_after_restart:
            start_persistent_workers(self.objects)
        # Undo those draws, or let an interrupted epoch draw the same order again.
        if is_after_restart or is_resumed:
            self._state.load_data_order(position.data_order)

    def _end_epoch(self, place: WaitingPlace) -> None:
        """Count the epoch. If that ends the round, wait for the next one."""
        # 1. Count what the batch loop has not seen: the batch from which the script broke out, or a
        # step with the gradients that were left over.
        if self.stage is LoopStage.IN_BATCHES:
            self._has_broken_out = self._end_abandoned_batches()
        elif self._epoch.has_stepped:
            self.position.step += 1
            self._rows.add(0, ends_step=True)

        # 2. Count the epoch, unless the job has ended within it.
        self.epochs_run += 1
        if self.round.steps is not None:
            self._check_epoch_has_steps()
        if not self._has_broken_out:
            self.round.end_epoch()

        # 3. Go on with the round, or end it.
        if not self.round.is_over:
            self.saved_models.scan()
            return
        if self.round.steps is None:
            # Epochs are left only if the worker has stopped the round. They count as done.
            self.position.skipped_epochs = self.round.epochs_left
            self.position.epoch += self.round.epochs_left
        self._end_round(place)

    def _end_abandoned_batches(self) -> bool:
        """Count the last batch that was fetched. Return whether a job by steps ends with it."""
        assert self._epoch.data is not None
        is_at_end_of_job = self._is_at_end_of_job()
        if self._epoch.rows_in_batch is not None:
            self._count_batch(self._epoch.rows_in_batch)
        if self.position.batch == self._epoch.data.length:
            return False  # it was the last batch, so the epoch is complete
        counts_steps = self.round.steps is not None
        # The position in the data, or the fraction of the work, would be wrong from here on.
        if not is_at_end_of_job and (counts_steps or self._may_stop_early):
            raise TaskRefusedError(
                "the script leaves fedcore.batches before the job's end; give it the job's length "
                "with {steps} or {epochs}, and to shorten an epoch, use a sampler"
            )
        return counts_steps

    def _check_epoch_has_steps(self) -> None:
        """Refuse a script whose round by steps would never end."""
        has_called_batches = self._epoch.data is not None
        if not has_called_batches:
            raise TaskRefusedError(_NEEDS_BATCHES)
        # Count the epochs in a row in which the round has made no progress.
        has_stepped = self.position.step > self._epoch.first_step_of_stretch
        self._idle_epochs = 0 if has_stepped else self._idle_epochs + 1
        if self._idle_epochs >= _MAX_IDLE_EPOCHS:
            raise TaskRefusedError(
                f"the script's first optimizer took no step in {_MAX_IDLE_EPOCHS} epochs; look for "
                "an iterator that is used up, or for too little data for one step"
            )

    def _end_rest_of_epoch(self) -> bytes:
        """Return the client state after the code that follows `pause`."""
        # The next round starts from the global model, so such a change would be lost.
        if self._digest(self.model.weights()) != self._digest_at_resume:
            raise TaskRefusedError(
                "the loop changes the model after fedcore.sync; inside fedcore.epochs, call it "
                "when the epoch's training is done"
            )
        return self._save_state()

    # -- from batch to batch -----------------------------------------------------------------------

    def iterate(self, data: TrainingData) -> Iterator[Any]:
        """Yield the batches that are left of this epoch, for as long as the job needs them."""
        if self.is_over:
            return
        batches = Lookahead(self.begin_batches(data))
        for batch in batches:
            self._note_uncounted_batch(batch, data)
            yield batch
            if self.stage is LoopStage.FINISHED:
                return  # the job has ended during a `fedcore.sync` in the body of the loop
            if self.stage is not LoopStage.IN_BATCHES:
                # In a job by epochs, such a call has ended the epoch in the middle of its batches.
                raise TaskRefusedError(
                    "call fedcore.sync after the loop over fedcore.batches, or set workload.steps"
                )
            if self._epoch.rows_in_batch is None:
                continue  # `fedcore.sync` has already counted this batch
            needs_next_batch = self.end_batch(self._epoch.rows_in_batch, batches.is_used_up)
            if not needs_next_batch:
                return
        self.end_batches()

    def _note_uncounted_batch(self, batch: Any, data: TrainingData) -> None:
        """Note that the script is about to get a batch, which `_count_batch` counts afterwards."""
        # Only a round by steps needs the rows, or can be resumed within an epoch.
        if self.round.steps is None:
            self._epoch.rows_in_batch = 0  # unlike None, this says that a batch is pending
            return
        self._epoch.rows_in_batch = data.count_rows(batch)
        self._replay_check.latest_batch = batch

    @property
    def is_between_steps(self) -> bool:
        """Whether a call of `fedcore.sync` belongs to the batches of a job by steps."""
        return self.stage is LoopStage.IN_BATCHES and self.job.steps is not None

    def sync_between_steps(self) -> None:
        """Count the current batch. If that completes the round, wait for the next one here."""
        if self._epoch.rows_in_batch is not None:
            self._count_batch(self._epoch.rows_in_batch)
        if self.round.is_over:
            self._wait_between_batches()

    def _wait_between_batches(self) -> None:
        """End a round by steps. The next one goes on with the same pass."""
        self._end_round(WaitingPlace.IN_BATCHES)
        if not self.is_over:
            self._enter_batches()

    def begin_batches(self, data: TrainingData) -> Iterator[Any]:
        """Return an iterator over the batches that are left of this epoch."""
        if self.stage is not LoopStage.BEFORE_BATCHES:
            raise TaskRefusedError(
                "iterate over fedcore.batches once in an epoch, and only for the training data"
            )
        self._epoch.data = data
        is_resumed = self.position.batch > 0
        if is_resumed:
            batches = self._resume_batches(data)
        else:
            batches = data.rotated(self.position.first_batch)
        self.round.batches_per_epoch = data.length
        self._enter_batches()
        return without_restart(batches)

    def _resume_batches(self, data: TrainingData) -> Iterator[Any]:
        """Return the rest of an epoch that an earlier process has begun."""
        batches = data.after(self.position.batch)
        # The script has just run the code at the top of its epoch once more, and the loader has
        # drawn random numbers. Loading the saved state again undoes both.
        assert self._mid_epoch_load is not None
        self._restore(*self._mid_epoch_load)
        self._rate_check.after_resume()
        if data.last_replayed is not None:
            self._replay_check.after_replay(data.last_replayed)
        return batches

    def _enter_batches(self) -> None:
        """Begin a stretch of batches that lies within one round and one epoch."""
        self.stage = LoopStage.IN_BATCHES
        self._mid_epoch_load = None
        # If the worker stops the round, `_skip_rest` extrapolates from here.
        self._epoch.first_step_of_stretch = self.position.step
        self.schedules.mark()
        self._rows.begin_pass()

    def note_step(self) -> None:
        """Note that the optimizer has stepped. Several steps on one batch count as one."""
        if self.stage is LoopStage.BEFORE_BATCHES and self.round.steps is not None:
            raise TaskRefusedError(_NEEDS_BATCHES)
        self._epoch.has_stepped = True

    def end_batch(self, rows: int, is_used_up: Callable[[], bool] = lambda: False) -> bool:
        """Count a batch, and return whether to fetch the next. This may wait for the next round.

        ``is_used_up`` says whether a stream has ended.
        """
        assert self._epoch.data is not None
        self._count_batch(rows)
        if not self.round.is_over:
            return True

        # If this was the epoch's last batch, the round ends with the epoch. Otherwise a restarted
        # script would resume an epoch without batches, and might divide its loss by zero.
        if self._epoch.data.length is None and is_used_up():
            return True
        if self.position.batch == self._epoch.data.length:
            return True

        # A round by epochs ends within one only if the worker has stopped it.
        if self.round.steps is None:
            self._cut_epoch(self._epoch.data)
            return False

        self._wait_between_batches()
        return not self.is_over

    def end_batches(self) -> None:
        """Note that the epoch has no more batches."""
        self.stage = LoopStage.AFTER_BATCHES

    def _steps_with_uncounted(self) -> int:
        """Return the job's steps so far, including one that `_count_batch` has not seen yet."""
        has_batch = self._epoch.rows_in_batch is not None
        has_uncounted_step = self._epoch.has_stepped or (self.each_batch_is_step and has_batch)
        return self.position.step + (1 if has_uncounted_step else 0)

    def _count_batch(self, rows: int) -> None:
        """Count the pending batch and, if it completes one, the optimizer's step."""
        ends_step = self._epoch.has_stepped or self.each_batch_is_step
        self._epoch.has_stepped = False
        self._epoch.rows_in_batch = None
        self.position.batch += 1
        self._rows.add(rows, ends_step=ends_step)
        if not ends_step:
            return
        self._rate_check.after_step()
        self.round.end_step()
        if self.round.was_stopped:
            self._skip_rest()

    # -- work that is left out ---------------------------------------------------------------------

    def _skip_rest(self) -> None:
        """Count the steps that a stopped round leaves out as done, and move the schedules too.

        In a round by epochs, this covers only the current epoch; `_end_epoch` adds the others.
        """
        taken = self.position.step - self._epoch.first_step_of_stretch
        if self.round.steps is not None:
            skipped = self.round.steps - self.round.steps_taken
        elif self.steps_per_epoch is not None:
            skipped = self.steps_per_epoch - taken
        else:
            # Estimate the epoch's steps from the batches so far. Rounding down never leads past the
            # end of a schedule.
            assert self.round.batches_per_epoch is not None
            steps_in_epoch = taken * self.round.batches_per_epoch // self.position.batch
            skipped = steps_in_epoch - taken
        if skipped > 0:
            self.schedules.extrapolate(skipped / taken)
            self.skip_steps(skipped)

    def _cut_epoch(self, data: TrainingData) -> None:
        """End the epoch's batches early, and note where the next pass is to begin."""
        assert data.length is not None
        position = self.position
        position.first_batch = (position.first_batch + position.batch) % data.length
        data.abandon()
        self.end_batches()

    def skip_steps(self, steps: int) -> None:
        """Move the counters past steps that were left out. A trainer adds its own."""
        self.position.step += steps

    def skip_epochs(self, start: int, end: int) -> None:
        """Move the schedules from one number of epochs to another. A trainer adds its counters."""
        self.schedules.fast_forward(start, end)

    @property
    def follows_epochs(self) -> bool:
        """Whether the script takes its position from the loop, instead of counting by itself."""
        return True

    # -- from round to round -----------------------------------------------------------------------

    def begin_round(self, order: ScriptWork) -> None:
        """Prepare the training from the global model that has been loaded."""
        has_used_up_steps = self.job.steps is not None and self.position.step >= self.job.steps
        if self._has_broken_out or (has_used_up_steps and self.job.passes_length):
            # Not a `TaskRefusedError`, because a restart gives the script the new length.
            raise TaskSetupError("the job was extended past the steps that the script was given")

        extra = self._files.read_weights({}) if order.has_extra else {}
        work = self._link.rebuild_work(order, extra, self._can_stop_early)
        rules = self.model.gradient_rules(work, self.job.proximal_mu, self._rule_state)
        self.round = LocalRound(work, self._count_steps(work), rules, self.position)
        self.model.follow(self.round if rules else None)
        self._may_stop_early = order.may_stop_early
        self._rows = RowCount()

    def _can_stop_early(self) -> bool:
        """Return whether the script can leave out the rest of the round and stay in step."""
        return self.round.steps is not None or self.follows_epochs

    def _count_steps(self, work: Work) -> int | None:
        """Return the length of a round in steps, or None if it consists of whole epochs."""
        if work.steps is not None or abs(work.epochs - round(work.epochs)) < ROUNDING:
            return work.steps
        if self.steps_per_epoch is None:
            raise TaskRefusedError(
                f"spec.workload.epochs is {work.epochs:g}, but this script trains whole epochs; "
                "set workload.steps and use fedcore.batches, or define a shorter epoch through a "
                "sampler, such as RandomSampler(data, num_samples=1000)"
            )
        # A fraction of an epoch becomes a number of steps, measured from the start of the job.
        # Rounding each round on its own would add up to more steps than the schedule has.
        epochs_at_end = (self.position.rounds + 1) * work.epochs
        return max(round(epochs_at_end * self.steps_per_epoch) - self.position.step, 1)

    def _end_round(self, place: WaitingPlace) -> None:
        """Count the round, tell the worker where the script waits, and carry out its commands."""
        self.position.rounds += 1
        self._serve(place)

    def _serve(self, reply: object) -> None:
        """Answer the last command, and carry out further ones until one needs the script's code."""
        self.saved_models.scan()
        self.stage = LoopStage.WAITING
        while self.stage is LoopStage.WAITING:
            command, argument = self._link.answer(reply)
            reply = None
            match command:
                case ScriptCommand.LOAD:
                    self._load(*argument)
                case ScriptCommand.COLLECT:
                    reply = self.collect()
                case ScriptCommand.EVALUATE:
                    assert self.evaluate is not None
                    reply = run_evaluation(self.evaluate, self.model)
                case ScriptCommand.TRAIN:
                    self.begin_round(argument)
                    self.stage = LoopStage.BEFORE_BATCHES
                case ScriptCommand.RESUME:
                    self.is_over = argument
                    self.stage = LoopStage.REST_OF_EPOCH
                case ScriptCommand.FINISH:
                    self.is_over = True
                    self.stage = LoopStage.FINISHED
        if self.is_over:
            self.model.release()

    def log(self, metrics: dict[str, Any], samples: int | None = None) -> None:
        """Record metrics that are not None, and the number of samples. This counts as progress."""
        self._link.report_alive()
        # The round's metrics have been sent with its update.
        if self.stage in {LoopStage.AFTER_SYNC, LoopStage.REST_OF_EPOCH}:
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
        self._logged.add(metrics)

    # -- the worker's commands ---------------------------------------------------------------------

    def state_dict(self) -> tuple[dict[str, Any], int | None, Weights]:
        """Return the position, the samples, and the rules' arrays, of any shape and dtype."""
        return asdict(self.position), self.samples, self._rule_state

    def load_state_dict(self, state: tuple[dict[str, Any], int | None, Weights]) -> None:
        """Restore a result of `state_dict`, with its shapes and dtypes, into the same objects."""
        position, samples, rule_state = state
        vars(self.position).update(position)
        self._rule_state.clear()
        self._rule_state.update(rule_state)
        if self.samples is None:
            self.samples = samples

    def _save_state(self) -> bytes:
        return self._state.save(is_within_pass=self.position.batch > 0)

    def count_samples(self) -> int | None:
        """Return the number of samples if the script has not given it, or None if it is unknown."""
        return site_samples(self.objects, self.job.processes)

    def hash_labels(self) -> str:
        """Return the hashes of what must be equal at all sites."""
        labeled = [] if self.model.has_personal_head else [self.model.value, *self.objects]
        return labels_fingerprint(labeled, self.agree)

    def rows_per_step(self) -> int:
        """Return how many rows a step is known to have before training, over all processes."""
        return site_batch_size(self.objects, self.job.processes)

    def _describe(self) -> Description:
        """Return what the worker has to know about the script before the first round."""
        # As in a private job, no weight is raised for an update that is mostly noise.
        can_stop_early = not self._opacus.is_used and self.schedules.can_skip
        return Description(
            snapshot=self._snapshot(extra={}),
            roles=self.model.roles,
            fingerprint=self.model.fingerprint + self.hash_labels(),
            evaluates=self.evaluate is not None,
            partial_work=can_stop_early,
            batch_size=self.rows_per_step(),
            known_faults=self._opacus.known_faults(),
        )

    def _load(self, state: bytes, noisy_steps: History) -> None:
        """Carry out LOAD: restore a client state, and load the global model."""
        if self._export is not None:
            self._load_for_export(self._export)
            return
        self._restore(state, noisy_steps)
        self.saved_models.after_load()
        self._logged = LoggedMetrics()
        self._mid_epoch_load = None
        if self.position.batch:
            # `_resume_batches` may have to load all of this once more.
            self._mid_epoch_load = _Loaded(state, noisy_steps, self._files.read_weights({}))

    def _restore(self, state: bytes, noisy_steps: History, weights: Weights | None = None) -> None:
        """Load a client state, and the global model from its file or from these arrays."""
        self._state.load(state)  # first, because an object's state may include the model
        self._opacus.restore(noisy_steps)
        release_freed_memory()
        if weights is None:
            weights = self._files.read_weights(self.model.memory())
        self.model.load(weights)
        # The restored generators would repeat their noise, or follow the script's public seed.
        if draws_privacy_noise():
            inputs = [weights, state, noisy_steps]
            reseed("round", self.job.index, os.environ.get("RANK"), inputs=inputs)

    def _load_for_export(self, export: ExportCheck) -> None:
        """Load the model to export, and move the position to the end of the job."""
        export.check()  # a script that only calls `sync` may have trained since an earlier load
        self.model.load(self._files.read_weights({}))
        export.after_load(self._files.read_weights({}))  # a mapping that the model cannot share
        # A script that sets its counter from `sync` then has nothing left to do.
        self.position.epoch = math.floor((self.job.epochs or 0) + ROUNDING)

    def collect(self) -> ScriptSnapshot:
        """Check the round's training, and hand over its result."""
        extra = self.round.finish()
        should_change = self.model.before_send()
        if self._rate_check.has_jumped:
            self.warnings.add(ModelWarning.RATE_JUMPED)
        if self._replay_check.has_differed:
            self.warnings.add(ModelWarning.OTHER_ROWS)
        self._weigh_stream()
        snapshot = replace(
            self._snapshot(extra),
            should_change=should_change,
            has_stepped=self.model.has_stepped(),
            whole_epochs=not self.round.stops_within_epochs,
            rows=None if self.round.work.steps is None else self._rows.different,
        )
        self.model.follow(None)
        self.round = LocalRound(self.round.work, steps=None)  # its rules hold copies of the model
        self.model.drop_gradients()  # the next round restores those that it needs
        release_freed_memory()  # for the worker, which now reads the weights
        return snapshot

    def _weigh_stream(self) -> None:
        """If the samples are unknown, as for a stream, take a full round's rows from now on."""
        steps = self.round.work.steps
        if self.samples is None and steps is not None:
            self.samples = steps * self._rows.per_step * self.job.processes
            self.warnings.add(ModelWarning.STREAM_WEIGHT)

    def _snapshot(self, extra: Weights) -> ScriptSnapshot:
        """Write the weights and ``extra`` to the worker's file, and return everything else."""
        weights = self.model.weights()
        is_only_process = self.job.processes == 1
        if is_only_process or os.environ["RANK"] == "0":
            self._files.write_weights(weights | extra)
        # The worker compares the digests, to check that all processes have the same model.
        digest = "" if is_only_process else self._digest(weights)
        # The script may have passed a tensor, such as the sum of a mask, which the worker cannot
        # unpickle.
        samples = None if self.samples is None else int(self.samples)
        return ScriptSnapshot(
            state=self._save_state(),
            digest=digest,
            samples=samples,
            metrics=self._logged.means(),
            must_change=self.model.must_change(self.position.rounds),
            privacy_spent=self._opacus.spent(),
            warnings=set(self.warnings),
        )

    def _digest(self, weights: Weights) -> str:
        """Return a hash of the trained tensors among the weights."""
        digest = xxh3_128()
        for name, array in weights.items():
            if name not in self.model.roles:  # only tensors that are not trained have a role
                digest.update(raw_bytes(array))
        return digest.hexdigest()

    def describe_end(self) -> ScriptEnd:
        """Return how far the ended script has come, with warnings about its own models.

        After an export, return only the exported model. If `leave` has caught an error, raise it.
        """
        if self._error_on_leaving is not None:
            raise self._error_on_leaving
        if self._export is not None:
            return ScriptEnd(exported=self._export.finish())
        warnings = self.saved_models.warnings()
        if self.job.replicas > 1 and self.model.has_local_average():
            warnings.append(ModelWarning.LOCAL_AVERAGE)
        # The worker needs these counts to explain an early end. The script's own count is higher if
        # it has repeated epochs, and the job's is higher after a restart or skipped epochs.
        epochs = max(self.epochs_run, self.position.epoch)
        return ScriptEnd(epochs=epochs, steps=self._steps_with_uncounted(), warnings=warnings)
