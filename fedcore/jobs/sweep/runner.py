"""Run the trials of a sweep one after another, each in an ordinary run directory.

The run directories are the sweep's only state. A run is kept or resumed only if its job and inputs
equal those of its trial.
"""

from __future__ import annotations

import json
import os
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

from fedcore._util.files.lock import lock_file
from fedcore._util.process.ports import METRICS_PORT, RPC_PORT, reserve
from fedcore._util.text import count, first_names
from fedcore.jobs.local.launch import save_launch
from fedcore.jobs.local.runner import Plan, run_job
from fedcore.jobs.sweep.errors import SweepError
from fedcore.jobs.sweep.grid import replace_spec
from fedcore.jobs.sweep.inputs import read_inputs
from fedcore.protocol.reasons import EndReason, Phase
from fedcore.protocol.run_files import EVENTS, JOB
from fedcore.runs.directory import RunDirectoryError, open_run_directory, write_json
from fedcore.runs.event_reader import read_end
from fedcore.spec.loading import InvalidJobError, load_job

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence
    from contextlib import AbstractContextManager
    from pathlib import Path

    from fedcore._util.process.launcher import Launcher
    from fedcore.jobs.local.runner import View
    from fedcore.jobs.sweep.grid import Trial
    from fedcore.runs.summary import RunSummary
    from fedcore.spec import FederatedJob

RUNS = "runs"
INPUTS = "inputs.json"
"""File in a run directory with the result of `read_inputs`."""
_LOCK = "sweep.lock"
_MAX_LISTED = 10


