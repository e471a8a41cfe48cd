"""The plain view, for pipes and logs: one line per important event, as text or JSON, with the keys
of events.jsonl.
"""

from __future__ import annotations

import json
import sys
from datetime import datetime
from typing import TYPE_CHECKING, Any, Literal

from fedcore._util.text import printable
from fedcore.protocol.events import (
    Event,
    RoundClosed,
    RunFinished,
    SpecChanged,
    VersionEvaluated,
    WorkerRegistered,
)
from fedcore.reporting.site_names import SiteNames
from fedcore.spec.main_metric import TRAIN_PREFIX, leading_metric, main_first

if TYPE_CHECKING:
    from collections.abc import Mapping

_IMPORTANT = frozenset(
    {
        *(
            "run_started",
            "coordinator_resumed",
            "coordinator_exited",
            "coordinator_gave_up",
            "worker_exited",
            "worker_gave_up",
        ),
        *(
            "worker_lost",
            "quorum_lost",
            "quorum_regained",
            "round_deadline_missed",
            "round_closed",
            "run_finished",
            "run_interrupted",
        ),
        *(
            "round_progressed",
            "finish_failed",
            "spec_changed",
            "job_status",
            "job_event",
            "workers_waiting",
        ),
        *(
            "fault",
            "fault_unfired",
            "precision_lost",
            "sum_blocked",
            "site_reported",
            "clients_unbatched",
        ),
    }
)
_SHOWN = {
    "run_started": ("job", "workers", "required", "rounds", "page"),
    "job_status": ("phase", "reason", "message"),
    "round_closed": (
        "round",
        "outcome",
        "accepted",
        "required",
        "clients",
        "stragglers",
        "duration_s",
        "version",
        "metrics",
        "epsilon",
    ),
    "run_finished": ("phase", "reason", "message", "metrics", "best_version", "run_dir"),
}
"""Fields that a text line shows; ``metrics`` stands for the first few of them by name. Other events
show all."""
_FEW = 6
_HIDDEN = frozenset({"time", "seq", "resume", "event"})


class PlainView:
    """Writes events to stderr.

    Parameters
    ----------
    verbose : bool
        Write all events, not only the important ones.
    log_format : {"text", "json"}
        Format of the lines.
    rounds : int
        Number of rounds, for ``round=2/10``.
    extras : Mapping
        Additional fields by event, such as ``run_dir`` for run_finished.
    """

    refresh_seconds: float | None = None

    def __init__(
        self,
        *,
        verbose: bool,
        log_format: Literal["text", "json"],
        rounds: int,
        extras: Mapping[str, Mapping[str, Any]],
    ) -> None:
        self._verbose = verbose
        self._json = log_format == "json"
        self._rounds = rounds
        self._extras = extras
        self._names = SiteNames()
        self._evaluations: dict[str, Any] = {}

    def event(self, event: Event) -> None:
        """Write an event, if it is important or ``verbose`` is set."""
        event = event if self._json else self._names.apply(event)
        if isinstance(event, SpecChanged):
            self._rounds = event.rounds
        if isinstance(event, VersionEvaluated):
            names = main_first(event.metrics, leading_metric(event.metrics, event.main_metric))
            self._evaluations = {
                "version": event.version,
                "metrics": {name: event.metrics[name] for name in names},
            }
            self._evaluations |= (
                {} if event.best_version is None else {"best_version": event.best_version}
            )
        restart = isinstance(event, WorkerRegistered) and event.kind == "restart"
        if not self._verbose and event.event not in _IMPORTANT and not restart:
            return
        shown = {**event.to_json(), **self._extras.get(event.event, {})}
        if isinstance(event, (RoundClosed, RunFinished)):
            shown |= self._evaluations
            if "accuracy" in shown.get("metrics", ()):  # a key that scripts may read
                shown["accuracy"] = shown["metrics"]["accuracy"]
        print(
            json.dumps(shown, ensure_ascii=False, default=str)
            if self._json
            else line(shown, self._rounds),
            file=sys.stderr,
            flush=True,
        )

    def refresh(self) -> None:
        """Do nothing, because lines are not redrawn."""


class SilentView:
    """Shows nothing."""

    refresh_seconds: float | None = None

    def event(self, event: Event) -> None:
        """Ignore the event."""

    def refresh(self) -> None:
        """Do nothing."""


def line(event: Mapping[str, Any], rounds: int) -> str:
    """Return ``HH:MM:SS event key=value ...`` in local time, without empty and unknown values."""
    fields = _SHOWN.get(event["event"]) or [key for key in event if key not in _HIDDEN]
    parts = [
        datetime.fromisoformat(event["time"]).astimezone().strftime("%H:%M:%S"),
        event["event"],
    ]
    for key in fields:
        value = event.get(key)
        if key == "metrics" and event["event"] in _SHOWN:
            trained = [
                (TRAIN_PREFIX + name, number)
                for name, number in (event.get("train_metrics") or {}).items()
            ]
            parts += [
                f"{_text(printable(name))}={_text(number)}"
                for name, number in [*(value or {}).items()][:_FEW] + trained[:_FEW]
            ]
            continue
        if value in {None, ""} if not isinstance(value, (dict, list)) else not value:
            continue
        parts.append(
            f"{key}={value}/{rounds}"
            if key == "round" and event["event"] == "round_closed"
            else f"{key}={_text(value)}"
        )
    return " ".join(parts)


def _text(value: Any) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, float):
        return f"{value:.6g}"
    if isinstance(value, (dict, list)):
        return json.dumps(value, separators=(",", ":"), default=str)
    text = str(value)
    return json.dumps(text, ensure_ascii=False) if any(c in text for c in " \t\n\"'=") else text
