"""What a job leaves in its folder at a site: the model, the results, and a report of what was sent."""

from __future__ import annotations

import csv
import io
import json
import os
import shutil
from contextlib import suppress
from datetime import UTC, datetime
from itertools import count
from typing import TYPE_CHECKING, Any

from fedcore._util.files.fingerprint import hash_file
from fedcore._util.files.sync import sync_directory, sync_file, write_atomically
from fedcore.metrics.pooling import ClientMetrics
from fedcore.protocol.intervals import ConfidenceInterval
from fedcore.protocol.messages import UpdateReport
from fedcore.protocol.run_files import MODEL, RESULTS
from fedcore.reporting.intervals import name_method
from fedcore.reporting.run_directory import write_json
from fedcore.shipping.archive import unpack
from fedcore.sites.gate.audit import read_audit
from fedcore.sites.offers import MAX_RESULTS_BYTES

if TYPE_CHECKING:
    from pathlib import Path

    from fedcore.sites.records import JobRecord

REPORT, RECEIPT = "report.json", "receipt.html"
VALIDATION = "validation.csv"
"""A validation site's own result."""
EARLIER = "earlier"
"""Has a numbered folder with the model, the results and the report from before each continuation."""


def read_restarts(folder: Path) -> int | None:
    """Return `Offer.restarts` at the end of the job, or None if it has no report."""
    try:
        return int(json.loads((folder / REPORT).read_bytes()).get("coordinatorRestarts", 0))
    except FileNotFoundError:
        return None
    except ValueError:
        return 0


def reopen_folder(folder: Path) -> None:
    """Set aside what a job that has ended has produced. If this is interrupted, the next call completes it."""
    if not (folder / REPORT).exists():
        return
    target = next(path for path in (folder / EARLIER / str(number) for number in count(1)) if not (path / REPORT).exists())
    target.mkdir(parents=True, exist_ok=True)
    for name in MODEL, RESULTS, VALIDATION, REPORT:
        with suppress(FileNotFoundError):
            (folder / name).rename(target / name)


def store_results(folder: Path, archive: bytes) -> None:
    """Unpack a job's results durably, either all or none. Raise `ProjectError` if they are invalid or cannot be written."""
    partial = folder / f".{RESULTS}"
    shutil.rmtree(partial, ignore_errors=True)
    unpack(archive, None, partial, MAX_RESULTS_BYTES)
    for path in [path for path in partial.rglob("*") if path.is_file()]:
        with path.open("rb") as file:
            os.fchmod(file.fileno(), 0o600)
            sync_file(file.fileno())
    sync_directory(partial)
    (folder / RECEIPT).unlink(missing_ok=True)  # it lists them
    partial.rename(folder / RESULTS)
    sync_directory(folder)


def write_report(folder: Path, job: JobRecord, audit: Path, result: str, restarts: int) -> str:
    """Write what this site did in a job that has ended. Return why its last request failed, or an empty string."""
    offer, model = job.runs[-1], folder / MODEL
    updates: list[dict[str, Any]] = []
    joined: dict[str, Any] = {}
    failure, code_sha256 = "", job.code_sha256
    for line in read_audit(audit):
        match line["event"] if line.get("id") == job.id else None:
            case "sent":
                updates.append(line)
            case "approved":
                code_sha256 = line.get("code_sha256", code_sha256)
            case "joined":
                joined = line
            case "asked" | "failed":
                failure = line.get("problem", "")
    kept = {"file": MODEL, "bytes": model.stat().st_size, "sha256": hash_file(model)} if model.exists() else None
    report = {
        "job": offer.name,
        "hub": job.hub.url,
        "coordinatorKey": offer.coordinator_key,
        "entrypoint": offer.entrypoint,
        "codeSha256": code_sha256,
        "parameters": offer.parameters,
        "dataset": joined.get("dataset"),
        "disclosure": joined.get("disclosure"),
        "ended": datetime.now(UTC).isoformat(timespec="seconds"),
        "result": result,
        "coordinatorRestarts": restarts,
        "rounds": len({line["round"] for line in updates if line.get("round")}),
        "model": kept,
        "updates": [{name: value for name, value in line.items() if name not in {"event", "job", "id"}} for line in updates],
    }
    folder.mkdir(mode=0o700, exist_ok=True)
    if offer.evaluate_only and (sent := [line["report"] for line in updates if line.get("report", {}).get("metrics")]):
        with suppress(ValueError):  # workers write the audit log
            write_atomically(folder / VALIDATION, _format_validation(UpdateReport.model_validate({"base": "", **sent[-1]})), 0o600)
    write_json(folder / REPORT, report)
    return failure


def _format_validation(report: UpdateReport) -> str:
    """Return the metrics of an evaluation and their 95% confidence intervals as CSV."""
    writer = csv.writer(text := io.StringIO(), lineterminator="\n")
    writer.writerow(["metric", "value", "ci_low", "ci_high", "interval", "samples"])
    for name, interval in ClientMetrics.of_evaluation(report).find_intervals(report.metrics).items():
        limits = (interval.low, interval.high) if isinstance(interval, ConfidenceInterval) else ("", "")
        writer.writerow([name, report.metrics[name], *limits, name_method(interval), report.eval_samples])
    return text.getvalue()
