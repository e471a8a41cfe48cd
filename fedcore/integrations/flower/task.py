"""The entrypoint of a Flower app's task. It imports Flower only when a task is created."""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING, Any

from fedcore.integrations.flower.errors import FlowerAppError
from fedcore.integrations.flower.project import INITIAL_ARRAYS, FlowerProject
from fedcore.integrations.flower.versions import check_flwr_version
from fedcore.tasks.entrypoint import checked_by
from fedcore.tasks.errors import EntrypointError, TaskSetupError

if TYPE_CHECKING:
    from pathlib import Path

    from fedcore.integrations.flower.node import FlowerNode
    from fedcore.tasks.context import Context


@cache
def _load(job_dir: Path | None) -> tuple[FlowerProject, Any]:
    """Return the project and its ClientApp, which all simulated clients of a process share."""
    try:
        check_flwr_version()
        project = FlowerProject.find(job_dir)
    except FlowerAppError as error:
        raise EntrypointError(str(error)) from None
    from flwr.clientapp import ClientApp

    app = project.load("clientapp")
    if not isinstance(app, ClientApp):
        raise EntrypointError(
            f'"{project.components["clientapp"]}" is a {type(app).__name__}, not a ClientApp'
        )
    return project, app


def _check(context: Context) -> None:
    """Raise an error if the app cannot be loaded, or does not accept the task's parameters."""
    project, _ = _load(context.job_dir)
    project.run_config(context.parameters)


@checked_by(_check)
def client_app(context: Context) -> FlowerNode:
    """Create the task that runs the ClientApp of the Flower app in the job's folder."""
    try:
        project, app = _load(context.job_dir)
    except EntrypointError as error:
        raise TaskSetupError(error.message, error.detail) from error
    from fedcore.integrations.flower.node import FlowerNode, InitializingNode

    node_class = InitializingNode if INITIAL_ARRAYS in context.parameters else FlowerNode
    return node_class(app, project.run_config(context.parameters), context)
