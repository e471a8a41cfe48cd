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

A `Loop` leaves the batches of an epoch to its `BatchLoop`, the model and the client state to its
`Handover`, and samples and metrics to its `TrainingReport`.

The work that the policy ``balanced`` leaves out counts as done, so that all schedules keep in step.
"""

from __future__ import annotations

import math
import pickle
from dataclasses import asdict, replace
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, cast

from fedcore._util.process.log import log_event
from fedcore._util.process.memory import release_freed_memory
from fedcore.integrations.scripts.checks.saved_models import SavedModels
from fedcore.integrations.scripts.export.check import ExportCheck
from fedcore.integrations.scripts.messages import (
    Description,
    ScriptCheckpoint,
    ScriptCommand,
    ScriptEnd,
    ScriptSnapshot,
    ScriptWork,
    WaitingPlace,
)
from fedcore.integrations.scripts.script_side import link
from fedcore.integrations.scripts.script_side.batch_loop import BatchLoop
from fedcore.integrations.scripts.script_side.handover import Handover
from fedcore.integrations.scripts.script_side.loaders import site_batch_size, site_samples
from fedcore.integrations.scripts.script_side.metrics import run_evaluation
from fedcore.integrations.scripts.script_side.passes import start_persistent_workers
from fedcore.integrations.scripts.script_side.rejoining import Rejoining
from fedcore.integrations.scripts.script_side.report import TrainingReport
from fedcore.integrations.scripts.script_side.schedules import Schedules
from fedcore.integrations.scripts.script_side.stages import LoopStage, ScriptPosition
from fedcore.integrations.scripts.script_side.state import wrap_model
from fedcore.protocol.caveats import CaveatKind
from fedcore.tasks.errors import TaskRefusedError, TaskSetupError
from fedcore.tasks.known_faults import refuse_faulty_metrics
from fedcore.tasks.labels import Labels, find_labels
from fedcore.tasks.local_round import LocalRound
from fedcore.tasks.task import Work

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from fedcore.integrations.scripts.opacus import History
    from fedcore.tasks.task import Evaluated, Weights
    from fedcore.tasks.torch.sharing import Share

    _LoopState = tuple[dict[str, Any], tuple[int | None, bool], Weights]

ROUNDING = 1e-6
"""Tolerance for sums of fractions of epochs."""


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
    loop.log_for_script(metrics, samples)


class Loop:
    """Carries out the worker's commands.

    Iterating yields the number of completed epochs whenever the script is to train one, or the rest
    of one. A script that cannot iterate calls `advance` instead.

    It takes the arguments of `fedcore.epochs`.
    """

    steps_per_epoch: int | None = None
    """If it is known, a round can last for a fraction of an epoch."""
    keeps_variables = True
    """Whether the script's own variables are part of the client state."""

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
        if link.process.seeds is not None:
            link.process.seeds.apply()

        # What the script has passed.
        self.job = link.process.job
        self.model = wrap_model(model, share, objects)
        self.model.check_proximal_term(self.job.terms.proximal_mu)
        self.objects = objects
        self.evaluate = evaluate
        self.share = share
        self.agree = agree

        # How far it has come.
        self.stage = LoopStage.NEW
        self.position = ScriptPosition()
        self.epochs_run = 0
        """The epochs that this process has ended, whether or not they have counted."""
        self.is_over = False
        """Whether the model is the final one."""
        self.round = LocalRound(Work(epochs=0, seed=0, round=0), steps=None)
        self._rule_state: Weights = {}
        """What the gradient rules keep between rounds, such as SCAFFOLD's control variates."""
        self._has_rest_of_epoch = False
        """Whether `fedcore.sync` has ended the last epoch, and the code after it has yet to run."""
        self._hash_after_pause = ""
        """A hash of the global model with which the rest of an epoch began."""
        self._error_on_leaving: BaseException | None = None

        # The parts of the loop.
        if samples is None:
            samples = self.count_samples()
        self.report = TrainingReport(samples, self.model.caveats())
        self.schedules = Schedules(objects)
        self.batches = BatchLoop(self)
        self._saved_models = SavedModels(self.model.marker, self.job.argv[1:])
        self._export = ExportCheck(self.model) if self.job.is_export else None
        # Save the loop's counters with the script's state. Pass a stand-in, because the loop itself
        # is iterable and would be taken for data.
        counters = SimpleNamespace(state_dict=self.state_dict, load_state_dict=self.load_state_dict)
        own_objects = [counters, *self.batches.checks]
        self.handover = Handover(
            self.job, self.model, objects, own_objects, keeps_variables=self.keeps_variables
        )
        self._rejoining = Rejoining(self)
        self._link = link.WorkerLink()
        link.process.loop = self

    # -- what the script calls ---------------------------------------------------------------------

    def __iter__(self) -> Iterator[int]:
        while self.advance():
            yield self.position.epoch
        self.close()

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
                self._saved_models.scan()
                self._end_epoch_after_sync()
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
        """Carry out a `fedcore.sync` in the body of `fedcore.epochs`."""
        if self.is_between_steps:
            self.batches.sync()
            return
        if not self.stage.is_training:
            return  # an earlier call has ended this epoch

        self._rejoining.note_pause()
        # The epoch's training is done. If it completes the round, this waits for the next model.
        self._end_epoch(WaitingPlace.IN_SYNC)
        has_new_model = self.stage is LoopStage.REST_OF_EPOCH
        if has_new_model:
            self._hash_after_pause = self.handover.hash_model()  # for `_end_rest_of_epoch`
        else:
            self.stage = LoopStage.AFTER_SYNC

    def leave(self) -> None:
        """Complete the job for a script that breaks out of its last epoch. This raises nothing.

        After any earlier epoch, the worker refuses the script once it has ended.
        """
        if not self.stage.is_training or not self.is_at_end_of_job():
            return
        # If the last update does not count, the script cannot repeat its epoch. With this count,
        # the worker sees that it has done all that was planned, and restarts it.
        self.epochs_run = max(self.epochs_run, self.position.epoch)
        try:
            self.advance()
        except BaseException as error:  # noqa: BLE001 - a generator that is dropped cannot raise
            self._error_on_leaving = error
        self.close()

    def close(self) -> None:
        """Note that the script has left the loop, and stop reporting progress."""
        self.stage = LoopStage.LEFT
        self._link.fall_silent()

    def log_for_script(self, metrics: dict[str, Any], samples: int | None) -> None:
        """Carry out `fedcore.log`."""
        # Ignore what a resumed epoch logs before its batches: that code has already run once.
        if self.stage is LoopStage.BEFORE_BATCHES and self.position.is_within_epoch:
            metrics = {}
        self.log(metrics, None if samples is None else self._complete_samples(samples))

    def set_samples(self, samples: int) -> None:
        """Take the number of samples from a call of `fedcore.sync`."""
        self.report.samples = self._complete_samples(samples)
        self.report.knows_samples = True

    def _complete_samples(self, samples: int) -> int:
        """Return the samples to report. Without its variables, an epoch has counted only some."""
        if self.batches.lacks_variables and self.report.knows_samples:
            assert self.report.samples is not None
            return self.report.samples
        return samples

    def log(self, metrics: dict[str, Any], samples: int | None = None) -> None:
        """Record metrics that are not None, and the number of samples. This counts as progress."""
        self._link.report_alive()
        # The round's metrics have been sent with its update.
        if self.stage in (LoopStage.AFTER_SYNC, LoopStage.REST_OF_EPOCH):
            raise TaskRefusedError(
                "call fedcore.log before fedcore.sync; to report metrics of the global model, "
                "pass evaluate"
            )
        self.report.log(metrics, samples, epoch=self.epochs_run)

    @property
    def is_global(self) -> bool:
        """Whether the script has not trained since the global model was loaded."""
        if self.stage.is_training:
            return self.round.is_at_start
        return self.is_over or self.stage is LoopStage.REST_OF_EPOCH

    @property
    def is_between_steps(self) -> bool:
        """Whether a call of `fedcore.sync` belongs to the batches of a job by steps."""
        return self.stage is LoopStage.IN_BATCHES and self.job.steps is not None

    def is_at_end_of_job(self) -> bool:
        """Return whether the current step or epoch is the last one that the job has planned."""
        if self.job.steps is not None:
            return self.batches.steps_so_far() >= self.job.steps
        if not self.job.epochs:
            return False  # the job's length is unknown
        epochs_with_current = self.position.epoch + 1
        return epochs_with_current >= self.job.epochs - ROUNDING

    # -- from epoch to epoch -----------------------------------------------------------------------

    def _begin_epoch(self) -> None:
        """Bring the schedules and the order of the data to where the next epoch starts."""
        position = self.position
        self.stage = LoopStage.BEFORE_BATCHES
        # A scheduler's step may follow `pause`, so the schedules could not catch up earlier.
        if position.skipped_epochs:
            self.skip_epochs(position.epoch - position.skipped_epochs, position.epoch)
            position.skipped_epochs = 0
        # This notes the epoch's first step, which a trainer moves when it skips epochs.
        self.batches.begin_epoch()
        self.handover.variables.begin_epoch(
            is_resumed=position.is_within_epoch, is_known=self.handover.has_variables
        )
        self._prepare_groups()
        self._prepare_data_order()

    def _prepare_groups(self) -> None:
        """Let the top of a resumed epoch add its parameter groups once more."""
        position = self.position
        groups = [value.param_groups for value in self.objects if hasattr(value, "param_groups")]
        if not position.is_within_epoch:
            position.first_groups = tuple(map(len, groups))
        for own_groups, count in zip(groups, position.first_groups, strict=False):
            del own_groups[count:]

    def _prepare_data_order(self) -> None:
        """Let the epoch draw the order of its data as it would have without any restart."""
        position = self.position
        state = self.handover.state
        is_after_restart = position.epoch > 0 and not self.epochs_run

        # 1. Before a new epoch, save the generators. A new process may have to resume it.
        if not position.is_within_epoch:
            position.data_order = state.save_data_order()
        # 2. Start the loaders' processes, which draws numbers that epoch 0 has drawn before.
        if is_after_restart:
            start_persistent_workers(self.objects)
        # 3. Set the generators back to the start of the epoch.
        if is_after_restart or position.is_within_epoch:
            state.load_data_order(position.data_order)

    def _end_epoch(self, place: WaitingPlace) -> None:
        """Count the epoch. If that ends the round, wait for the next one."""
        self.batches.end_epoch()
        self.epochs_run += 1
        # A script that has broken out keeps its position, in case the job is extended.
        if not self.batches.has_broken_out:
            self._has_rest_of_epoch = place is WaitingPlace.IN_SYNC
            self.round.end_epoch()
        if not self.round.is_over:
            self._saved_models.scan()
            return

        # A round by epochs that the worker has stopped may have epochs left. They count as done.
        if not self.round.counts_steps:
            self.position.skipped_epochs = self.round.epochs_left
            self.position.epoch += self.round.epochs_left
        self.end_round(place)

    def _end_epoch_after_sync(self) -> None:
        """Offer a checkpoint, because only now could a new process go on from here."""
        self._has_rest_of_epoch = False
        self._rejoining.note_rest_of_epoch()
        if not self.round.counts_steps:  # otherwise the next step offers one
            self._link.offer_checkpoint(self)

    def _end_rest_of_epoch(self) -> bytes:
        """Return the client state after the code that follows `pause`."""
        # The next round starts from the global model, so such a change would be lost.
        if self.handover.hash_model() != self._hash_after_pause:
            raise TaskRefusedError(
                "the loop changes the model after fedcore.sync; inside fedcore.epochs, call it "
                "when the epoch's training is done"
            )
        self._rejoining.note_rest_of_epoch()
        return self._save_state()

    # -- work that is left out ---------------------------------------------------------------------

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

    def can_stop_early(self) -> bool:
        """Return whether the script can leave out the rest of the round and stay in step."""
        if not self.round.knows_fraction:
            return False
        return self.round.counts_steps or self.follows_epochs

    def may_report(self) -> bool:
        """Return whether all of the script's processes get here, so that they can wait together."""
        if self.round.counts_steps or not self.position.is_within_epoch:
            return True
        return not self.model.has_uneven_inputs()

    def can_abandon(self) -> bool:
        """Return whether the round could be dropped here without a trace in the next one."""
        # A script that counts steps is started again.
        if self.round.counts_steps or not self.position.is_within_epoch:
            return True
        # Otherwise it may be amid accumulated gradients that only it knows of.
        return self.sees_state_between_batches()

    def must_report(self) -> bool:
        """Return whether a round that may stop early has no other chance for a whole epoch."""
        if not self.round.work.may_stop_early or self.round.stops_within_epochs:
            return False
        return not self.position.is_within_epoch

    # -- from round to round -----------------------------------------------------------------------

    def begin_round(self, order: ScriptWork) -> None:
        """Prepare the training from the global model that has been loaded."""
        self._check_script_has_steps_left()
        self.handover.begin_training()

        # Set up the round, with the rules that correct its gradients, such as FedProx's.
        extra = self.handover.read_arrays() if order.has_extra else {}
        work = self._link.rebuild_work(order, extra, self)
        rules = self.model.gradient_rules(work, self.job.terms.proximal_mu, self._rule_state)
        self.round = LocalRound(work, self._count_steps(work), rules, self.position)
        # Have the model apply these rules, if there are any, to each of the script's steps.
        self.model.follow(self.round if rules else None)

        self.report.begin_round()
        if order.checkpoint is not None:
            self._load_checkpoint(order.checkpoint)

    def _check_script_has_steps_left(self) -> None:
        """Before another round, raise `TaskSetupError` if the script thinks that it is done."""
        job = self.job
        has_taken_all_steps = job.steps is not None and self.position.step >= job.steps
        has_reached_told_length = job.is_told_length and has_taken_all_steps
        if has_reached_told_length or self.batches.has_broken_out:
            # Not a `TaskRefusedError`, because a restart gives the script the new length.
            raise TaskSetupError("the job was extended past the steps that the script was given")

    def _count_steps(self, work: Work) -> int | None:
        """Return the length of a round in steps, or None if it consists of whole epochs."""
        if work.steps is not None:
            return work.steps
        has_whole_epochs = abs(work.epochs - round(work.epochs)) < ROUNDING
        if has_whole_epochs:
            return None
        if self.steps_per_epoch is None:
            raise TaskRefusedError(
                f"spec.workload.epochs is {work.epochs:g}, but this script trains whole epochs; "
                "set workload.steps and use fedcore.batches, or define a shorter epoch through a "
                "sampler, such as RandomSampler(data, num_samples=1000)"
            )
        # A fraction of an epoch becomes a number of steps, measured from the start of the job.
        # Rounding each round on its own would add up to more steps than the schedule has.
        epochs_at_end = (self.position.rounds + 1) * work.epochs
        steps_at_end = round(epochs_at_end * self.steps_per_epoch)
        return max(steps_at_end - self.position.step, 1)

    def end_round(self, place: WaitingPlace) -> None:
        """Count the round, tell the worker where the script waits, and carry out its commands."""
        self.position.rounds += 1
        self._serve(place)

    # -- checkpoints within a round ----------------------------------------------------------------

    def can_save(self) -> bool:
        """Return whether a new process could go on from here."""
        # The worker's ledger learns of Opacus's steps only at the end of a round.
        if self.handover.opacus.is_used or self.round.is_over:
            return False
        if self.position.is_within_epoch:
            return self.sees_state_between_batches() and self.batches.can_resume()
        return not self._has_rest_of_epoch

    def sees_state_between_batches(self) -> bool:
        """Return whether the objects that the script has passed hold all of its training."""
        return not self.model.has_unsaved_optimizer()

    def save_checkpoint(self) -> ScriptCheckpoint | None:
        """Write a checkpoint, and return it; None if the disk does not take it."""
        round_state = pickle.dumps(
            (asdict(self.position), self.report.save(), self.round.save_rules())
        )
        try:
            return ScriptCheckpoint(self._save_state(), round_state, self.handover.store_model())
        except OSError as error:
            log_event("checkpoint_not_written", at="warning", why=error.strerror)
            return None
        finally:
            self.handover.state.latest_arrays.forget()

    def _load_checkpoint(self, checkpoint: ScriptCheckpoint) -> None:
        """Go on with a round that an earlier process has begun."""
        position, report, rules = pickle.loads(checkpoint.round_state)  # noqa: S301 - the script's own state
        self.report.restore(report)
        self.round.restore_rules(rules)
        first_epoch = self.position.epoch
        del position["skipped_epochs"]  # the schedules of the round's start have yet to catch up
        vars(self.position).update(position)
        self.handover.keep_checkpoint(checkpoint.state, checkpoint.model_file)

        # The code at the top of the epoch runs again, and may compute something from the model.
        # In the round's first epoch, it gets the same model as before: the checkpoint is loaded
        # only when the batches begin.
        if self.position.epoch == first_epoch:
            return
        self.handover.load_again()
        if not self.position.is_within_epoch:
            self.handover.forget_loaded()

    # -- the worker's commands ---------------------------------------------------------------------

    def _serve(self, reply: object) -> None:  # noqa: C901 - a table of commands
        """Answer the last command, and carry out further ones until one needs the script's code."""
        self.model.reshard()
        self._saved_models.scan()
        self.stage = LoopStage.WAITING
        while self.stage is LoopStage.WAITING:
            command, argument = self._link.answer(reply)
            reply = None
            match command:
                case ScriptCommand.LOAD:
                    self._load(*argument)
                case ScriptCommand.COLLECT:
                    reply = self.collect()
                case ScriptCommand.SAVE:
                    self.handover.state.finish_save()
                case ScriptCommand.REJOIN:
                    reply = self._rejoin(argument)
                case ScriptCommand.EVALUATE:
                    reply = self._evaluate()
                case ScriptCommand.TRAIN:
                    self.begin_round(argument)
                    self.stage = LoopStage.BEFORE_BATCHES
                case ScriptCommand.RESUME:
                    self.is_over = argument
                    self.stage = LoopStage.REST_OF_EPOCH
                case ScriptCommand.FINISH:
                    self.handover.variables.restore_within_epoch()
                    self.is_over = True
                    self.stage = LoopStage.FINISHED
        if self.is_over:
            self.model.release()

    def _evaluate(self) -> Evaluated:
        """Carry out EVALUATE, on the global model that has been loaded."""
        assert self.evaluate is not None
        evaluated = run_evaluation(self.evaluate, self.model)
        self._saved_models.scan()  # a validation may save the model
        refuse_faulty_metrics()
        return evaluated

    def _describe(self) -> Description:
        """Return what the worker has to know about the script before the first round."""
        refuse_faulty_metrics()
        # The script may yet log its samples. Otherwise, there is no need to train a round first.
        if self.job.steps is not None and not self.handover.code.passes_samples:
            self._check_samples()
        opacus = self.handover.opacus
        # A round that ends early gets a higher weight, which would amplify the noise of Opacus.
        can_stop_early = self.schedules.can_skip and not opacus.is_used
        labels = self.labels()
        return Description(
            snapshot=self._snapshot(extra={}, defers_file=False),
            roles=self.model.roles,
            fingerprint=self.model.fingerprint + labels.hashes,
            agreed={} if opacus.is_used else labels.values,
            evaluates=self.evaluate is not None,
            partial_work=can_stop_early,
            batch_size=self.rows_per_step(),
            personal=list(self.model.personal),
        )

    def _check_samples(self) -> None:
        """Raise `TaskRefusedError` if the weight of this worker's updates is unknown."""
        if self.job.needs_samples and not self.report.knows_samples:
            raise TaskRefusedError(
                "the training data has no length, so its weight in the mean is unknown; pass "
                "samples=N to fedcore.epochs or fedcore.federate, or set aggregation.weighting to "
                "equal"
            )

    def count_samples(self) -> int | None:
        """Return the number of samples if the script has not given it, or None if it is unknown."""
        return site_samples(self.objects, self.job.processes)

    def labels(self) -> Labels:
        """Return what must be equal at all sites."""
        labeled = [] if self.model.has_personal_head else [self.model.value, *self.objects]
        return find_labels(labeled, self.agree)

    def rows_per_step(self) -> int:
        """Return how many rows a step is known to have before training, over all processes."""
        return site_batch_size(self.objects, self.job.processes)

    def _load(self, state: bytes, noisy_steps: History) -> None:
        """Carry out LOAD: restore a client state, and load the global model."""
        if self._export is not None:
            self._load_for_export(self._export)
            return
        has_restored_variables = self.handover.load(state, noisy_steps)
        if has_restored_variables:
            self.batches.after_restore()
        self._saved_models.after_load()
        # To resume an epoch, the `BatchLoop` has to load all of this once more.
        if self.position.is_within_epoch:
            self.handover.keep_loaded(state, noisy_steps)

    def _load_for_export(self, export: ExportCheck) -> None:
        """Load the model to export, and move the position to the end of the job."""
        export.check()  # a script that only calls `sync` may have trained since an earlier load
        self.model.load(self.handover.read_arrays())
        # Read the arrays again, since the model may share the memory of the first ones.
        export.after_load(self.handover.read_arrays())
        # A script that sets its counter from `sync` then has nothing left to do.
        self.position.epoch = math.floor((self.job.epochs or 0) + ROUNDING)

    def collect(self) -> ScriptSnapshot:
        """Check the round's training, and hand over its result."""
        # 1. End the round, and complete its report.
        work = self.round.work
        extra = self.round.finish()
        names_to_change = self.model.before_send()  # the tensors that training should have changed
        refuse_faulty_metrics()
        if self.report.samples is None and work.steps is not None:
            self._check_samples()
            self.report.weigh_stream(work.steps, self.job.processes)

        is_paused = self._has_rest_of_epoch and not self.position.is_within_epoch

        # 2. Write the model. The client state is written later, perhaps during the upload.
        snapshot = replace(
            self._snapshot(extra, defers_file=True),
            should_change=names_to_change,
            has_stepped=self.model.has_stepped(),
            whole_epochs=not self.round.stops_within_epochs,
            rows=None if work.steps is None else self.report.rows.different,
            position=self._rejoining.describe(is_paused=is_paused) if self.can_rejoin() else None,
        )

        # 3. Free memory for the worker, which now reads the weights.
        self.model.follow(None)  # stop applying the gradient rules
        self.round = LocalRound(work, steps=None)  # drop the rules, which hold a copy of the model
        self.model.drop_gradients()  # the next round restores those that it needs
        release_freed_memory()
        return snapshot

    def _snapshot(self, extra: Weights, *, defers_file: bool) -> ScriptSnapshot:
        """Write the weights and ``extra`` to the worker's file, and return everything else."""
        digest = self.handover.write_model(extra)
        samples = self.report.samples
        return ScriptSnapshot(
            state=self._save_state(defers_file=defers_file),
            digest=digest,
            # The script may have passed a tensor, which the worker could not unpickle.
            samples=None if samples is None else int(samples),
            metrics=self.report.metrics.means(),
            must_change=self.model.must_change(self.position.rounds),
            privacy_spent=self.handover.opacus.spent(),
            caveats=self.report.caveats,
        )

    def describe_end(self) -> ScriptEnd:
        """Return how far the ended script has come, with caveats about its own models.

        After an export, return only the exported model. If `leave` has caught an error, raise it.
        """
        if self._error_on_leaving is not None:
            raise self._error_on_leaving
        if self._export is not None:
            return ScriptEnd(exported=self._export.finish())
        caveats = self._saved_models.caveats()
        if self.job.replicas > 1 and self.model.has_local_average():
            caveats.add(CaveatKind.LOCAL_AVERAGE)
        # The worker needs these counts to explain an early end. The script's own count is higher if
        # it has repeated epochs, and the job's is higher after a restart or skipped epochs.
        epochs = max(self.epochs_run, self.position.epoch)
        return ScriptEnd(epochs=epochs, steps=self.batches.steps_so_far(), caveats=caveats)

    # -- after a lost disk -------------------------------------------------------------------------

    def can_rejoin(self) -> bool:
        """Return False if the loop itself has a state that no position can replace."""
        return not self._rule_state

    def catch_up(self) -> None:
        """Bring a trainer's own counters from their start to the loop's position."""

    def _rejoin(self, position: list[int]) -> bytes:
        """Carry out REJOIN. The state has no variables, since they start over."""
        self.handover.begin_training()
        self._rejoining.move_to(position)
        self.catch_up()
        return self.handover.state.save(is_within_pass=self.position.is_within_epoch)

    # -- the loop's own part of the client state ---------------------------------------------------

    def _save_state(self, *, defers_file: bool = False) -> bytes:
        is_within_epoch = self.position.is_within_epoch
        return self.handover.save_state(is_within_epoch=is_within_epoch, defers_file=defers_file)

    def state_dict(self) -> _LoopState:
        """Return the position, the samples, and the rules' arrays."""
        samples = self.report.samples, self.report.knows_samples
        return asdict(self.position), samples, self._rule_state

    def load_state_dict(self, state: _LoopState) -> None:
        """Restore a result of `state_dict` into the same objects."""
        position, samples, rule_state = state
        vars(self.position).update(position)
        self._rule_state.clear()
        self._rule_state.update(rule_state)
        if self.report.samples is None:
            self.report.samples, self.report.knows_samples = samples
