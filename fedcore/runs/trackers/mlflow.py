"""MLflow tracker.

Runs are in the experiment ``MLFLOW_EXPERIMENT_NAME``, by default one with the job's name.
"""

from __future__ import annotations

import os
import re
import time
from typing import TYPE_CHECKING, Any

from fedcore.protocol.reasons import Phase
from fedcore.runs.trackers.protocol import numbers

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from mlflow.tracking import MlflowClient

    from fedcore.runs.trackers.protocol import RoundRow, RunInfo, Summary

_RUN_ID = "fedcore.run_id"
_MAX_PARAMETERS = 100
"""Limit of MLflow for one call."""
_MAX_PARAMETER_CHARS = 500
_UNSAFE = re.compile(r"[^\w.\- ]")
"""Matches what MLflow refuses in the name of a metric, or interprets as a path."""


class MLflow:
    """Logs rounds.csv as metrics, the job's spec as parameters, and the result as status
    and tags.
    """

    def __init__(self) -> None:
        self._client: MlflowClient | None = None
        self._run_id = ""

    def on_run_start(self, run: RunInfo) -> None:
        """Create the run, or find it if it is resumed."""
        # Do not contact servers that the user has not configured.
        os.environ.setdefault("MLFLOW_DISABLE_TELEMETRY", "true")
        from mlflow.entities import Param
        from mlflow.tracking import MlflowClient

        client = MlflowClient()
        self._client = client
        experiment = _experiment(client, run.job)
        existing = client.search_runs(
            [experiment], filter_string=f"tags.`{_RUN_ID}` = '{run.run_id}'", max_results=1
        )
        if existing:
            self._run_id = existing[0].info.run_id
            client.update_run(self._run_id, status="RUNNING")
            return
        created = client.create_run(
            experiment,
            run_name=run.run_dir.name,
            tags={_RUN_ID: run.run_id, "fedcore.job": run.job},
        )
        self._run_id = created.info.run_id
        parameters = [
            Param(name, str(value)[:_MAX_PARAMETER_CHARS]) for name, value in _flatten(run.spec)
        ]
        client.log_batch(self._run_id, params=parameters[:_MAX_PARAMETERS])

    def log_round(self, row: RoundRow) -> None:
        """Log the metrics of a round."""
        from mlflow.entities import Metric

        assert self._client is not None
        now_ms = int(time.time() * 1000)
        values = numbers(_with_safe_names(row))
        metrics = [Metric(name, value, now_ms, row["round"]) for name, value in values.items()]
        self._client.log_batch(self._run_id, metrics=metrics)

    def on_run_end(self, summary: Summary) -> None:
        """Log the result."""
        assert self._client is not None
        for name in ("phase", "reason", "message"):
            self._client.set_tag(self._run_id, f"fedcore.{name}", summary[name])
        if "best" in summary:
            self._client.set_tag(self._run_id, "fedcore.main_metric", summary["main_metric"])
            self._client.set_tag(self._run_id, "fedcore.best_round", summary["best"]["round"])
        status = "FINISHED" if summary["phase"] == Phase.SUCCEEDED else "FAILED"
        self._client.set_terminated(self._run_id, status)


def _with_safe_names(row: RoundRow) -> dict[str, Any]:
    """Replace characters that MLflow refuses, because one such name would fail the whole batch."""
    safe: dict[str, Any] = {}
    for column, value in row.items():
        name = _UNSAFE.sub("_", column)
        while name in safe:
            name += "_"
        safe[name] = value
    return safe


def _experiment(client: MlflowClient, job: str) -> str:
    requested = os.environ.get("MLFLOW_EXPERIMENT_ID")
    if requested:
        return requested
    name = os.environ.get("MLFLOW_EXPERIMENT_NAME") or job
    experiment = client.get_experiment_by_name(name)
    if experiment is None:
        return str(client.create_experiment(name))
    return str(experiment.experiment_id)


def _flatten(fields: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for name, value in fields.items():
        if isinstance(value, dict):
            yield from _flatten(value, f"{prefix}{name}.")
        else:
            yield f"{prefix}{name}", value
