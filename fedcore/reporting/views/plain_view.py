"""The plain view, for pipes and logs: one line per important event, as text or JSON.

The keys are those of events.jsonl.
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

_IMPORTANT = {
    "run_started",
    "coordinator_resumed",
    "coordinator_exited",
    "coordinator_gave_up",
    "worker_exited",
    "worker_gave_up",
    "worker_lost",
    "quorum_lost",
    "quorum_regained",
    "round_deadline_missed",
    "round_closed",
    "run_finished",
    "run_interrupted",
    "round_progressed",
    "evaluation_failed",
    "finish_failed",
    "worker_warned",
    "error_repeated",
    "spec_changed",
    "job_status",
    "job_event",
    "workers_waiting",
    "fault",
    "fault_unfired",
    "precision_lost",
    "sum_blocked",
    "site_reported",
}
_KEYS_BY_EVENT = {
    "run_started": ("job", "workers", "required", "rounds"),
    "job_status": ("phase", "reason", "message"),
    "round_progressed": ("round", "done", "left_s", "awaited"),
    "round_closed": (
        "round",
        "accepted",
        "clients",
        "stragglers",
        "duration_s",
        "metrics",
        "epsilon",
    ),
    "evaluated": ("round", "metrics"),
    "run_finished": ("phase", "reason", "message", "run_dir"),
}
"""Fields that a text line shows; ``metrics`` stands for the first few of them by name. Other events
show all."""
_FEW = 6
_HIDDEN_KEYS = frozenset({"time", "seq", "resume", "event"})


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
    run_dir : str
        It is added to run_finished.
    since : datetime, optional
        Write nothing until an event has this time or a later one.
    """

    refresh_seconds: float | None = None

    def __init__(
        self,
        *,
        verbose: bool,
        log_format: Literal["text", "json"],
        rounds: int,
        run_dir: str,
        since: datetime | None = None,
    ) -> None:
        self._verbose = verbose
        self._json = log_format == "json"
        self._rounds = rounds
        self._run_dir = run_dir
        self._since = since
        self._names = SiteNames()
        self._evaluation: dict[str, Any] = {}

    def event(self, event: Event) -> None:
        """Write an event, if it is important or ``verbose`` is set."""
        if not self._json:
            event = self._names.apply(event)
        if isinstance(event, SpecChanged):
            self._rounds = event.rounds
        if isinstance(event, VersionEvaluated):
            self._remember_evaluation(event)
        if self._since is not None and event.time < self._since:
            return
        self._since = None  # so that a clock that is set back hides nothing

        is_restart = isinstance(event, WorkerRegistered) and event.kind == "restart"
        has_own_line = isinstance(event, VersionEvaluated) and not self._json
        if not (self._verbose or event.event in _IMPORTANT or is_restart or has_own_line):
            return

        fields = event.to_json()
        if isinstance(event, RunFinished):
            fields["run_dir"] = self._run_dir
        if self._json:
            # For programs, the end of a round or run carries the latest evaluation.
            if isinstance(event, RoundClosed | RunFinished):
                fields |= self._evaluation
            text = json.dumps(fields, ensure_ascii=False, default=str)
        else:
            # A model is evaluated during the next round, so name the round that has produced it.
            if isinstance(event, VersionEvaluated):
                fields |= {"round": event.version, "metrics": self._evaluation["metrics"]}
            text = line(fields, self._rounds)
        print(text, file=sys.stderr, flush=True)

    def _remember_evaluation(self, event: VersionEvaluated) -> None:
        names = main_first(event.metrics, leading_metric(event.metrics, event.main_metric))
        metrics = {name: event.metrics[name] for name in names}
        self._evaluation = {"version": event.version, "metrics": metrics}
        if event.best_version is not None:
            self._evaluation["best_version"] = event.best_version
        if "accuracy" in metrics:  # a key that scripts may read
            self._evaluation["accuracy"] = metrics["accuracy"]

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
    kind = event["event"]
    local_time = datetime.fromisoformat(event["time"]).astimezone()
    parts = [f"{local_time:%H:%M:%S}", kind]
    # Some kinds of events have a fixed selection of keys. The others show nearly all their keys.
    keys = _KEYS_BY_EVENT.get(kind) or [key for key in event if key not in _HIDDEN_KEYS]
    has_fixed_keys = kind in _KEYS_BY_EVENT
    for key in keys:
        value = event.get(key)
        if key == "metrics" and has_fixed_keys:
            # In a fixed selection, "metrics" stands for one field per evaluated or training metric.
            parts += _metric_fields(value or {}, "")
            parts += _metric_fields(event.get("train_metrics") or {}, TRAIN_PREFIX)
        elif value in (None, "", [], {}) or (key, value) == ("stragglers", 0):
            continue
        elif key == "round" and kind in {"round_closed", "evaluated"}:
            parts.append(f"round={value}/{rounds}")
        else:
            parts.append(f"{key}={_text(value)}")
    return " ".join(parts)


def _metric_fields(metrics: Mapping[str, float], prefix: str) -> list[str]:
    names = list(metrics)[:_FEW]
    return [f"{_text(printable(prefix + name))}={_text(metrics[name])}" for name in names]


def _text(value: Any) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, float):
        return f"{value:.6g}"
    if isinstance(value, (dict, list)):
        return json.dumps(value, separators=(",", ":"), default=str)
    text = str(value)
    needs_quotes = any(character in text for character in " \t\n\"'=")
    return json.dumps(text, ensure_ascii=False) if needs_quotes else text
