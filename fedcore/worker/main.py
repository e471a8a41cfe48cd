"""The worker's process: wraps a `WorkerLoop` with signal handling, the metrics port, the
termination message and the exit code.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from fedcore._util.process.launcher import importing, limit_threads
from fedcore._util.process.log import log_event
from fedcore.client.exit_status import ExitReason, ExitStatus, write_termination
from fedcore.client.transport.observer import Observer
from fedcore.worker.readiness import ReadinessFile
from fedcore.worker.signals import SignalHandler
from fedcore.worker.watchdog import run_watched

if TYPE_CHECKING:
    from fedcore.client.options import WorkerOptions
    from fedcore.worker.stalls import StallTimer


def run(options: WorkerOptions) -> int:
    """Run one worker to its end and return the exit code.

    Call it once, from the main thread of the process.

    This function forks a watchdog, and returns in both processes (see `fedcore.worker.watchdog`).
    """
    return run_watched(options, _work)


def _work(options: WorkerOptions, timer: StallTimer) -> int:
    signals = SignalHandler(options.drain_seconds)
    signals.install(options.lifeline_fd)
    limit_threads(os.environ)
    with importing():
        from fedcore.tasks.progress import on_progress
        from fedcore.worker.worker import WorkerLoop
    on_progress(timer.progress)
    observer = Observer()
    if options.metrics_port is not None:
        from fedcore.worker.metrics import WorkerMetrics

        observer = metrics = WorkerMetrics(options.job)
        try:
            log_event("metrics", port=metrics.serve(options.metrics_host, options.metrics_port))
        except OSError as error:
            message = (
                f"--metrics-port: cannot listen on port {options.metrics_port}: {error.strerror}"
            )
            return _end(options, ExitStatus(ExitReason.INVALID, message))
    ready = ReadinessFile(options.ready_file)
    ready.remove()
    worker = WorkerLoop(options, signals, ready, observer, timer=timer)

    def give_up() -> None:
        worker.leave()
        ready.remove()
        write_termination(
            options.termination_file,
            ExitStatus(ExitReason.LEFT, "asked to stop; the task did not return in time"),
        )

    signals.on_overdue(give_up)
    status = worker.run()
    ready.remove()
    return _end(options, status)


def _end(options: WorkerOptions, status: ExitStatus) -> int:
    write_termination(options.termination_file, status)
    message = f"{status.message}: {status.detail}" if status.detail else status.message
    log_event(
        "worker_ended",
        reason=str(status.reason),
        exit_code=status.exit_code,
        message=message or None,
    )
    return status.exit_code
