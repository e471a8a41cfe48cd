"""Writes the files at the end of a run: summary.json, model.safetensors and the termination
message.
"""

from __future__ import annotations

import json
from contextlib import closing
from typing import TYPE_CHECKING, Any

from fedcore._util.files.fingerprint import hash_file
from fedcore._util.process.log import log_event
from fedcore.engine.messages import JobEnd
from fedcore.protocol.reasons import EXIT_CODE, EndReason
from fedcore.protocol.run_files import EVENTS, MODEL, SUMMARY
from fedcore.runs.directory import write_json
from fedcore.runs.event_log import EventLog
from fedcore.runs.event_reader import read_events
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
        for write in (
            self._event_log.sync,
            lambda: publish_newest_version(self._run_dir),
            lambda: publish_best_version(self._run_dir, summary),
            lambda: write_json(self._run_dir / SUMMARY, summary.to_json()),
        ):
            try:
                write()
            except OSError as error:
                log_event("last_files_incomplete", error=str(error))
        trackers, self._trackers = self._trackers, Trackers()  # they hear of the end only once
        trackers.on_run_end(summary.to_json())
        away = [*summary.sites_undelivered, *summary.sites_without_results]
        if self._termination_file is not None:
            message = {
                "schema": 1,
                "final": True,
                "phase": str(end.phase),
                "reason": str(end.reason),
                "message": end.message[:512],
                "rounds": summary.rounds_completed,
                "metrics": summary.metrics or {},
                **_selection(summary),
                **({"undelivered": away[:UNDELIVERED_SITES]} if away else {}),
                **(
                    {"workers_with_state": summary.workers_with_state}
                    if summary.workers_with_state
                    else {}
                ),
                **(
                    {"workers_lost_state": len(summary.workers_lost_state)}
                    if summary.workers_lost_state
                    else {}
                ),
                "artifact": MODEL,
                **self._model_digest(),
            }
            if (
                len(json.dumps(message)) > _TERMINATION_BYTES
            ):  # metric names can be long, and the operator would take truncated JSON for a crash
                main = {
                    name: value
                    for name, value in message["metrics"].items()
                    if name == summary.main_metric
                }
                message |= {"metrics": main, "message": end.message[:256]}
            try:
                self._termination_file.write_text(json.dumps(message), encoding="utf-8")
            except OSError as error:
                log_event("termination_message_failed", error=str(error))

    def _model_digest(self) -> dict[str, str]:
        """Return the checksum of the model, to verify a download; nothing if there is no model."""
        try:
            return {"sha256": hash_file(self._run_dir / MODEL)}
        except OSError:
            return {}


def _selection(summary: RunSummary) -> dict[str, Any]:
    """Return the main metric, and its best value and round, where they are known."""
    main, best = summary.main_metric, summary.best
    if main is None:
        return {}
    return {"main_metric": main} | (
        {} if best is None else {"best_round": best.round, "best_value": best.metrics[main]}
    )


def repeat_end(end: RunFinished, run_dir: Path, termination_file: Path, note: str = "") -> int:
    """Rewrite the final files of a run that has ended, and return its exit code.

    ``note`` replaces the message for the supervisor.

    If a coordinator is killed between the end of the run and its termination message, its
    supervisor starts another one. That one writes the missing files and exits with the same code.
    """
    reason = EndReason(end.reason)
    with closing(EventLog(run_dir)) as event_log:
        log_event("end_repeated", phase=str(end.phase), reason=str(reason), message=note or None)
        ResultWriter(run_dir, event_log, termination_file).write(
            JobEnd(end.phase, reason, note or end.message, EXIT_CODE[reason])
        )
    return EXIT_CODE[reason]
