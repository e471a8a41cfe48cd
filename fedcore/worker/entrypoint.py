"""Import the job's task, or load its script."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.client.errors import WorkerExitError
from fedcore.client.exit_status import ExitReason, ExitStatus
from fedcore.client.state_dir import seed_secret
from fedcore.tasks.entrypoint import load_entrypoint
from fedcore.tasks.errors import EntrypointError
from fedcore.tasks.project_lookup import is_script
from fedcore.tasks.seeds import seeded

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from fedcore.client.options import WorkerOptions
    from fedcore.tasks.context import Context
    from fedcore.tasks.seeds import SeedSecret
    from fedcore.tasks.task import Task


def import_entrypoint(options: WorkerOptions) -> Callable[[Context], Task]:
    """Import a worker's entrypoint into this process."""
    return load_code(options.entrypoint, options.job_dir, seed_secret(options))


def load_code(
    entrypoint: str, job_dir: Path | None, secret: SeedSecret | None
) -> Callable[[Context], Task]:
    """Import the callable that creates the task.

    Random numbers drawn during the import are the same after a restart.
    """
    try:
        if is_script(entrypoint):
            # Import this only here, so that workers without a script start faster.
            from fedcore.integrations.scripts.worker_side.task import load_script

            return load_script(entrypoint, job_dir)
        with seeded("import", secret=secret, is_setup=True):
            return load_entrypoint(entrypoint, job_dir)
    except EntrypointError as error:
        raise WorkerExitError(
            ExitStatus(ExitReason.INVALID, error.message, detail=error.detail)
        ) from error
