"""A script as a task: give it each global model and its client state, and check what it returns."""

from __future__ import annotations

import math
import os
import weakref
from dataclasses import replace
from statistics import fmean
from typing import TYPE_CHECKING

import numpy as np

from fedcore._util.files.project import walk_project
from fedcore._util.process.log import log_event
from fedcore._util.text import count
from fedcore.aggregation.tensors.compiled_names import with_own_names
from fedcore.client.task_profile import ScriptNotes
from fedcore.integrations.scripts.files import ScriptFiles, map_arrays
from fedcore.integrations.scripts.messages import (
    ScriptCheckpoint,
    ScriptCommand,
    ScriptEnd,
    ScriptSnapshot,
    ScriptWork,
    WaitingPlace,
)
from fedcore.integrations.scripts.opacus import StepLedger
from fedcore.integrations.scripts.project_copy import (
    copy_project,
    require_confinement,
    writable_folders,
)
from fedcore.integrations.scripts.script_side.model import check_shapes
from fedcore.integrations.scripts.worker_side.arguments import describe_job, identify_script
from fedcore.integrations.scripts.worker_side.processes import ScriptProcesses, TrainingObservers
from fedcore.integrations.scripts.worker_side.progress import ProgressJudge
from fedcore.integrations.scripts.worker_side.round_checkpoints import RoundCheckpoints
from fedcore.integrations.scripts.worker_side.states import ScriptStates
from fedcore.protocol.caveats import CaveatKind, CaveatList
from fedcore.protocol.strategy import CONTROL_PREFIX
from fedcore.tasks.context import UNTRAINED_PERSONAL_LAYERS
from fedcore.tasks.errors import ResumeError, TaskRefusedError, TaskSetupError
from fedcore.tasks.fitted_buffers import ReplacedBuffers
from fedcore.tasks.project_lookup import find_script
from fedcore.tasks.task import Evaluated, Trained, Weights, Work

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Sequence
    from pathlib import Path

    from fedcore.integrations.scripts.export.check import ExportedModel
    from fedcore.tasks.context import Context

_EDITED = (
    "the script or its settings were edited during the run, and it has to start again; resume the "
    "job, with the edit or without, so that all workers have the same"
)
_ENDING = {WaitingPlace.ENDING, WaitingPlace.ENDED}
_WARNED = "warned/"
"""Prefix of the keys in the client state that keep a round's caveats through a restart."""


def load_script(path: str, search_dir: Path | None) -> Callable[[Context], ScriptTask]:
    """Return the entrypoint of a script.

    Takes and raises what `fedcore.tasks.project_lookup.find_script` does.
    """
    folder = find_script(path, search_dir)
    return lambda context: ScriptTask(folder, path, context)


