"""Choose the view of a job: a live table if the terminal or notebook can show it, or else lines."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any, Literal

from fedcore.reporting.views.live_state import LiveState, describe_size
from fedcore.reporting.views.plain_view import PlainView
from fedcore.reporting.views.terminal import can_draw, in_notebook
from fedcore.reporting.views.worker_status import WorkerState
from fedcore.version import RELEASE

if TYPE_CHECKING:
    from collections.abc import Mapping

    from fedcore.reporting.views.live_view import LiveView
    from fedcore.reporting.views.notebook_view import NotebookView
    from fedcore.spec import Quorum


def make_view(
    name: str,
    rounds: int,
    replicas: int,
    quorum: Quorum,
    *,
    evaluators: int = 0,
    subtitle: str = "",
    registered: WorkerState = WorkerState.IDLE,
    verbose: bool = False,
    log_format: Literal["text", "json"] = "text",
    extras: Mapping[str, Mapping[str, Any]] | None = None,
) -> AbstractContextManager[PlainView | LiveView | NotebookView]:
    """Return the view of a job.

    Parameters
    ----------
    name, rounds, replicas, quorum, evaluators
        The job's name and the settings of the same names in its spec.
    subtitle : str
        Text for the end of the live table's header, such as where the job runs.
    registered : WorkerState
        The state in which to show a worker that has registered and has no task.
    verbose, log_format, extras
        See `PlainView`, which is used with ``verbose``, for JSON, and when stderr is not a
        terminal.
    """
    notebook = in_notebook()
    wants_lines = verbose or log_format == "json"
    # A live table needs a notebook, or a terminal that can draw it.
    if wants_lines or not (notebook or can_draw()):
        return nullcontext(
            PlainView(verbose=verbose, log_format=log_format, rounds=rounds, extras=extras or {})
        )
    state = LiveState.begin(rounds, replicas, quorum, registered, evaluators=evaluators)
    parts = [f"fedcore {RELEASE}", name, *describe_size(rounds, replicas, quorum, evaluators)]
    if subtitle:
        parts.append(subtitle)
    header = " · ".join(parts)
    # The live views are imported late, because rich takes time to import.
    if notebook:
        from fedcore.reporting.views.notebook_view import NotebookView

        return NotebookView(state, header)
    from rich.console import Console

    from fedcore.reporting.views.live_view import LiveView

    return LiveView(Console(stderr=True, highlight=False), state, header)
