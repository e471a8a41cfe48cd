"""What a job leaves in its folder at a site: the model, the results, and a report of what
was sent.
"""

from __future__ import annotations

import errno
import json
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedcore._util.files.csv_text import format_csv
from fedcore._util.files.fingerprint import hash_file
from fedcore.metrics.pooling import ClientMetrics
from fedcore.protocol.interval_types import ConfidenceInterval
from fedcore.protocol.messages import UpdateReport
from fedcore.protocol.run_files import MODEL, RESULTS, SITE_REPORT
from fedcore.reporting.interval_formatting import name_method
from fedcore.shipping.archive import read_archive
from fedcore.shipping.errors import ProjectError
from fedcore_studies.analyses.cohort.files import ACCOUNT_FILE
from fedcore_studies.federation.offers import MAX_RESULTS_BYTES, is_result_name
from fedcore_studies.federation.site.worker_policy import WORKER_FIELDS

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from fedcore._util.files.guarded_path import GuardedPath
    from fedcore_studies.federation.site.policy_datasets import SiteDataset
    from fedcore_studies.federation.site.records import JobRecord
    from fedcore_studies.federation.site.settings import SiteSettings
    from fedcore_studies.federation.site.worker_policy import WorkerPolicy

POLICY = "policy.json"
DATA = "data"
"""The job's own copy of the frozen table, while its workers need it."""
_ROSTER = "roster.json"
RECEIPT = "receipt.html"
VALIDATION = "validation.csv"
"""A validation site's own result."""
EARLIER = "earlier"
"""Has a numbered folder with the model, the results and the report from before each
continuation."""
MAX_STORED_RESULTS_BYTES = 4 * MAX_RESULTS_BYTES
"""For all continuations of a job together. They need no approval, and a hub can add any number."""
_BLOCK_BYTES = 4096
"""What even an empty file is taken to occupy."""


def write_policy(
    folder: GuardedPath, job: JobRecord, policy: WorkerPolicy, settings: SiteSettings
) -> None:
    """Write the policy for a job's workers or its trial, with the files that it names.

    Raises OSError.
    """
    folder.mkdir()
    if policy.launcher is not None:
        launcher = settings.locate_launcher(policy.launcher).model_copy(update={"job_id": job.id})
        launcher.create_shared_dir()
        approved = policy.approved.model_copy(update={"launcher": launcher})
        policy = policy.model_copy(update={"approved": approved})
    [name] = policy.datasets
    dataset = _provide_files(folder, job, policy, settings)
    policy = policy.model_copy(update={"datasets": {name: dataset}})

    # Tell a sandbox which of the site's files to hide.
    if policy.approved.sandbox is not None:
        try:
            approved = policy.approved.model_copy(update={"hidden": settings.list_private_paths()})
        except ValueError as error:  # the site's policy has just been edited, and is invalid
            raise OSError(errno.EINVAL, str(error)) from None
        policy = policy.model_copy(update={"approved": approved})
    text = policy.model_dump_json(by_alias=True, exclude_none=True, include=WORKER_FIELDS)
    (folder / POLICY).write(text.encode())


def _provide_files(
    folder: GuardedPath, job: JobRecord, policy: WorkerPolicy, settings: SiteSettings
) -> SiteDataset:
    """Return the job's dataset with the paths of its partners' keys, its ledger and its data.

    Those that belong in the job's folder are written there.
    """
    [(name, dataset)] = policy.datasets.items()
    files: dict[str, Any] = {}
    if job.offer.cohort is not None and dataset.roster is None:
        (folder / _ROSTER).write(json.dumps(job.offer.cohort.roster).encode())
        files["roster"] = Path(_ROSTER)
    if dataset.privacy is not None:
        ledger = dataset.privacy.locate_ledger(name, settings.state_dir)
        files["privacy"] = dataset.privacy.model_copy(update={"ledger": ledger})

    frozen = job.data.frozen if job.data else None
    if frozen is not None:
        files["path"] = frozen.path
        # The sources of a copy have the real ids, and the columns that are not offered.
        files["link_targets"] = ()
        # The rule `columns` names the source's columns, but such a copy has a codebook's variables.
        if frozen.codebook is not None:
            files["columns"] = None
        # Code from a hub gets its own copy, because without a sandbox, it may write to its data.
        if job.source == "hub":
            copy = settings.locate_code(folder, policy) / DATA
            _copy_folder(frozen.folder, copy)
            files["path"] = Path(str(copy)) / frozen.path.relative_to(frozen.folder)

    return dataset.model_copy(update=files)


def _copy_folder(source: Path, target: GuardedPath) -> None:
    """Replace ``target`` with a copy of frozen data, without its account of the excluded rows."""
    target.discard()
    target.mkdir()
    for path in source.iterdir():
        if path.name == ACCOUNT_FILE:
            continue
        if path.is_dir():
            _copy_folder(path, target / path.name)
            continue
        with path.open("rb") as file:
            (target / path.name).write(iter(partial(file.read, 2**20), b""))


