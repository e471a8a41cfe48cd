"""Let every process of a simulation load the same data.

Tasks often load a dataset once per process, and shuffle it with a global generator. That generator
is seeded for the client that is being created. If each process began with a client of its own, they
would split the data differently, and train on each other's held-out rows.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from fedcore.client.errors import EmptyClientError
from fedcore.client.task_runner import TaskRunner
from fedcore.tasks.context import temporary_state_dir

if TYPE_CHECKING:
    from collections.abc import Callable

    from fedcore.client.options import WorkerOptions
    from fedcore.protocol.messages import Welcome
    from fedcore.tasks.context import Context
    from fedcore.tasks.task import Task


def preload_data(
    create_task: Callable[[Context], Task], welcome: Welcome, options: WorkerOptions
) -> None:
    """Create the task of client 0, and discard it. Raises `WorkerExitError` if that fails.

    Even the process of client 0 discards it. A task that has loaded the data draws other numbers
    afterwards than one that finds it loaded, so the client would change when it is evicted.
    """
    first_client = welcome.model_copy(update={"index": 0})
    with suppress(EmptyClientError):
        _DiscardedRunner(create_task, first_client, options, temporary_state_dir())


class _DiscardedRunner(TaskRunner):
    """Creates a task that never trains. Its log and privacy ledger are left to the real client."""

    def _make_context(self, *arguments: Any, **options: Any) -> Context:
        context = super()._make_context(*arguments, **options)
        return replace(context, log=lambda _line: None)

    def _admit_privacy(self, *_arguments: Any, **_options: Any) -> tuple[int, int]:
        return 1, 0
