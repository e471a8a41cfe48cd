"""Copy all files of a job in the middle of a round, as a power cut leaves them, and resume it."""

import io
import shutil
from collections.abc import Callable
from contextlib import ExitStack, redirect_stderr
from dataclasses import dataclass, field, replace
from pathlib import Path
from unittest.mock import patch

import numpy as np
from safetensors.numpy import save

from fedcore.coordinator.errors import StartupError, UnwritableError
from fedcore.protocol.format_number import StoredFormatError
from fedcore.runs.continuation import RunMismatchError
from fedcore.worker.stalls import StallTimer
from fedcore.worker.worker import WorkerLoop
from tests.reference import harness, task
from tests.reference.jobs import Scenario


class CheckpointingTask(task.AwkwardTask):
    """Saves a number in the middle of each training, and adds it to its update."""

    def train(self, weights, work):
        state = work.checkpoints.restore() or {"bonus": np.full(8, work.seed % 97 / 97)}
        task.process.get().spend(self.index, work.round, 0.5)
        work.report(0.5)
        work.checkpoints.offer(lambda: state)
        trained = super().train(weights, work)
        trained.weights["layer2"] += state["bonus"].sum()
        return trained


@dataclass(frozen=True)
class CutJob:
    """A job, and the moment of its power cut."""

    scenario: Scenario
    is_due: Callable
    """Takes the engine and the job's folder."""
    script: str = ""

    def with_seed(self, seed):
        """Return the same job with other weights and states."""
        return replace(
            self, scenario=replace(self.scenario, spec=self.scenario.spec | {"seed": seed})
        )


@dataclass
class Played:
    """What has become of a job."""

    models: dict | None = None
    """The files of the final and the best model, if it has succeeded."""
    summary: dict | None = None
    stops: list[str] = field(default_factory=list)
    """What its processes have said when they ended, and why the run went back."""
    files: set[str] = field(default_factory=set)
    """All files that it has had at any time, relative to its folder."""


def list_files(folder):
    """Return the files of the coordinator and the workers."""
    paths = [*folder.glob("run/**/*"), *folder.glob("state-*/**/*")]
    return {path.relative_to(folder).as_posix() for path in paths if path.is_file()}


def play(job, folder: Path, copy_to: Path | None = None):
    """Run or resume a job. With ``copy_to``, also copy its folder at the moment of the cut."""
    played = Played()

    def watch(api):
        played.files |= list_files(folder)
        if not copy_to.exists() and job.is_due(api._runtime.engine, folder):
            shutil.copytree(folder, copy_to)

    async def request(cluster, *arguments, deliver=harness.Cluster.request, **options):
        if copy_to is not None and cluster.coordinator.api is not None:
            watch(cluster.coordinator.api)
        return await deliver(cluster, *arguments, **options)

    class WatchedWorker(WorkerLoop):
        def __init__(self, options, *arguments, **parts):
            timer = StallTimer(options.state_dir / f".{options.display_name}.stalls")
            super().__init__(options, *arguments, **parts, timer=timer)

        def run(self):
            status = super().run()
            played.stops.append(f"{status.message} {status.detail}")

    with ExitStack() as stack:
        stack.enter_context(redirect_stderr(io.StringIO()))
        stack.enter_context(patch.object(harness.Cluster, "request", request))
        stack.enter_context(patch.object(harness, "WorkerLoop", WatchedWorker))
        stack.enter_context(patch.object(harness, "_LONGEST_JOB_SECONDS", 200))
        try:
            record = _run(job, folder)
        except (RunMismatchError, StartupError, StoredFormatError, UnwritableError) as error:
            played.stops.append(str(error))
            return played

    played.files |= list_files(folder)
    played.stops += [event["problem"] for event in record.events if "problem" in event]
    played.summary = record.summary
    if record.summary is not None and record.summary["phase"] == "Succeeded":
        models = {"final": record.model, "best": record.best}
        played.models = {name: save(model) for name, model in models.items() if model}
    return played


def _run(job, folder):
    if not job.script:
        return harness.run_job(job.scenario, folder)
    from tests.reference.scripts.threads import run_script  # it imports PyTorch

    return run_script(job.script, job.scenario, folder).record
