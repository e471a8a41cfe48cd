"""Choose the view of a job: a live table if the terminal or notebook can show it, or else lines."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

from fedcore.reporting.views.live_state import LiveState, describe_size
from fedcore.reporting.views.plain_view import PlainView, SilentView
from fedcore.reporting.views.terminal import can_draw, in_notebook
from fedcore.reporting.views.worker_status import WorkerState
from fedcore.version import RELEASE

if TYPE_CHECKING:
    from datetime import datetime

    from fedcore.reporting.views.live_view import LiveView
    from fedcore.reporting.views.notebook_view import NotebookView
    from fedcore.spec import FederatedJob


@dataclass(frozen=True, slots=True)
class ViewOptions:
    """How much of a job's progress is shown, and in which form."""

    quiet: bool = False
    verbose: bool = False
    log_format: Literal["text", "json"] = "text"
    since: datetime | None = None
    """When the job was resumed. Earlier events get no line, but a live table includes them."""


def open_view(
    job: FederatedJob, options: ViewOptions, run_dir: str, *, on_cluster: bool = False
) -> AbstractContextManager[SilentView | PlainView | LiveView | NotebookView]:
    """Return the view of a job. A view of plain lines names ``run_dir`` at the end."""
    if options.quiet:
        return nullcontext(SilentView())
    spec = job.spec
    notebook = in_notebook()
    wants_lines = options.verbose or options.log_format == "json"
    # A live table needs a notebook, or a terminal that can draw it.
    if wants_lines or not (notebook or can_draw()):
        view = PlainView(
            verbose=options.verbose,
            log_format=options.log_format,
            rounds=spec.rounds,
            run_dir=run_dir,
            since=options.since,
        )
        return nullcontext(view)

    # The status of a job on a cluster does not say which workers have an order.
    registered = WorkerState.READY if on_cluster else WorkerState.IDLE
    workers = spec.workers
    state = LiveState.begin(
        spec.rounds, workers.replicas, spec.quorum, registered, workers.evaluators
    )
    parts = [f"fedcore {RELEASE}", job.name, *describe_size(spec)]
    header = " · ".join(parts)
    # The live views are imported late, because rich takes time to import.
    if notebook:
        from fedcore.reporting.views.notebook_view import NotebookView

        return NotebookView(state, header)
    from rich.console import Console

    from fedcore.reporting.views.live_view import LiveView

    return LiveView(Console(stderr=True, highlight=False), state, header)
