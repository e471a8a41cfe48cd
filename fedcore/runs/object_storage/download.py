"""From the bucket to a directory: restore a working copy, or copy a run in order to read it."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

from fedcore._util.files.sync import link_or_copy
from fedcore._util.process.log import log_event
from fedcore.protocol.run_files import (
    BEST_MODEL,
    EVENTS,
    JOB,
    LEDGER,
    MODEL,
    RESULTS,
    RETAINED,
    SUMMARY,
    VERSIONS,
)
from fedcore.runs.csv_files import rebuild_tables
from fedcore.runs.event_reader import read_events
from fedcore.runs.model_files import checkpoint_name, publish_best_version, publish_newest_version
from fedcore.runs.object_storage.bucket import Bucket
from fedcore.runs.object_storage.errors import BucketError
from fedcore.runs.object_storage.manifest import (
    PARTS,
    Manifest,
    leading_parts,
    size_of,
    stored_files,
)
from fedcore.runs.summary import RunSummary, summarize

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from fedcore.runs.object_storage.manifest import ObjectPart

CONCURRENT_REQUESTS = 4
INTERACTIVE_RETRY_SECONDS = 5.0
"""How long a command retries a request while someone waits for it."""


def download_file(bucket: Bucket, parts: Sequence[ObjectPart], path: Path) -> list[str]:
    """Replace a file by the content of these parts, and return the URLs of those that are missing
    or damaged.

    A part of the wrong length becomes a line of null bytes, as on a damaged disk, so that the other
    lines of a log stay readable.
    """
    damaged = []
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    temporary = path.with_name(f".{path.name}.part")
    with (
        temporary.open("wb") as file,
        ThreadPoolExecutor(CONCURRENT_REQUESTS, thread_name_prefix="bucket") as pool,
    ):
        for start in range(0, len(parts), CONCURRENT_REQUESTS):
            batch = parts[start : start + CONCURRENT_REQUESTS]
            for part, found in zip(
                batch, pool.map(bucket.get, [f"{PARTS}/{part.key}" for part in batch]), strict=True
            ):
                content = b"" if found is None else found[0]
                if not part.matches(content):
                    damaged.append(f"{bucket.url}/{PARTS}/{part.key}")
                file.write(
                    content
                    if len(content) == part.size_bytes
                    else bytes(part.size_bytes - 1) + b"\n"
                )
    temporary.replace(path)
    return damaged


def restore(bucket: Bucket, manifest: Manifest, run_dir: Path) -> list[str]:
    """Make a run directory equal to the bucket, and return the URLs of damaged parts of
    checkpoints.

    Equal files are not downloaded.

    Damaged checkpoints, sums and events are restored as they are, so that they are handled like
    those of a local run. Damaged results are left out. A local privacy ledger keeps charges that
    have not reached the bucket: a budget is never refunded.

    Raises
    ------
    BucketError
        The privacy ledger is damaged, or a request has failed.
    OSError
        The directory cannot be written.
    """
    generated = [run_dir / MODEL, run_dir / BEST_MODEL, *(run_dir / VERSIONS).glob("*.step")]
    for path in (
        *generated,
        *(run_dir / name for name in stored_files(run_dir) if name not in manifest.files),
    ):
        path.unlink(missing_ok=True)
    restored: dict[tuple[ObjectPart, ...], Path] = {}
    damaged: dict[str, str] = {}
    for name, parts in sorted(manifest.files.items()):
        path = run_dir / name
        if (
            path.is_file()
            and (name == LEDGER or path.stat().st_size == size_of(parts))
            and leading_parts(path, parts) == parts
        ):
            pass
        elif parts and parts in restored:  # a retained version
            path.parent.mkdir(exist_ok=True)
            link_or_copy(restored[parts], path)
        elif urls := download_file(bucket, parts, path):
            damaged[name] = urls[0]
            log_event("object_damaged", at="warning", file=name, object=urls[0])
        restored[parts] = path
    if LEDGER in damaged:
        raise BucketError(
            f"{damaged[LEDGER]}, a part of the privacy ledger, is missing or damaged; restore it "
            "from a backup"
        )
    for name in damaged:
        if name.partition("/")[0] in {SUMMARY, RESULTS}:
            (run_dir / name).unlink()
    in_checkpoints = [url for name, url in damaged.items() if name.startswith(f"{VERSIONS}/")]
    if (run_dir / SUMMARY).exists() and not in_checkpoints:
        rebuild_tables(run_dir)
        publish_newest_version(run_dir)
        summary = RunSummary.from_json(json.loads((run_dir / SUMMARY).read_bytes()))
        publish_best_version(run_dir, summary)
    return in_checkpoints


def download_run(url: str, folder: Path, *, models: bool) -> Manifest:
    """Copy job, events, summary and a strategy's results into an empty folder, without disturbing a
    coordinator that is running.

    With ``models``, also copy the latest and the best global model, even if the run has not ended.

    Raises
    ------
    BucketError
        There is no run, an object is damaged, or a request has failed.
    OSError
        The folder cannot be written.
    """
    bucket = Bucket(url, INTERACTIVE_RETRY_SECONDS)
    manifest, _ = Manifest.read(bucket)
    while True:
        if EVENTS not in manifest.files:
            raise BucketError(f"{bucket.url} contains no run")
        names = [
            name
            for name in manifest.files
            if name.partition("/")[0] in {JOB, EVENTS, SUMMARY, RESULTS}
        ]
        damaged = _download_all(bucket, manifest, names, folder) or (
            _download_models(bucket, manifest, folder) if models else []
        )
        if not damaged:
            return manifest
        before, (manifest, _) = manifest, Manifest.read(bucket)
        # Otherwise the coordinator may have pruned it in the meantime.
        if manifest.files == before.files:
            raise BucketError(f"{damaged[0]} is missing or damaged")
        for name in names:
            (folder / name).unlink()


def _download_all(
    bucket: Bucket, manifest: Manifest, names: Iterable[str], folder: Path
) -> list[str]:
    return [
        url for name in names for url in download_file(bucket, manifest.files[name], folder / name)
    ]


def _download_models(bucket: Bucket, manifest: Manifest, folder: Path) -> list[str]:
    summary = summarize(read_events(folder / EVENTS), run_dir=folder)
    newest = max(
        (
            name
            for name in manifest.files
            if name.startswith(f"{VERSIONS}/") and name.endswith(".json")
        ),
        default="",
    )
    best = "" if summary.best is None else checkpoint_name(summary.best.round)
    wanted = {newest, newest.replace(".json", ".safetensors")} & manifest.files.keys()
    wanted.update(
        [
            name
            for name in (f"{VERSIONS}/{best}", f"{VERSIONS}/{RETAINED}/{best}")
            if name in manifest.files
        ][:1]
    )
    with TemporaryDirectory(dir=folder) as name:
        checkpoints = Path(name)
        if damaged := _download_all(bucket, manifest, wanted, checkpoints):
            return damaged
        publish_newest_version(checkpoints)
        publish_best_version(checkpoints, summary)
        for model in checkpoints.glob("*.safetensors"):
            model.replace(folder / model.name)
    return []
