"""From the bucket to a directory: restore a working copy, or copy a run in order to read it."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

from fedcore._util.files.sync import link_or_copy
from fedcore._util.process.log import log_event
from fedcore.protocol.format_number import FORMAT_FILE
from fedcore.protocol.run_files import (
    BEST_MODEL,
    ENDED,
    EVENTS,
    FAILURE_LOGS,
    JOB,
    LEDGER,
    MODEL,
    RESULTS,
    SUMMARY,
    VERSIONS,
)
from fedcore.runs.csv_files import rebuild_tables
from fedcore.runs.event_reader import read_events
from fedcore.runs.formats.migration import read_run_file
from fedcore.runs.model_files import (
    best_checkpoint_paths,
    publish_best_version,
    publish_newest_version,
)
from fedcore.runs.object_storage.bucket import Bucket
from fedcore.runs.object_storage.errors import BucketError
from fedcore.runs.object_storage.manifest import (
    Manifest,
    entry_of,
    leading_parts,
    newest_checkpoint_state,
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
    """Replace a file by the content of these parts. Return the URLs of missing or damaged ones.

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
        # In batches, so that only a few parts are in memory.
        for start in range(0, len(parts), CONCURRENT_REQUESTS):
            batch = parts[start : start + CONCURRENT_REQUESTS]
            contents = pool.map(lambda part: _download_part(bucket, part), batch)
            for part, content in zip(batch, contents, strict=True):
                if not part.matches(content):
                    damaged.append(f"{bucket.url}/{part.path}")
                if len(content) == part.size_bytes:
                    file.write(content)
                else:
                    file.write(bytes(part.size_bytes - 1) + b"\n")
    temporary.replace(path)
    return damaged


def _download_part(bucket: Bucket, part: ObjectPart) -> bytes:
    """Return the content of a part; nothing if it is missing."""
    response = bucket.get(part.path)
    if response is None:
        return b""
    content, _tag = response
    return content


def restore(bucket: Bucket, manifest: Manifest, run_dir: Path) -> list[str]:
    """Make a run directory equal to the bucket. Return the URLs of damaged parts of checkpoints.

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
    # Remove the files that are generated from others, and those that the manifest does not list.
    version_deltas = (run_dir / VERSIONS).glob("*.step")
    generated = [run_dir / MODEL, run_dir / BEST_MODEL, *version_deltas]
    unlisted = [run_dir / name for name in stored_files(run_dir) if name not in manifest.files]
    for path in generated + unlisted:
        path.unlink(missing_ok=True)

    damaged = _restore_files(bucket, manifest, run_dir)
    if LEDGER in damaged:
        raise BucketError(
            f"{damaged[LEDGER]}, a part of the privacy ledger, is missing or damaged; restore it "
            "from a backup"
        )
    for name in damaged:
        # The entry of a file is the first component of its path in the run directory.
        if entry_of(name) in {SUMMARY, RESULTS, FAILURE_LOGS}:
            (run_dir / name).unlink()
    damaged_checkpoint_urls = [url for name, url in damaged.items() if entry_of(name) == VERSIONS]

    # No coordinator will generate the tables and models of a run that has ended.
    if (run_dir / SUMMARY).exists() and not damaged_checkpoint_urls:
        rebuild_tables(run_dir)
        publish_newest_version(run_dir)
        summary = RunSummary.from_json(json.loads(read_run_file(run_dir, SUMMARY)))
        publish_best_version(run_dir, summary)
    return damaged_checkpoint_urls


def _restore_files(bucket: Bucket, manifest: Manifest, run_dir: Path) -> dict[str, str]:
    """Bring each file up to date. Return the URL of the first damaged part of each damaged file."""
    restored: dict[tuple[ObjectPart, ...], Path] = {}
    damaged = {}
    for name, parts in sorted(manifest.files.items()):
        path = run_dir / name
        # A local ledger may have further charges that have not reached the bucket, and keeps them.
        if _is_up_to_date(path, parts, may_be_longer=name == LEDGER):
            restored[parts] = path
            continue
        if parts and parts in restored:
            # A file with the same parts has been restored already, so link to it. This is the case
            # for a retained version and its checkpoint.
            path.parent.mkdir(exist_ok=True)
            link_or_copy(restored[parts], path)
        else:
            urls = download_file(bucket, parts, path)
            if urls:
                damaged[name] = urls[0]
                log_event("object_damaged", at="warning", file=name, object=urls[0])
        restored[parts] = path
    return damaged


def _is_up_to_date(path: Path, parts: tuple[ObjectPart, ...], *, may_be_longer: bool) -> bool:
    if not path.is_file():
        return False
    if not may_be_longer and path.stat().st_size != size_of(parts):
        return False
    return leading_parts(path, parts) == parts


def download_run(url: str, folder: Path, *, models: bool) -> Manifest:
    """Copy job, events, summary and a strategy's results into an empty folder.

    With ``models``, also copy the latest and the best global model, even if the run has not ended,
    and those of its earlier ends. A running coordinator is not disturbed.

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
        entries = {FORMAT_FILE, JOB, EVENTS, SUMMARY, RESULTS, *([ENDED] if models else [])}
        names = [name for name in manifest.files if entry_of(name) in entries]
        damaged = _download_all(bucket, manifest, names, folder)
        if models and not damaged:
            damaged = _download_models(bucket, manifest, folder)
        if not damaged:
            return manifest

        # A running coordinator may have deleted a part after replacing the manifest. If the
        # manifest is unchanged, the damage is real. Otherwise, start over with the new manifest.
        latest, _ = Manifest.read(bucket)
        if latest.files == manifest.files:
            raise BucketError(f"{damaged[0]} is missing or damaged")
        manifest = latest
        for name in names:
            (folder / name).unlink()