class Sweep:
    """A locked sweep directory whose runs match the trials. Call `close` to release it.

    Parameters
    ----------
    path : Path
        The sweep directory. It is created if necessary.
    trials : sequence of Trial
        Runs of other trials in the directory are ignored.
    job_dir : Path
        Directory of the job file.

    Raises
    ------
    SweepError
        The directory is in use, contains something else, or has a run with a different job or
        different inputs.
    """

    def __init__(self, path: Path, trials: Sequence[Trial], job_dir: Path) -> None:
        self.path = path
        self.trials = trials
        self._job_dir = job_dir
        jobs = {trial.setting: trial.job for trial in trials}
        self._inputs = {setting: self._read_inputs(job) for setting, job in jobs.items()}
        self._lock = _lock(path)
        stale = []
        for trial in trials:
            names = self._differences(trial)
            if names:
                stale.append(f"{self.run_dir(trial)}: differs in {first_names(names, 5)}")
        if stale:
            self.close()
            advice = (
                "undo the change, choose another --sweep-dir, or delete those runs to repeat them"
            )
            raise SweepError(
                f"{path} has {count(len(stale), 'run')} of a different job or task; {advice}",
                *stale[:_MAX_LISTED],
            )

    def close(self) -> None:
        """Release the directory."""
        os.close(self._lock)

    def run_dir(self, trial: Trial) -> Path:
        """Return the run directory of a trial."""
        return self.path / RUNS / trial.name

    def unfinished(self) -> list[Trial]:
        """Return the trials that have to be started or resumed."""
        trials = []
        for trial in self.trials:
            end = read_end(self.run_dir(trial))
            # A strategy that has failed may have been corrected since.
            if end is None or end.reason == EndReason.STRATEGY_FAILED:
                trials.append(trial)
        return trials

    def run(
        self,
        trial: Trial,
        launcher: Launcher,
        show: Callable[[Plan], AbstractContextManager[View]],
    ) -> RunSummary:
        """Start or resume a trial, and return its summary once it has succeeded or failed.

        ``show`` returns the view of the run.

        Raises
        ------
        KeyboardInterrupt
            The user has asked to stop. The run may have ended nevertheless.
        SweepError
            The inputs have changed since the sweep started, or the run directory cannot be used.
        """
        inputs = self._inputs[trial.setting]
        if changed := list(_changed(inputs, self._read_inputs(trial.job))):
            raise SweepError(
                f"{first_names(changed, 5)} changed during the sweep; undo the change, and resume "
                "the sweep"
            )
        job = self._job_to_run(trial)
        stop_requests = []
        with ExitStack() as stack:
            try:
                directory = open_run_directory(job, self.run_dir(trial), self.path)
                stack.callback(directory.close)
                write_json(directory.path / INPUTS, inputs)
            except (RunDirectoryError, OSError) as error:
                raise SweepError(str(error)) from None
            save_launch(directory.path, self._job_dir)
            rpc = reserve(None, RPC_PORT)
            stack.callback(rpc.release)
            metrics = reserve(None, METRICS_PORT)
            stack.callback(metrics.release)
            plan = Plan(job, self._job_dir, directory, rpc.port, metrics.port)
            with show(plan) as view:
                summary = run_job(plan, view, launcher, on_stop=lambda: stop_requests.append(True))
        if stop_requests or summary.phase == Phase.INTERRUPTED:
            raise KeyboardInterrupt
        return summary

    def _read_inputs(self, job: FederatedJob) -> dict[str, str]:
        try:
            return read_inputs(job, self._job_dir)
        except OSError as error:
            raise SweepError(
                f"{error.filename} cannot be read: {error.strerror or error}"
            ) from None
        except ValueError as error:
            raise SweepError(str(error)) from None

    def _differences(self, trial: Trial) -> list[str]:
        """Return the fields and inputs in which an existing run differs from its trial."""
        run_dir = self.run_dir(trial)
        has_started = (run_dir / EVENTS).exists()
        if not has_started and not (run_dir / JOB).exists():
            return []
        try:
            recorded_job = load_job(run_dir / JOB)
        except InvalidJobError:
            return [f"{JOB}, which cannot be read"]
        names = list(_changed(_fields(recorded_job), _fields(trial.job)))
        # A run that has not started has not used its inputs yet.
        if not has_started:
            return names
        try:
            inputs = dict(json.loads((run_dir / INPUTS).read_text("utf-8")))
        except (OSError, TypeError, ValueError):
            return [f"{INPUTS}, which cannot be read"]
        return [*names, *_changed(inputs, self._inputs[trial.setting])]

    def _job_to_run(self, trial: Trial) -> FederatedJob:
        """Return the trial's job.

        A simulation is resumed with its original number of processes, even if the number of cores
        differs.
        """
        job_file = self.run_dir(trial) / JOB
        if trial.job.spec.simulation is None or not job_file.exists():
            return trial.job
        return replace_spec(trial.job, workers=load_job(job_file).spec.workers)


def _lock(path: Path) -> int:
    """Create and lock a sweep directory, and return the descriptor of the lock."""
    try:
        path.mkdir(parents=True, exist_ok=True)
        if any(path.iterdir()) and not (path / _LOCK).exists():
            raise SweepError(
                f"{path} is not empty and is not a sweep directory; choose another --sweep-dir"
            )
        descriptor = lock_file(path / _LOCK)
    except OSError as error:
        raise SweepError(f"{path} cannot be a sweep directory: {error.strerror or error}") from None
    if descriptor is None:
        raise SweepError(f"{path} is locked: another sweep is using it")
    return descriptor


def _fields(job: FederatedJob) -> dict[str, Any]:
    """Return the fields in which a run must equal its trial."""
    spec = job.spec.model_dump(mode="json", by_alias=True, exclude_none=True)
    # The number of processes of a simulation affects at most the rounding of batches.
    if job.spec.simulation is not None:
        del spec["workers"]["replicas"]
    return {"metadata.name": job.metadata.name, "spec": spec}


def _changed(
    before: Mapping[str, Any], after: Mapping[str, Any], prefix: str = ""
) -> Iterator[str]:
    """Yield the paths at which two nested mappings differ."""
    for key in sorted({*before, *after}):
        old = before.get(key)
        new = after.get(key)
        if isinstance(old, dict) and isinstance(new, dict):
            yield from _changed(old, new, f"{prefix}{key}.")
        elif old != new:
            yield f"{prefix}{key}"