class ScriptTask:
    """Runs a script as a task. Its weights have the names, shapes and dtypes of the script's model.

    With ``export_to``, the script runs only to save the model, and may write only to these folders.

    Raises
    ------
    TaskSetupError
        Here and in each method: the script has failed, or does not use its loop as it must.
    """

    # The script refuses the job if it cannot heed these.
    counts_steps = True
    adds_proximal_term = True
    fedcore_relays_weights = True

    def __init__(
        self, folder: Path, path: str, context: Context, *, export_to: Sequence[str] = ()
    ) -> None:
        self._folder = folder
        self._context = context
        files = context.state_dir.absolute() / ".fedcore" / "script"
        files.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        files.mkdir(mode=0o700, exist_ok=True)
        self._files = ScriptFiles(files)
        self._states = ScriptStates(context.state, self._files)
        self.ledger = StepLedger(files.with_name("opacus.json"))
        self._job = describe_job(path, context, files)
        if export_to:
            self._job = replace(self._job, writable=list(export_to), is_export=True)
        self.exported: ExportedModel | None = None
        """What `finish` has learned of the model in an export."""
        # Run a baseline in a copy of the project, so that it cannot overwrite the job's files.
        if context.is_baseline:
            require_confinement()
            self._folder = copy_project(folder, context.state_dir, context.data_dir)
            self._job = replace(self._job, writable=writable_folders(folder, context.state_dir))
        self.fedcore_notes = ScriptNotes()
        self.caveats = context.caveats
        self._unchanged: list[str] | None = None
        """The tensors that should train, but that no round has changed. None before the first."""
        self._irreversible_round: int | None = None
        """The latest round, if only a new process could take it back, and another one follows."""
        self._settings: dict[str, str] = {}
        """The checksums of the settings files, as the script has first read them."""
        # Run the script up to its loop, and keep the state and the model with which it gets there.
        self._script: ScriptProcesses | None = self._start_script()
        self._description = self._script.descriptions[0]
        states = [description.snapshot.state for description in self._script.descriptions]
        self._first_states = states
        self._states.save(states, is_paused=False)
        self._initial_files = self._states.file_names()
        # Keep the file open instead of a memory map, which would stay in memory once read.
        self._initial_weights = self._files.weights.open("rb")
        weakref.finalize(self, self._initial_weights.close)
        self.partial_work = self._description.partial_work
        self.batch_size = self._description.batch_size
        self._buffers = ReplacedBuffers(context.state, self.roles())
        self.caveats.extend(self._description.snapshot.caveats)
        # A worker that never trains would evaluate with random personal layers.
        if context.evaluate_only and self._description.personal and not export_to:
            self._script.close()
            raise TaskRefusedError(UNTRAINED_PERSONAL_LAYERS)

    def _start_script(self) -> ScriptProcesses:
        self._files.weights.unlink(missing_ok=True)  # sharded processes write into the same file
        code = identify_script(self._folder, self._job.argv)
        if self._job.code not in {"", code}:
            raise TaskRefusedError(_EDITED)
        self._job = replace(self._job, code=code)
        script = ScriptProcesses(self._folder, self._job, self._context.sums)
        for name, digest in script.descriptions[0].settings.items():
            if self._settings.setdefault(name, digest) != digest:
                script.close()
                raise TaskRefusedError(_EDITED, name)
        return script

    def fedcore_settings(self) -> dict[str, str]:
        """Return the checksums of the settings files that all workers must have alike."""
        if not self._settings or os.environ.get("FEDCORE_LOCAL_WORKER"):
            return self._settings
        # On several machines, a file that is no part of the project is the machine's own.
        project = {path.relative_to(self._folder).as_posix() for path in walk_project(self._folder)}
        return {name: digest for name, digest in self._settings.items() if name in project}

    @property
    def claimed_epsilon(self) -> float:
        """The epsilon of all steps that the script has taken with Opacus, or 0."""
        return self.ledger.spent.epsilon

    @property
    def is_paused(self) -> bool:
        """Whether the script waits in `fedcore.sync`, with the rest of its epoch still to run."""
        return self._script is not None and self._script.place is WaitingPlace.IN_SYNC

    def samples(self) -> int | None:
        """Return the number of training samples, or None if the script logs it later."""
        return self._description.snapshot.samples

    def eval_samples(self) -> int | None:
        """Return None if the script evaluates, and otherwise 0."""
        return None if self._description.evaluates else 0

    def initial_weights(self, seed: int) -> Weights:  # noqa: ARG002 - a script sets its own
        """Return the model as it was before the loop."""
        return map_arrays(self._initial_weights)

    def roles(self) -> dict[str, str]:
        """Return the roles of frozen parameters and of buffers."""
        return self._description.roles

    def fingerprint(self) -> str:
        """Return hashes of the frozen parameters that are not sent, and of the labels."""
        return self._description.fingerprint

    def fedcore_agreed(self) -> dict[str, str]:
        """Return the agreed values that are stored with the model."""
        return self._description.agreed

    def train(self, weights: Weights, work: Work) -> Trained:
        """Run the loop for the epochs or steps of ``work``. `fedcore_save_state` has to follow.

        ``weights`` and the result have the shapes and dtypes of `initial_weights`.
        """
        # 1. Let the script end its previous epoch, and then train.
        self._rejoin(weights)
        self._run_rest_of_epoch(weights, is_over=False)
        checkpoints = RoundCheckpoints(
            work.checkpoints, self._files, self._job.processes, self._delete_files_except
        )
        saved = checkpoints.restore()
        self._stop_if_ahead(work, has_checkpoint=bool(saved))
        script = self._load(weights)
        # If the round has closed while the script was loading, a step would cost another start.
        if script.place is WaitingPlace.AT_START and work.superseded():
            return Trained(weights, 1)
        try:
            self._run_round(script, work, saved, checkpoints)
        except ResumeError as error:
            if not saved:
                raise
            log_event("checkpoint_lost", at="warning", why=error.message)
            self._script = None
            script = self._load(weights)
            self._run_round(script, work, [], checkpoints)
        is_irreversible = _counts_steps(script, work) and not self._is_last_round(work)
        self._irreversible_round = work.round if is_irreversible else None
        is_paused = script.place is WaitingPlace.IN_SYNC
        # The result of a superseded round is not used, so there is no need to fetch it. But a
        # paused script needs its snapshot in any case, to run the rest of its epoch.
        if work.superseded() and not is_paused:
            return Trained(weights, 1)

        # 2. Fetch the result.
        self._files.weights.unlink(missing_ok=True)  # the extra arrays
        snapshots: list[ScriptSnapshot] = script.ask(ScriptCommand.COLLECT)
        script.states = _states(snapshots)
        reply = self._files.read_weights({})
        self._files.weights.unlink()
        first = snapshots[0]
        # Opacus's processes take each step together, so the first one speaks for all.
        if first.privacy_spent is not None:
            self.ledger.record(first.privacy_spent)

        # 3. Check it, and store the client state that belongs to it.
        # With SCAFFOLD, the reply also holds control variates, which are no part of the model.
        trained = {name: reply[name] for name in reply if not name.startswith(CONTROL_PREFIX)}
        _check_training(snapshots, weights, trained)
        if first.samples is None:
            raise TaskSetupError(
                "the number of samples is unknown; pass the DataLoader to fedcore.epochs, or call "
                "fedcore.log(samples=N)"
            )
        if not work.superseded():
            self._observe_round(snapshots, weights, trained)
        self._states.save(script.states, is_paused=is_paused, position=first.position)
        metrics = _mean_metrics(snapshots)
        loss = metrics.pop("loss", None)
        return Trained(reply, first.samples, loss, metrics)

    def fedcore_save_state(self) -> None:
        """Let the script write the files that the client state of its last round refers to."""
        assert self._script is not None
        self._script.ask(ScriptCommand.SAVE)

    def _rejoin(self, weights: Weights) -> None:
        """Bring the script to its position in the job, if the worker has lost the client state."""
        position = self._states.take_rejoin_position()
        if position is not None:
            script = self._load(weights, self._first_states)
            states = script.ask(ScriptCommand.REJOIN, [position] * self._job.processes)
            self._states.save(states, is_paused=False)

    def _delete_files_except(self, names: Collection[str]) -> None:
        """Delete the files that neither these names nor the client state refer to."""
        self._states.delete_old_files([*self._initial_files, *names])

    def _stop_if_ahead(self, work: Work, *, has_checkpoint: bool) -> None:
        """End a script that would have to go back to the middle of an epoch.

        Only a new process can go back: the script's own counters and iterators are out of reach.
        """
        script = self._script
        if script is None or script.place is WaitingPlace.AT_START:
            return
        # The worker rolls back the client state if an update does not count, so the two differ.
        has_not_counted = script.states != self._states.latest()
        if has_checkpoint or (_counts_steps(script, work) and has_not_counted):
            self._stop_script(script)

    def _stop_script(self, script: ScriptProcesses) -> None:
        log_event("script_restarted", why="its last update has not counted")
        script.close()
        self._script = None
        self._irreversible_round = None

    def fedcore_reload(self, round_number: int) -> None:
        """Start the script again now, if it cannot take back a round that has closed without it.

        With the next order, loading would take that round's time, and make it late once more.
        """
        if self._script is not None and round_number == self._irreversible_round:
            self._stop_script(self._script)
            self._script = self._start_script()

    def _is_last_round(self, work: Work) -> bool:
        """Return whether the job plans no further round."""
        round_length = work.epochs if work.steps is None else work.steps
        return math.isclose(work.round * round_length, self._job.length or math.inf)

    def _run_round(
        self,
        script: ScriptProcesses,
        work: Work,
        saved: Sequence[ScriptCheckpoint],
        checkpoints: RoundCheckpoints,
    ) -> None:
        """Let the script train from the model that it has loaded, or from a checkpoint."""
        order = ScriptWork(
            work.epochs,
            work.steps,
            work.seed,
            work.round,
            dict(work.config),
            has_extra=bool(work.extra),
            may_stop_early=work.may_stop_early,
        )
        if work.extra:
            self._files.write_weights(work.extra)
        # Forget the processes' states, which training changes. They are collected again after it.
        script.states = None

        # Give each process the order, with its own checkpoint if the round is being resumed.
        orders = [replace(order, checkpoint=checkpoint) for checkpoint in saved]
        if not saved:
            orders = [order] * self._job.processes

        # Train. This blocks until each process has replied with the place where it now waits.
        observers = TrainingObservers(ProgressJudge(work), checkpoints)
        replies = script.ask(ScriptCommand.TRAIN, orders, observers)

        places = set(replies)
        if WaitingPlace.IN_SYNC in places and len(places) > 1:
            raise TaskRefusedError("call fedcore.sync in all of the script's processes")
        # With shards of different lengths, only some of them may be at the end of an epoch.
        place = WaitingPlace.IN_BATCHES if len(places) > 1 else places.pop()
        script.record_place(place)

    def _observe_round(
        self, snapshots: Sequence[ScriptSnapshot], base: Weights, trained: Weights
    ) -> None:
        """Update the caveats and the notes. Both models have the same names, shapes and dtypes."""
        first = snapshots[0]
        caveats = CaveatList(first.caveats)

        if not first.has_stepped and self._is_idle(base, trained):
            caveats.add(CaveatKind.IDLE_ROUND)

        # Keep track of the buffers that the global model has replaced, and training leaves alone.
        self._buffers.after_round(map_arrays(self._initial_weights), base, trained)

        # Keep track of the tensors that should train, but have never changed.
        if self._unchanged is None:
            self._unchanged = first.should_change
        self._unchanged = _find_unchanged(self._unchanged, base, trained)

        # Also store a flag for each kind of caveat in the client state, which survives a restart.
        for kind in caveats.kinds:
            self._context.state[_WARNED + kind.name] = np.ones((), bool)
        self.caveats.extend(caveats)
        self._recall_caveats()

        rows = None if first.rows is None else sum(snapshot.rows or 0 for snapshot in snapshots)
        self.fedcore_notes = ScriptNotes(whole_epochs=first.whole_epochs, rows=rows)

    def _is_idle(self, base: Weights, trained: Weights) -> bool:
        """Return whether a round has changed no parameter."""
        # Buffers have a role, and parameters have none. A model may consist only of buffers.
        parameters = [name for name in trained if name not in self.roles()]
        names = parameters or list(trained)
        return _find_unchanged(names, base, trained) == names

    def _recall_caveats(self) -> None:
        """Add the caveats that the client state has kept from an earlier process."""
        known = self.caveats.kinds
        for kind in CaveatKind:
            if _WARNED + kind.name in self._context.state and kind not in known:
                self.caveats.add(kind)

    def _warn_of_replaced_buffers(self) -> None:
        """Warn of buffers that the global model has overwritten, and that no round has trained.

        Call this only at the end of the job. Until then, a later round may still train them.
        """
        replaced = self._buffers.names()
        if replaced:
            self.caveats.add(CaveatKind.REPLACED_BUFFERS, *replaced)
            self._context.log(f"the global model replaced these buffers: {', '.join(replaced)}")

    def _warn_of_unchanged_tensors(self) -> None:
        if self._unchanged:
            self.caveats.add(CaveatKind.UNCHANGED)
            self._context.log(
                f"warning: these tensors never changed: {', '.join(self._unchanged)}; train them "
                "in place, or pass the new ones to fedcore.sync"
            )

    def _run_rest_of_epoch(self, weights: Weights, *, is_over: bool) -> None:
        """Run the code that follows the `fedcore.sync` at which the last round has ended."""
        self._end_paused_epoch(weights, is_over=is_over)
        is_ending = self._script is not None and self._script.place in _ENDING
        if self._states.is_mid_epoch() and not is_ending:
            self._return_to_pause(weights)
            self._end_paused_epoch(weights, is_over=is_over)

    def _return_to_pause(self, weights: Weights) -> None:
        """Bring a new process to the `fedcore.sync` in which an earlier one was waiting.

        Only the body of its loop leads there. So it trains its first epoch again, for nothing.
        """
        log_event("epoch_repeated", why="the script has to reach fedcore.sync again")
        if self._script is not None and self._script.place is not WaitingPlace.AT_START:
            self._stop_script(self._script)
        script = self._load(weights, self._first_states)
        for number in range(1, math.ceil(self._job.length or 1) + 1):
            work = Work(epochs=1, seed=0, round=number)
            no_checkpoints = RoundCheckpoints(work.checkpoints, self._files, 1, lambda _names: None)
            self._run_round(script, work, [], no_checkpoints)
            if self.is_paused:
                script.states = self._states.saved()
                return
        raise TaskRefusedError(
            "the script no longer reaches the fedcore.sync in which it was waiting; undo the edit, "
            "or start a new run"
        )

    def _end_paused_epoch(self, weights: Weights, *, is_over: bool) -> None:
        """Let a script that has paused in `fedcore.sync` end its epoch with the global model.

        It has to do so even if its update did not count. The next `_load` then undoes the epoch.
        """
        script = self._script
        if script is None or script.place is not WaitingPlace.IN_SYNC:
            return
        assert script.states is not None
        # The saved states are those of the last update that has counted.
        has_counted = script.states == self._states.saved()
        self._send_model(script, weights, script.states)
        script.record_place(WaitingPlace.ENDING if is_over else WaitingPlace.BETWEEN_EPOCHS)
        script.states = script.ask(ScriptCommand.RESUME, [is_over] * self._job.processes)
        # Store the states from the end of the epoch, so that a restart goes on from there.
        if has_counted and not script.has_ended:
            self._states.amend(script.states)

    def evaluate(self, weights: Weights) -> Evaluated:
        """Return the first process's evaluation.

        ``weights`` have the shapes and dtypes of `initial_weights`.
        """
        script = self._load(with_own_names(weights, map_arrays(self._initial_weights)))
        evaluated: Evaluated = script.ask(ScriptCommand.EVALUATE)[0]
        # An evaluator's script may have set most rows aside for training, which never happens.
        training_samples = self.samples() or 0
        if self._context.evaluate_only and evaluated.samples < training_samples:
            self._context.log(
                f"the script has evaluated {evaluated.samples} samples, and loaded "
                f"{training_samples} for training; to evaluate all, see docs/guides/validation.md"
            )
        return evaluated

    def finish(self, weights: Weights) -> None:
        """Give the script the final model, and let it run to its end.

        ``weights`` have the shapes and dtypes of `initial_weights`.

        An evaluator skips the code after the loop, which could overwrite the files that training
        has saved.
        """
        if self._context.evaluate_only:
            return
        try:
            self._rejoin(weights)
            end = self._run_to_end(weights)
        finally:
            self._script = None  # it starts again if the job is extended
        self.exported = end.exported
        self._delete_files_except(())  # the last round's checkpoint

        # Add the caveats that only the end of the job shows.
        self.caveats.extend(end.caveats)
        self._recall_caveats()
        self._warn_of_replaced_buffers()
        self._warn_of_unchanged_tensors()

    def _run_to_end(self, weights: Weights) -> ScriptEnd:
        """Give the script the final model until it has ended, and return what it says then."""
        self._run_rest_of_epoch(weights, is_over=True)
        while self._script is None or not self._script.has_ended:
            script = self._load(weights)
            script.record_place(WaitingPlace.ENDING)
            script.ask(ScriptCommand.FINISH)
        self._script.wait()
        return self._script.end

    def _load(self, weights: Weights, states: Sequence[bytes] = ()) -> ScriptProcesses:
        """Give the script the global model and these states, or else the latest ones.

        It is started if necessary.
        """
        states = states or self._states.latest()
        if len(states) != self._job.processes:
            raise TaskSetupError(
                f"the script has {count(self._job.processes, 'process', 'processes')}, but had "
                f"{len(states)} in earlier rounds"
            )
        if self._script is None:
            self._script = self._start_script()
        try:
            self._send_model(self._script, weights, states)
        except ResumeError as error:
            # A new process has its first values and iterators, and may do what this one cannot.
            log_event("script_restarted", why=error.message)
            self._script = self._start_script()
            self._send_model(self._script, weights, states)
        return self._script

    def _send_model(
        self, script: ScriptProcesses, weights: Weights, states: Sequence[bytes]
    ) -> None:
        """Let each of the script's processes load the weights, and its own one of the states."""
        # A library's error for a model that does not fit would count as a crash, and be retried.
        check_shapes(map_arrays(self._initial_weights), weights)
        self._files.write_weights(weights)
        noisy_steps = self.ledger.spent.history
        script.ask(ScriptCommand.LOAD, [(state, noisy_steps) for state in states])
        self._files.weights.unlink()