def download_failure_logs(url: str, uid: str, folder: Path) -> None:
    """Copy the logs of the failed workers of the job with this UID into a folder.

    Raises
    ------
    BucketError
        An object is damaged, or a request has failed.
    """
    bucket = Bucket(url, INTERACTIVE_RETRY_SECONDS)
    manifest, _ = Manifest.read(bucket)
    if manifest.uid != uid:
        return
    names = [name for name in manifest.files if entry_of(name) == FAILURE_LOGS]
    damaged = _download_all(bucket, manifest, names, folder)
    if damaged:
        raise BucketError(f"{damaged[0]} is missing or damaged")


def _download_all(
    bucket: Bucket, manifest: Manifest, names: Iterable[str], folder: Path
) -> list[str]:
    """Download files into a folder, and return the URLs of missing or damaged parts."""
    damaged = []
    for name in names:
        damaged += download_file(bucket, manifest.files[name], folder / name)
    return damaged


def _download_models(bucket: Bucket, manifest: Manifest, folder: Path) -> list[str]:
    """Add the latest and the best model to a copy of a run. Return the URLs of damaged parts."""
    summary = summarize(read_events(folder / EVENTS), run_dir=folder)
    # Choose the files to download: the newest checkpoint, and the weights of the best round, which
    # are either among the recent versions or among the retained ones.
    json_name = newest_checkpoint_state(manifest)
    weights_name = json_name.replace(".json", ".safetensors")
    names = {json_name, weights_name} & manifest.files.keys()
    stored_best = [name for name in best_checkpoint_paths(summary) if name in manifest.files]
    if names.isdisjoint(stored_best):
        names.update(stored_best[:1])

    # Download the checkpoints to a temporary run directory and generate the model files there. Only
    # the model files are moved to the copy.
    with TemporaryDirectory(dir=folder) as temporary:
        checkpoints = Path(temporary)
        damaged = _download_all(bucket, manifest, names, checkpoints)
        if damaged:
            return damaged
        for name in {FORMAT_FILE, EVENTS} & manifest.files.keys():  # for the models' lineage
            link_or_copy(folder / name, checkpoints / name)
        publish_newest_version(checkpoints)
        publish_best_version(checkpoints, summary)
        for model in checkpoints.glob("*.safetensors"):
            model.replace(folder / model.name)
    return []
