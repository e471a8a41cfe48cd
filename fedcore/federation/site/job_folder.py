"""What a job leaves in its folder at a site: the model, the results, and a report of what
was sent.
"""

from __future__ import annotations

import csv
import io
import json
from contextlib import suppress
from datetime import UTC, datetime
from itertools import count
from typing import TYPE_CHECKING, Any

from fedcore._util.files.fingerprint import hash_file
from fedcore.federation.offers import MAX_RESULTS_BYTES
from fedcore.federation.site.gate.audit import read_audit
from fedcore.metrics.pooling import ClientMetrics
from fedcore.protocol.interval_types import ConfidenceInterval
from fedcore.protocol.messages import UpdateReport
from fedcore.protocol.run_files import MODEL, RESULTS, SITE_REPORT
from fedcore.reporting.interval_formatting import name_method
from fedcore.shipping.archive import read_archive

if TYPE_CHECKING:
    from pathlib import Path

    from fedcore._util.files.guarded_path import GuardedPath
    from fedcore.federation.site.records import JobRecord

RECEIPT = "receipt.html"
VALIDATION = "validation.csv"
"""A validation site's own result."""
EARLIER = "earlier"
"""Has a numbered folder with the model, the results and the report from before each
continuation."""


def read_restarts(folder: GuardedPath) -> int | None:
    """Return `Offer.restarts` at the end of the job, or None if it has no report."""
    if not (folder / SITE_REPORT).exists():
        return None
    try:
        return int(json.loads((folder / SITE_REPORT).read_bytes())["coordinatorRestarts"])
    except (OSError, ValueError, LookupError, TypeError, OverflowError):
        # Workers can write anything there.
        return 0


def reopen_folder(folder: GuardedPath) -> None:
    """Set aside what a job that has ended has produced.

    If this is interrupted, the next call completes it.
    """
    if not (folder / SITE_REPORT).exists():
        return
    target = next(
        path
        for path in (folder / EARLIER / str(number) for number in count(1))
        if not (path / SITE_REPORT).exists()
    )
    target.mkdir()
    for name in MODEL, RESULTS, VALIDATION, SITE_REPORT:
        with suppress(FileNotFoundError):
            (folder / name).rename(target / name)


def store_results(folder: GuardedPath, archive: bytes) -> None:
    """Unpack a job's results durably, either all or none.

    Raise `ProjectError` if they are invalid, or OSError.
    """
    files = read_archive(archive, None, MAX_RESULTS_BYTES)
    partial = folder / f".{RESULTS}"
    partial.discard()
    try:
        partial.mkdir()
        for name, file in files.items():
            path = partial
            for part in name.split("/"):
                path /= part
            path.parent.mkdir()
            path.write(file.content)
        (folder / RECEIPT).unlink(missing_ok=True)  # it lists them
        partial.rename(folder / RESULTS)
    finally:
        partial.discard()


def write_report(
    folder: GuardedPath, job: JobRecord, audit: Path | GuardedPath, result: str, restarts: int
) -> str:
    """Write what this site did in a job that has ended.

    Return why its last request failed, or an empty string.
    """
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
    folder.mkdir()
    model_bytes = folder.list_files().get(MODEL)
    kept = (
        None
        if model_bytes is None
        else {"file": MODEL, "bytes": model_bytes, "sha256": hash_file(model)}
    )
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
        "updates": [
            {name: value for name, value in line.items() if name not in {"event", "job", "id"}}
            for line in updates
        ],
    }
    if offer.evaluate_only and (
        sent := [line["report"] for line in updates if line.get("report", {}).get("metrics")]
    ):
        with suppress(ValueError):  # workers write the audit log
            (folder / VALIDATION).write(
                _format_validation(UpdateReport.model_validate({"base": "", **sent[-1]})).encode()
            )
    (folder / SITE_REPORT).write(f"{json.dumps(report, indent=1, ensure_ascii=False)}\n".encode())
    return failure


def _format_validation(report: UpdateReport) -> str:
    """Return the metrics of an evaluation and their 95% confidence intervals as CSV."""
    writer = csv.writer(text := io.StringIO(), lineterminator="\n")
    writer.writerow(["metric", "value", "ci_low", "ci_high", "interval", "samples"])
    for name, interval in (
        ClientMetrics.of_evaluation(report).find_intervals(report.metrics).items()
    ):
        limits = (
            (interval.low, interval.high) if isinstance(interval, ConfidenceInterval) else ("", "")
        )
        writer.writerow(
            [name, report.metrics[name], *limits, name_method(interval), report.eval_samples]
        )
    return text.getvalue()