def reopen_folder(folder: GuardedPath) -> None:
    """Set aside what a job that has ended has produced.

    If this is interrupted, the next call completes it.
    """
    # The report is moved last, so it marks both a job that has ended and a complete earlier folder.
    if not (folder / SITE_REPORT).exists():
        return
    candidates = (folder / EARLIER / str(number) for number in count(1))
    target = next(path for path in candidates if not (path / SITE_REPORT).exists())
    target.mkdir()
    for name in MODEL, RESULTS, VALIDATION, SITE_REPORT:
        with suppress(FileNotFoundError):
            (folder / name).rename(target / name)


def store_results(folder: GuardedPath, archive: bytes) -> None:
    """Unpack a job's results durably, either all or none.

    Raise `ProjectError` if they are invalid or exceed the job's limit, or OSError.
    """
    earlier_sizes = _list_earlier_sizes(folder)

    def check_sizes(sizes: Mapping[str, int]) -> None:
        for name in sizes:
            if not is_result_name(name):
                raise ProjectError(f"{name} is not the name of a result")
        stored_bytes = sum(size + _BLOCK_BYTES for size in [*sizes.values(), *earlier_sizes])
        if stored_bytes > MAX_STORED_RESULTS_BYTES:
            raise ProjectError(
                f"this job's results exceed {MAX_STORED_RESULTS_BYTES // 2**20} MiB; move some out "
                f"of {folder / EARLIER}"
            )

    files = read_archive(archive, None, MAX_RESULTS_BYTES, check_sizes)

    staging = folder / f".{RESULTS}"
    staging.discard()
    try:
        staging.mkdir()
        for name, file in files.items():
            (staging / name).write(file.content)
        (folder / RECEIPT).unlink(missing_ok=True)  # it lists them
        staging.rename(folder / RESULTS)
    finally:
        staging.discard()


def _list_earlier_sizes(folder: GuardedPath) -> list[int]:
    """Return the size in bytes of each result from before a job's continuations."""
    if not (folder / EARLIER).exists():
        return []
    sizes: list[int] = []
    for continuation in (folder / EARLIER).list_folders():
        with suppress(FileNotFoundError):
            sizes += (continuation / RESULTS).list_files().values()
    return sizes


def write_report(folder: GuardedPath, job: JobRecord, audit_lines: Iterable[dict[str, Any]]) -> str:
    """Write what this site did in a job that has ended.

    Return why its last request failed, or an empty string.
    """
    offer = job.runs[-1]
    updates: list[dict[str, Any]] = []
    joined: dict[str, Any] = {}
    failure = ""
    for line in audit_lines:
        if line.get("id") != job.id:
            continue
        match line["event"]:
            case "sent":
                updates.append(line)
            case "joined":
                joined = line
            case "asked" | "failed":  # a new request has no problem, and so clears the failure
                failure = line.get("problem", "")

    folder.mkdir()
    model = None
    model_bytes = folder.list_files().get(MODEL)
    if model_bytes is not None:
        model = {"file": MODEL, "bytes": model_bytes, "sha256": hash_file(folder / MODEL)}
    report = {
        "job": offer.name,
        "hub": job.hub.url,
        "coordinatorKey": offer.coordinator_key,
        "entrypoint": offer.entrypoint,
        "codeSha256": offer.code_sha256,
        "parameters": offer.parameters,
        "dataset": joined.get("dataset"),
        "disclosure": joined.get("disclosure"),
        "ended": datetime.now(UTC).isoformat(timespec="seconds"),
        "result": job.why,
        "rounds": len({line["round"] for line in updates if line.get("round")}),
        "model": model,
        "updates": [
            {name: value for name, value in line.items() if name not in {"event", "job", "id"}}
            for line in updates
        ],
    }
    # A validation site also gets its last evaluation as a table.
    evaluations = [line["report"] for line in updates if line.get("report", {}).get("metrics")]
    if offer.evaluate_only and evaluations:
        with suppress(ValueError):  # workers write the audit log
            last = UpdateReport.model_validate({"base": "", **evaluations[-1]})
            (folder / VALIDATION).write(_format_validation(last).encode())
    (folder / SITE_REPORT).write(f"{json.dumps(report, indent=1, ensure_ascii=False)}\n".encode())
    return failure


def _format_validation(report: UpdateReport) -> str:
    """Return the metrics of an evaluation and their 95% confidence intervals as CSV."""
    rows: list[list[object]] = [["metric", "value", "ci_low", "ci_high", "interval", "samples"]]
    for name, interval in (
        ClientMetrics.of_evaluation(report).find_intervals(report.metrics).items()
    ):
        limits = (
            (interval.low, interval.high) if isinstance(interval, ConfidenceInterval) else ("", "")
        )
        rows.append(
            [name, report.metrics[name], *limits, name_method(interval), report.eval_samples]
        )
    return format_csv(rows)
