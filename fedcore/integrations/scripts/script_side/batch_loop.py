"""The inner loop of a script: it counts the batches and steps of an epoch, and ends it early.

A batch is *pending* from when the script gets it until the script asks for the next one. Only then
is it counted, because only then have the script's scheduler and scaler stepped too.

A *stretch* is a run of batches that lies within one epoch and one round. When the policy
``balanced`` stops a round, the stretch shows how far the schedules would have moved in the rest.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Protocol

from fedcore._util.text import first_names
from fedcore.integrations.scripts.checks.rate_jump import RateJumpCheck
from fedcore.integrations.scripts.checks.replayed_data import ReplayCheck
from fedcore.integrations.scripts.messages import WaitingPlace
from fedcore.integrations.scripts.script_side.passes import Lookahead, without_restart
from fedcore.integrations.scripts.script_side.stages import LoopStage
from fedcore.tasks.errors import ResumeError, TaskRefusedError

if TYPE_CHECKING:
    from collections.abc import Iterator

    from fedcore.integrations.scripts.script_side.handover import Handover
    from fedcore.integrations.scripts.script_side.model import ScriptModel
    from fedcore.integrations.scripts.script_side.passes import TrainingData
    from fedcore.integrations.scripts.script_side.report import TrainingReport
    from fedcore.integrations.scripts.script_side.schedules import Schedules
    from fedcore.integrations.scripts.script_side.stages import ScriptPosition
    from fedcore.tasks.local_round import LocalRound

_MAX_IDLE_EPOCHS = 100
"""A step may accumulate the gradients of several short epochs, but hardly of this many."""
_NEEDS_BATCHES = (
    "workload.steps needs to see the script's batches; write for batch in fedcore.batches(loader)"
)
_OTHER_ROWS = (
    "the script's data comes out in another order after a restart, so it would repeat rows and "
    "leave others out; pass the data itself to fedcore.batches instead of an iterator that "
    "outlives its epoch, and give its shuffling a seeded generator of its own"
)
_MAX_NAMES = 3


class EpochLoop(Protocol):
    """What a `BatchLoop` needs of the loop around it; see `script_side.loop.Loop`."""

    model: ScriptModel
    objects: tuple[Any, ...]
    stage: LoopStage
    position: ScriptPosition
    round: LocalRound
    is_over: bool
    steps_per_epoch: int | None
    schedules: Schedules
    handover: Handover
    report: TrainingReport

    def is_at_end_of_job(self) -> bool:
        """Return whether the current step or epoch is the last one that the job has planned."""

    def skip_steps(self, steps: int) -> None:
        """Move the counters past steps that were left out."""

    def end_round(self, place: WaitingPlace) -> None:
        """Hand over the round, and return when the next one begins or the job is over."""


@dataclass(slots=True)
class _Epoch:
    """What this process has seen of the current epoch."""

    data: TrainingData | None = None
    """None until the script iterates over its batches."""
    batches: Lookahead | None = None
    """Those that are left; None if a trainer fetches them itself."""
    fetched: deque[Any] = field(default_factory=deque)
    """The batches that have not been counted yet. A trainer may fetch ahead."""
    is_resumed: bool = False
    """Whether an earlier process has trained on the first batches."""
    has_pending_batch: bool = False
    pending_rows: int = 0
    has_pending_step: bool = False
    """Whether the optimizer has stepped since the last batch was counted."""
    first_step_of_stretch: int = 0
    is_counted_early: bool = False
    """Whether a ``break`` or a `fedcore.sync` has counted the batch before its body had ended."""


class BatchLoop:
    """The batches of a script's epochs.

    A script takes them from `iterate`. A trainer that fetches them ahead instead calls `begin`,
    `end_batch` after each batch, and `end`.
    """

    def __init__(self, loop: EpochLoop) -> None:
        self._loop = loop
        self._position = loop.position
        self._epoch = _Epoch()
        sees_steps = loop.model.report_steps(self.note_step)
        self.each_batch_is_step = not sees_steps
        self.has_broken_out = False
        """Whether the script has left its batches with ``break`` after the job's last step."""
        self._epochs_without_step = 0
        self._rate_check = RateJumpCheck(loop.objects)
        self._replay_check = ReplayCheck(loop.objects)
        self.checks = [self._rate_check, self._replay_check]
        """They compare a resumed epoch with its first part, so they belong to the client state."""

    # -- before the first batch --------------------------------------------------------------------

    def after_restore(self) -> None:
        """Note that the script has got the variables of another process, or earlier ones."""
        variables = self._loop.handover.variables
        self._rate_check.after_resume(follows_iterator=variables.has_rate_from_iterator())

    def begin_epoch(self) -> None:
        """Forget the previous epoch."""
        position = self._position
        self._epoch = _Epoch(first_step_of_stretch=position.step)
        if not position.is_within_epoch:
            position.first_step_of_epoch = position.step
            position.generators_before_peek = b""

    def begin(self, data: TrainingData) -> Iterator[Any]:
        """Return an iterator over the batches that are left of this epoch."""
        if self._loop.stage is not LoopStage.BEFORE_BATCHES:
            raise TaskRefusedError(
                "iterate over fedcore.batches once in an epoch, and only for the training data"
            )
        self._epoch.data = data
        self._loop.handover.variables.begin_batches(self._position.batch)
        if self._position.is_within_epoch:
            batches = self._resume(data)
        else:
            # If an earlier epoch was cut short, this begins with the batches that it has missed.
            batches = data.rotated(self._position.first_batch)
        self._loop.round.batches_per_epoch = data.length
        self._begin_stretch()
        batches = without_restart(batches)  # a `for` over a loader's iterator may begin a new pass
        return map(self._note_fetched, batches) if data.can_resume else batches

    def _note_fetched(self, batch: Any) -> Any:
        self._epoch.fetched.append(batch)
        return batch

    def _resume(self, data: TrainingData) -> Iterator[Any]:
        """Return the rest of an epoch that an earlier process has begun."""
        position = self._position
        handover = self._loop.handover
        rest = data.rotated(position.first_batch, done=position.batch)
        indices_hash = data.hash_indices(position.first_batch, position.batch)
        batches = Lookahead(without_restart(rest))
        # The saved generators have already drawn for the next batch, so fetch it as it was then.
        if position.generators_before_peek:
            handover.state.load_generators(position.generators_before_peek)
            batches.is_used_up()
        # The script has just run the code at the top of its epoch once more, and the loader has
        # drawn random numbers. Loading the saved state again undoes both.
        handover.load_again(is_at_batches=True)
        self._epoch.is_resumed = True
        if handover.has_variables:
            self.after_restore()

        has_iterators = bool(handover.variables.list_iterators())
        has_other_rows = self._replay_check.has_differed(
            data.last_replayed, indices_hash, has_iterators=has_iterators
        )
        if has_other_rows and handover.has_variables:
            raise ResumeError(_OTHER_ROWS)
        return batches

    def _begin_stretch(self) -> None:
        """Note the step and the schedules' positions, from which `_skip_rest` extrapolates."""
        loop = self._loop
        loop.stage = LoopStage.IN_BATCHES
        loop.handover.forget_loaded()
        loop.report.rows.begin_pass()
        self._epoch.first_step_of_stretch = self._position.step
        loop.schedules.mark()

    # -- from batch to batch -----------------------------------------------------------------------

    def iterate(self, data: TrainingData) -> Iterator[Any]:
        """Yield the batches that are left of this epoch, for as long as the job needs them."""
        loop = self._loop
        if loop.is_over:
            return
        batches = self._epoch.batches = Lookahead(self.begin(data))
        for batch in batches:
            self._note_pending(batch, data)
            yield batch

            # The script may have called `fedcore.sync` with this batch. That call may have ended
            # the job, ended the epoch (in a job by epochs), or counted the batch.
            if loop.stage is LoopStage.FINISHED:
                return
            if loop.stage is not LoopStage.IN_BATCHES:
                raise TaskRefusedError(
                    "call fedcore.sync after the loop over fedcore.batches, or set workload.steps"
                )
            if not self._epoch.has_pending_batch:
                continue

            needs_next_batch = self.end_batch(self._epoch.pending_rows)
            if not needs_next_batch:
                return
        self.end()

    def _note_pending(self, batch: Any, data: TrainingData) -> None:
        """Note the batch that the script is about to get."""
        self._epoch.has_pending_batch = True
        self._epoch.is_counted_early = False
        self._position.generators_before_peek = b""
        # Only a round by steps needs the rows.
        if self._loop.round.counts_steps:
            self._epoch.pending_rows = data.count_rows(batch)

    def note_step(self) -> None:
        """Note that the optimizer has stepped. Several steps on one batch count as one."""
        loop = self._loop
        steps_without_batches = loop.stage is LoopStage.BEFORE_BATCHES
        if steps_without_batches and loop.round.counts_steps:
            raise TaskRefusedError(_NEEDS_BATCHES)
        self._epoch.has_pending_step = True
        self._check_rate()

    def end_batch(self, rows: int) -> bool:
        """Count a batch, and return whether to fetch the next. This may wait for the next round."""
        loop = self._loop
        data = self._epoch.data
        assert data is not None
        self._count_batch(rows)
        if not loop.round.is_over:
            return True

        # After the epoch's last batch, let the data run out, so that the round ends with the epoch.
        # A restarted script would otherwise resume an epoch without batches.
        if self._is_after_last_batch(data):
            return True

        if loop.round.counts_steps:
            self._wait_for_next_round()
            return not loop.is_over
        # A round by epochs ends within one only if the worker has stopped it.
        self._cut_epoch(data)
        return False

    def sync(self) -> None:
        """Carry out a `fedcore.sync` amid the batches of a job by steps."""
        if self._epoch.has_pending_batch:
            self._epoch.is_counted_early = True
            self._count_batch(self._epoch.pending_rows)
        if self._loop.round.is_over:
            self._wait_for_next_round()

    def _wait_for_next_round(self) -> None:
        """End a round by steps. The next one goes on with the same pass."""
        self._loop.end_round(WaitingPlace.IN_BATCHES)
        if not self._loop.is_over:
            self._begin_stretch()

    def _count_batch(self, rows: int) -> None:
        """Count the pending batch and, if it completes one, the optimizer's step."""
        ends_step = self._epoch.has_pending_step or self.each_batch_is_step
        self._epoch.has_pending_batch = False
        self._epoch.has_pending_step = False
        self._position.batch += 1
        self._remember_batch()
        self._loop.report.rows.add(rows, ends_step=ends_step)
        if not ends_step:
            return
        self._loop.round.end_step()
        if self._loop.round.was_stopped:
            self._skip_rest()

    def _check_rate(self) -> None:
        """Stop a resumed script whose learning rate seems to come from an iterator."""
        if not self._rate_check.has_jumped():
            return
        # With all its variables restored, the script has meant this jump.
        iterators = self._loop.handover.variables.list_iterators()
        if iterators:
            raise ResumeError(
                "the script's learning rate jumps after a restart or a late round, because the "
                f"iterator in its variable {first_names(iterators, _MAX_NAMES)} cannot be put "
                "back; count the steps in a variable, as with step += 1, or use a scheduler"
            )

    def _remember_batch(self) -> None:
        """Keep what a resumed epoch is compared with."""
        epoch = self._epoch
        if epoch.data is not None and epoch.fetched:
            indices_hash = epoch.data.hash_indices(self._position.first_batch, self._position.batch)
            self._replay_check.after_batch(epoch.fetched.popleft(), indices_hash)

    @property
    def is_resumed(self) -> bool:
        """Whether an earlier process has trained on the first batches of this epoch."""
        return self._epoch.is_resumed

    @property
    def lacks_variables(self) -> bool:
        """Whether the script's own variables have missed those batches."""
        handover = self._loop.handover
        return self.is_resumed and not (handover.has_variables and handover.variables.is_on)

    def can_resume(self) -> bool:
        """Return whether a new process could go on with the next batch."""
        data = self._epoch.data
        if data is None or not data.can_resume or self._epoch.is_counted_early:
            return False
        # After the last batch, it would resume an epoch without batches.
        return not self._is_after_last_batch(data)

    def _is_after_last_batch(self, data: TrainingData) -> bool:
        """Return whether the data has ended. Of a stream, this fetches the next batch."""
        position = self._position
        if data.length is not None:
            return position.batch == data.length
        if self._epoch.batches is None:
            return False  # a trainer that fetches its own batches can resume an epoch without any
        if not position.generators_before_peek:
            position.generators_before_peek = self._loop.handover.state.save_generators()
        return self._epoch.batches.is_used_up()

    def steps_so_far(self) -> int:
        """Return the job's steps, including one that is still pending."""
        epoch = self._epoch
        batch_is_pending_step = self.each_batch_is_step and epoch.has_pending_batch
        if epoch.has_pending_step or batch_is_pending_step:
            return self._position.step + 1
        return self._position.step

    # -- when the worker has stopped the round -----------------------------------------------------

    def _skip_rest(self) -> None:
        """Count the steps that a stopped round leaves out as done, and move the schedules too."""
        steps_in_stretch = self._position.step - self._epoch.first_step_of_stretch
        skipped = self._count_steps_left()
        if skipped > 0:
            self._loop.schedules.extrapolate(skipped / steps_in_stretch)
            self._loop.skip_steps(skipped)

    def _count_steps_left(self) -> int:
        """Return the steps that are left of a round by steps, or else of the current epoch."""
        local_round = self._loop.round
        if local_round.steps is not None:
            return local_round.steps - local_round.steps_taken

        # A stream is stopped within an epoch only if its update is no longer wanted.
        all_batches = local_round.batches_per_epoch
        if all_batches is None:
            return 0

        steps_in_epoch = self._position.step - self._position.first_step_of_epoch
        steps_per_epoch = self._loop.steps_per_epoch
        if steps_per_epoch is None:
            # Estimate it from the batches so far. Rounding down never leads past a schedule's end.
            steps_per_epoch = steps_in_epoch * all_batches // self._position.batch
        return steps_per_epoch - steps_in_epoch

    def _cut_epoch(self, data: TrainingData) -> None:
        """End the epoch's batches early, and let the next pass begin with those it has missed."""
        position = self._position
        if data.length is not None:
            position.first_batch = (position.first_batch + position.batch) % data.length
        data.abandon()
        self.end()

    # -- after the last batch ----------------------------------------------------------------------

    def end(self) -> None:
        """Note that the epoch has no more batches."""
        self._loop.stage = LoopStage.AFTER_BATCHES

    def end_epoch(self) -> None:
        """Count what is still pending when the script ends its epoch."""
        if self._loop.stage is LoopStage.IN_BATCHES:
            self._end_after_break()
        elif self._epoch.has_pending_step:
            # The script has stepped after its batches, with the gradients that were left over.
            self._position.step += 1
            self._loop.report.rows.add(0, ends_step=True)
        if self._loop.round.counts_steps:
            self._check_epoch_has_steps()

    def _end_after_break(self) -> None:
        """Count the batch from which the script has broken out, or refuse that ``break``."""
        loop = self._loop
        assert self._epoch.data is not None
        self._epoch.is_counted_early = True
        has_completed_job = loop.is_at_end_of_job()  # before a stopped round skips its steps
        if self._epoch.has_pending_batch:
            self._count_batch(self._epoch.pending_rows)

        # A break after the last batch leaves nothing out.
        if self._position.batch == self._epoch.data.length:
            return
        if has_completed_job:
            # A job by steps then ends within this epoch. A job by epochs counts it as whole.
            if loop.round.counts_steps:
                self.has_broken_out = True
            return
        # The position in the data, or the fraction of the work, would be wrong from here on.
        if loop.round.counts_steps or loop.round.work.may_stop_early:
            raise TaskRefusedError(
                "the script leaves fedcore.batches before the job's end; give it the job's length "
                "with {steps} or {epochs}, and to shorten an epoch, use a sampler"
            )

    def _check_epoch_has_steps(self) -> None:
        """Refuse a script whose round by steps would never end."""
        has_called_batches = self._epoch.data is not None
        if not has_called_batches:
            raise TaskRefusedError(_NEEDS_BATCHES)
        has_stepped = self._position.step > self._epoch.first_step_of_stretch
        self._epochs_without_step = 0 if has_stepped else self._epochs_without_step + 1
        if self._epochs_without_step >= _MAX_IDLE_EPOCHS:
            raise TaskRefusedError(
                f"the script's first optimizer took no step in {_MAX_IDLE_EPOCHS} epochs; look for "
                "an iterator that is used up, or for too little data for one step"
            )