def _counts_steps(script: ScriptProcesses, work: Work) -> bool:
    """Return whether the script's rounds may end within an epoch."""
    return work.steps is not None or script.place is WaitingPlace.IN_BATCHES


def _check_training(snapshots: Sequence[ScriptSnapshot], base: Weights, trained: Weights) -> None:
    """Raise `TaskSetupError` if ``trained`` is not the model that the script has trained."""
    if len({snapshot.digest for snapshot in snapshots}) > 1:
        raise TaskSetupError(
            "the script's processes trained different models; wrap the model in "
            "DistributedDataParallel, or apply fully_shard to all of it"
        )
    if snapshots[0].must_change and _find_unchanged(trained, base, trained) == list(trained):
        raise TaskRefusedError(
            "the loop trains a different model from the one it passed; update the dict in place, "
            "or the module with load_state_dict, or pass the new arrays to fedcore.sync"
        )


def _find_unchanged(names: Iterable[str], base: Weights, trained: Weights) -> list[str]:
    """Return those names whose tensors are equal. Both models have the same shapes and dtypes."""
    return [name for name in names if name in base and np.array_equal(trained[name], base[name])]


def _mean_metrics(snapshots: Sequence[ScriptSnapshot]) -> dict[str, float]:
    """Return the first process's metrics, as means over the processes that have logged them."""
    means = {}
    for name in snapshots[0].metrics:
        values = [snapshot.metrics[name] for snapshot in snapshots if name in snapshot.metrics]
        means[name] = fmean(values)
    return means


def _states(snapshots: Sequence[ScriptSnapshot]) -> list[bytes]:
    return [snapshot.state for snapshot in snapshots]
