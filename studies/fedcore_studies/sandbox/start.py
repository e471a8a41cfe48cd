"""Decide what a job's code gets to see, and start it: on this machine, or through a launcher."""

from __future__ import annotations

import shutil
from dataclasses import dataclass, replace
from threading import Event
from typing import TYPE_CHECKING, cast

from fedcore._util.files.guarded_path import GuardedPath
from fedcore.client.errors import WorkerExitError
from fedcore.client.exit_status import ExitReason, ExitStatus, PublicCause
from fedcore.integrations.scripts.opacus import StepLedger
from fedcore_studies.sandbox.dataset_links import find_broken_link
from fedcore_studies.sandbox.launcher.task import LaunchedTask
from fedcore_studies.sandbox.process import ChildSetup, TaskProcess
from fedcore_studies.sandbox.task import IsolatedTask

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from fedcore.tasks.context import Context
    from fedcore.tasks.task import Task
    from fedcore_studies.sandbox.settings import JobLauncher, SandboxSettings


def start_task(
    entrypoint: str,
    settings: SandboxSettings,
    hidden: Sequence[Path],
    context: Context,
    models: Sequence[str] = (),
    *,
    link_targets: Sequence[Path] = (),
    launcher: JobLauncher | None = None,
    stopping: Event | None = None,
) -> Task:
    """Start a child, and let it import the entrypoint and create the task.

    The child can write to ``context.job_dir``, which therefore has to be a copy of the project.
    Of the cached pretrained models, it sees those that ``models`` names. ``link_targets`` are the
    parts of the dataset outside its folder; `WorkerExitError` is raised if it links to others.
    ``stopping`` ends the wait for a ``launcher``.
    """
    assert context.job_dir is not None
    project = context.job_dir.resolve()
    data = context.data_dir and context.data_dir.resolve()
    # The worker keeps its own records beside the child's folder.
    records = context.state_dir.resolve() / ".fedcore"
    ledger = StepLedger(records / "opacus.json")
    state_dir = _provide_state_dir(records.with_name("task"), launcher, context)

    # The dataset's secret belongs to all jobs, so the child has to make its own.
    rules = context.dataset and replace(context.dataset, secret_file=state_dir / ".secret")
    context = replace(context, job_dir=project, state_dir=state_dir, data_dir=data, dataset=rules)
    setup = ChildSetup(
        settings=settings, writable=(state_dir, project), hidden=tuple(hidden), models=tuple(models)
    )
    prepare = _DatasetView(setup, data, link_targets).add_to_setup
    if launcher is None:
        task = IsolatedTask(
            TaskProcess(prepare(), records / "sandbox"), entrypoint, context, ledger
        )
    else:
        task = LaunchedTask(launcher, prepare, stopping or Event(), entrypoint, context, ledger)
    return cast("Task", task)


def _provide_state_dir(local: Path, launcher: JobLauncher | None, context: Context) -> Path:
    """Return the child's own folder. With a launcher, ``local`` becomes a link to a shared one.

    Through that link, a job keeps its state if the site's launcher is changed or removed.
    """
    if launcher is None:
        local.resolve().mkdir(mode=0o700, exist_ok=True)
        return local.resolve()

    launcher.create_shared_dir()
    shared = launcher.mirror(GuardedPath.locate(local, launcher.site_dir.resolve()))
    shared_path = launcher.shared_dir.resolve().joinpath(*shared.names)
    previous = local.resolve()
    if previous != shared_path:
        # A baseline keeps no state from an earlier attempt.
        if previous.exists() or context.is_baseline:
            shared.discard()
        if previous.exists():
            shared.parent.mkdir()
            shutil.copytree(previous, shared_path, symlinks=True)
        for old in previous, local:
            GuardedPath.locate(old, old.parent).discard()
        local.symlink_to(shared_path)
    shared.mkdir()
    return shared_path


@dataclass(frozen=True, slots=True)
class _DatasetView:
    """Shows a dataset to a child. Data is added while a study runs, so each start looks again."""

    setup: ChildSetup
    data: Path | None
    link_targets: Sequence[Path]

    def add_to_setup(self) -> ChildSetup:
        """Return the setup with the dataset, or raise `WorkerExitError` for a broken link."""
        data = self.data
        if data is None:
            return self.setup
        # A table needs its format and its types. If the data is missing, the task will say so.
        names = [data.name, f"{data.name}.format.yaml", f".{data.name}.typed"]
        readable = [path for path in map(data.with_name, names) if path.exists()]
        setup = self.setup.model_copy(update={"readable": tuple(readable)})
        if not setup.settings.enabled:
            return setup

        own_paths = {data, *(path.resolve() for path in self.link_targets)}
        hidden = [path for path in setup.hidden if path.resolve() not in own_paths]
        broken = find_broken_link(data, self.link_targets, setup.settings.read, hidden)
        if broken is not None:
            cause = PublicCause.LINK
            message = f"{cause}: {broken}"
            status = ExitStatus(ExitReason.INVALID, message, cause=cause, specifics=str(broken))
            raise WorkerExitError(status)
        present = [path for path in self.link_targets if path.exists()]
        settings = setup.settings.model_copy(update={"read": (*setup.settings.read, *present)})
        return setup.model_copy(update={"settings": settings, "hidden": tuple(hidden)})
