"""Write a run's final files: summary.json, model.safetensors and the termination message."""

from __future__ import annotations

import json
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Any

from fedcore._util.files.fingerprint import hash_file
from fedcore._util.process.log import log_event
from fedcore.engine.inputs_and_effects import JobEnd
from fedcore.protocol.reasons import EXIT_CODE, EndReason
from fedcore.protocol.run_files import BEST_MODEL, EVENTS, MODEL, SUMMARY
from fedcore.runs.account import for_status
from fedcore.runs.continuation import find_resumption
from fedcore.runs.directory import write_json
from fedcore.runs.event_log import EventLog
from fedcore.runs.event_reader import read_events
from fedcore.runs.formats.migration import migrate_run
from fedcore.runs.model_files import publish_best_version, publish_newest_version
from fedcore.runs.summary import End, summarize
from fedcore.runs.trackers import Trackers
from fedcore.spec.status import UNDELIVERED_SITES

if TYPE_CHECKING:
    from pathlib import Path

    from fedcore.protocol.events import RunFinished
    from fedcore.runs.summary import RunSummary


_TERMINATION_BYTES = 4096
"""Maximum length of a termination message that the kubelet keeps."""
_MESSAGE_CHARS = 512
_SHORT_MESSAGE_CHARS = 256


class ResultWriter:
    """Writes a run's final files and notifies its trackers."""

    def __init__(
        self,
        run_dir: Path,
        event_log: EventLog,
        termination_file: Path | None,
        trackers: Trackers | None = None,
    ) -> None:
        self._run_dir = run_dir
        self._termination_file = termination_file
        self._event_log = event_log
        self._trackers = trackers or Trackers()

    def write(self, end: JobEnd) -> None:
        """Write the files, or bring them up to date.

        Errors are only logged, because the job has ended already.
        """
        # Pass the end explicitly: a full disk may have kept it out of the log.
        known_end = End(end.phase, end.reason, end.message)
        summary = summarize(
            read_events(self._run_dir / EVENTS), run_dir=self._run_dir, end=known_end
        )
        self._write_files(summary)

        # Replace the trackers by an empty set, so that they are notified only once, even if this
        # method is called again to update the files.
        trackers = self._trackers
        self._trackers = Trackers()
        trackers.on_run_end(summary.to_json())

        if self._termination_file is not None:
            message = _termination_message(end, summary, self._run_dir)
            try:
                self._termination_file.write_text(json.dumps(message), encoding="utf-8")
            except OSError as error:
                log_event("termination_message_failed", error=str(error))

    def _write_files(self, summary: RunSummary) -> None:
        """Write as many of the final files as possible, even if one of them fails."""
        steps = (
            self._event_log.sync,
            lambda: publish_newest_version(self._run_dir),
            lambda: publish_best_version(self._run_dir, summary),
            lambda: write_json(self._run_dir / SUMMARY, summary.to_json()),
        )
        for step in steps:
            try:
                step()
            except OSError as error:
                log_event("last_files_incomplete", error=str(error))


def _termination_message(end: JobEnd, summary: RunSummary, run_dir: Path) -> dict[str, Any]:
    """Return the message that tells the supervisor how the job has ended."""
    metrics = summary.metrics or {}
    resumption = find_resumption(run_dir)
    message: dict[str, Any] = {
        "schema": 1,
        "final": True,
        "phase": str(end.phase),
        "reason": str(end.reason),
        "message": end.message[:_MESSAGE_CHARS],
        "rounds": summary.rounds_completed,
        "metrics": metrics,
        "summary": for_status(summary, resumption).to_api(),
    }
    main_metric = summary.main_metric
    if main_metric is not None:
        message["main_metric"] = main_metric
        if summary.best is not None:
            message["best_round"] = summary.best.round
            message["best_value"] = summary.best.metrics[main_metric]
    if summary.metrics_missing:
        message["metrics_missing"] = True
    undelivered = [*summary.sites_undelivered, *summary.sites_without_results]
    if undelivered:
        message["undelivered"] = undelivered[:UNDELIVERED_SITES]
    if summary.workers_with_state:
        message["workers_with_state"] = summary.workers_with_state
    message["artifact"] = MODEL
    # The checksum lets a download be verified. A run that has failed early has no model.
    with suppress(OSError):
        message["sha256"] = hash_file(run_dir / MODEL)
    with suppress(OSError):
        message["best_sha256"] = hash_file(run_dir / BEST_MODEL)

    # If the message is too long, keep only the main metric and shorten the text. Otherwise the JSON
    # would be truncated, which the operator would take for a crash.
    if len(json.dumps(message)) > _TERMINATION_BYTES:
        message["metrics"] = {name: metrics[name] for name in metrics if name == main_metric}
        message["message"] = end.message[:_SHORT_MESSAGE_CHARS]
    # If that is not enough, give the caveats only the room that is left.
    if len(json.dumps(message)) > _TERMINATION_BYTES:
        message["summary"] = for_status(summary, resumption, caveat_bytes=0).to_api()
        free_bytes = _TERMINATION_BYTES - len(json.dumps(message))
        message["summary"] = for_status(summary, resumption, free_bytes).to_api()
    return message


def report_interruption(termination_file: Path, summary: dict[str, Any]) -> None:
    """Tell the supervisor how far a run has come that a signal has interrupted."""
    message = {"schema": 1, "final": False, "summary": summary}
    with suppress(OSError):
        termination_file.write_text(json.dumps(message), encoding="utf-8")


def repeat_end(end: RunFinished, run_dir: Path, termination_file: Path, note: str = "") -> int:
    """Rewrite the final files of a run that has ended, and return its exit code.

    ``note`` replaces the message for the supervisor.

    If a coordinator is killed between the end of the run and its termination message, its
    supervisor starts another one. That one writes the missing files and exits with the same code.
    """
    reason = EndReason(end.reason)
    migrate_run(run_dir)
    with closing(EventLog(run_dir)) as event_log:
        log_event("end_repeated", phase=str(end.phase), reason=str(reason), message=note or None)
        ResultWriter(run_dir, event_log, termination_file).write(
            JobEnd(end.phase, reason, note or end.message, EXIT_CODE[reason])
        )
    return EXIT_CODE[reason]
