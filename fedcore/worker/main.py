"""The worker's process: a `WorkerLoop` with signals, a metrics port and a termination message."""

from __future__ import annotations

import os
from functools import partial
from typing import TYPE_CHECKING

from fedcore._util.process.launcher import importing, limit_threads
from fedcore._util.process.log import log_event
from fedcore._util.process.notes import leave_note
from fedcore.client.errors import WorkerExitError
from fedcore.client.exit_status import STOP_OVERDUE, ExitReason, write_termination
from fedcore.client.transport.observer import Observer
from fedcore.worker.readiness import ReadinessFile
from fedcore.worker.signals import SignalHandler
from fedcore.worker.watchdog import run_watched

if TYPE_CHECKING:
    from collections.abc import Callable

    from fedcore.client.exit_status import ExitStatus
    from fedcore.client.options import WorkerOptions
    from fedcore.worker.extensions import WorkerExtensions
    from fedcore.worker.failure_log import FailureLog
    from fedcore.worker.stalls import StallTimer


def run(
    options: WorkerOptions,
    load_extensions: Callable[[WorkerOptions], WorkerExtensions] | None = None,
) -> int:
    """Run one worker to its end and return the exit code.

    Call it once, from the main thread of the process. It forks a watchdog, and returns in both
    processes (see `fedcore.worker.watchdog`). Only the worker's process calls ``load_extensions``,
    after it has limited the threads of numerical libraries.
    """
    return run_watched(options, partial(_work, load_extensions))


def _work(
    load_extensions: Callable[[WorkerOptions], WorkerExtensions] | None,
    options: WorkerOptions,
    timer: StallTimer,
    failure_log: FailureLog | None,
) -> int:
    """Set up the worker's process, run the worker until it ends, and return the exit code."""
    signals = SignalHandler(options.stop_seconds, options.drain_seconds)
    signals.install(options.lifeline_fd)
    # Limit the threads before the imports below, because NumPy reads the limit when it is imported.
    limit_threads(os.environ)
    with importing():
        from fedcore.tasks.stall_clock_reset import on_progress
        from fedcore.worker.worker import WorkerLoop
    on_progress(timer.progress)

    ready = ReadinessFile(options.ready_file)
    try:
        with importing():
            extensions = None if load_extensions is None else load_extensions(options)
        observer = _serve_metrics(options)
        ready.remove()  # an earlier process may have left the file behind
        worker = WorkerLoop(options, signals, ready, observer, extensions=extensions, timer=timer)
    except WorkerExitError as error:
        return _end(options, error.status)

    def give_up() -> None:
        worker.leave()
        ready.remove()
        write_termination(options.termination_file, STOP_OVERDUE)

    # `give_up` runs if the worker has not stopped in time after a signal.
    signals.on_overdue(give_up)
    status = worker.run(failure_log)
    ready.remove()
    return _end(options, status)


def _serve_metrics(options: WorkerOptions) -> Observer:
    """Open the metrics port if the options have one, and return the observer that feeds it."""
    if options.metrics_port is None:
        return Observer()

    from fedcore.worker.metrics import WorkerMetrics

    metrics = WorkerMetrics(options.job)
    try:
        port = metrics.serve(options.metrics_host, options.metrics_port)
    except OSError as error:
        raise WorkerExitError.invalid(
            f"--metrics-port: cannot listen on port {options.metrics_port}: {error.strerror}"
        ) from error
    log_event("metrics", port=port)
    return metrics


def _end(options: WorkerOptions, status: ExitStatus) -> int:
    write_termination(options.termination_file, status, with_detail=options.termination_detail)
    log_event(
        "worker_ended",
        reason=str(status.reason),
        exit_code=status.exit_code,
        message=status.message_with_detail or None,
    )
    if status.reason in {ExitReason.CRASHED, ExitReason.INVALID}:
        leave_note("failed", status.message_with_detail)
    else:
        leave_note("ended")
    return status.exit_code
