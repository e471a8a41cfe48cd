"""A run directory as the working copy of a run in a bucket: take the run over, commit changes, and
publish the results.

Only one process can write. Each write of the manifest is conditional on the ETag of the previous
one, so after a successor has replaced it, every commit of its predecessor fails. Nothing else that
the predecessor still does can harm: its parts have keys of their own, and it deletes only parts
that a manifest which it has committed no longer lists, and which therefore no successor knows.
"""

from __future__ import annotations

import itertools
import secrets
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

import xxhash

from fedcore._util.files.fingerprint import fingerprint
from fedcore._util.process.log import log_event
from fedcore.protocol.reasons import EARLY_STOPS
from fedcore.protocol.run_files import (
    BEST_MODEL,
    EVENTS,
    JOB,
    MODEL,
    RESULTS,
    ROUNDS,
    SUMMARY,
    UPDATES,
    VERSIONS,
)
from fedcore.runs.continuation import RunMismatchError, check_same_job, check_same_run
from fedcore.runs.event_reader import read_end, read_run_id
from fedcore.runs.model_files import publish_newest_version
from fedcore.runs.object_storage.download import CONCURRENT_REQUESTS, download_file, restore
from fedcore.runs.object_storage.errors import (
    BucketError,
    BucketUnavailableError,
    PrefixInUseError,
    SupersededError,
)
from fedcore.runs.object_storage.manifest import (
    LOGS,
    MANIFEST,
    PARTS,
    PROBES,
    STORED,
    Manifest,
    ObjectPart,
    leading_parts,
    size_of,
    stored_files,
)
from fedcore.spec.loading import InvalidJobError, load_job

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping, Sequence
    from concurrent.futures import Future

    from fedcore._util.files.fingerprint import Fingerprint
    from fedcore.runs.object_storage.bucket import Bucket
    from fedcore.spec import FederatedJob

PART_BYTES = 4 * 2**20
_TRIES = 100
"""How often a conditional write is repeated if another write has come first."""


class FileUpload:
    """A file on its way to the bucket.

    Its parts are sent while it is still being written, but count only with a commit.

    Parameters
    ----------
    send : callable
        Starts to upload a part.
    kept : sequence of ObjectPart
        Parts in the bucket with which the file starts.
    """

    def __init__(
        self, send: Callable[[bytes], Future[ObjectPart]], kept: Sequence[ObjectPart] = ()
    ) -> None:
        self._send, self._kept = send, kept
        self._sent: list[Future[ObjectPart]] = []
        self._rest = bytearray()

    def write(self, piece: bytes | memoryview) -> None:
        """Append a piece.

        Wait if the bucket lags behind, so that only a few parts are in memory.
        """
        data = memoryview(piece).cast("B") if len(piece) else memoryview(b"")
        while data:
            room = PART_BYTES - len(self._rest)
            self._rest += data[:room]
            data = data[room:]
            if len(self._rest) == PART_BYTES:
                self.flush()

    def flush(self) -> None:
        """Send what has been written as a part, even if it is short."""
        if len(self._sent) > CONCURRENT_REQUESTS:
            self._sent[-CONCURRENT_REQUESTS - 1].result()
        if self._rest:
            self._sent.append(self._send(bytes(self._rest)))
            self._rest.clear()

    def finish(self) -> tuple[ObjectPart, ...]:
        """Wait until all parts are in the bucket, and return them."""
        self.flush()
        return (*self._kept, *(sending.result() for sending in self._sent))


class WorkingCopy:
    """A run directory and the location that it is a copy of.

    The caller holds the directory's lock. Any thread may call the methods.

    They raise `BucketError` or one of its subclasses, and OSError if the directory cannot be read
    or written.
    """

    def __init__(self, bucket: Bucket, run_dir: Path) -> None:
        self.bucket = bucket
        self.manifest = Manifest()
        """The last one that this process has committed."""
        self.damaged: list[str] = []
        """URLs of the damaged parts of checkpoints that `take_over` has found."""
        self._run_dir = run_dir
        self._writer = secrets.token_hex(8)
        self._tag: str | None = None
        self._serials = itertools.count(1)
        self._checkpoints: dict[Fingerprint, tuple[ObjectPart, ...]] = {}
        """The parts of checkpoint files. These never change, and a retained one is a hard link, so
        a fingerprint identifies them."""
        self._lock = threading.RLock()
        self._requests = ThreadPoolExecutor(CONCURRENT_REQUESTS, thread_name_prefix="bucket")
        self._pruning = ThreadPoolExecutor(1, thread_name_prefix="prune")

    def close(self) -> None:
        """Wait for the requests that have been started."""
        with self._lock:
            self._requests.shutdown()
            self._pruning.shutdown()

    def take_over(
        self, job: FederatedJob, attempt: tuple[str, int] | None = None, code: str | None = None
    ) -> None:
        """Become the only writer of the location, and replace the content of the run directory by
        that of the bucket.

        If the location is empty, the directory stays as it is, so the first commit moves a local
        run to the bucket. If it belongs to another job, nothing is changed and its coordinator
        keeps running. Nor does a pod that starts late, on a node that was cut off, take over from a
        later ``attempt``; see `Manifest`.

        A job on a cluster may continue its own run with other ``code``, but not the run of an
        earlier job. Nor may it take over an earlier job's run that has succeeded, unless it adds
        rounds: it would report a model that it has not trained.
        """
        self.bucket.check_conditional_writes(PROBES)
        checked = None
        for _ in range(_TRIES):
            found, tag = Manifest.read(self.bucket)
            if found.writer == self._writer:  # the response was lost
                self.manifest, self._tag = found, tag
                break
            if (
                attempt is not None
                and found.attempt is not None
                and attempt[0] == found.attempt[0]
                and attempt < found.attempt
            ):
                raise SupersededError(
                    f"a later coordinator has taken over {self.bucket.url}; this one stops "
                    "without writing to it"
                )
            if checked != (checked := (found.run_id, found.files.get(JOB), SUMMARY in found.files)):
                self._check_location(job, found)
                is_same_job = (
                    attempt is not None
                    and found.attempt is not None
                    and attempt[0] == found.attempt[0]
                )
                if code and found.code and code != found.code and not is_same_job:
                    advice = (
                        "this job cannot continue it, so replace it with one that has another "
                        "prefix in spec.coordinator.checkpoint.url"
                    )
                    raise PrefixInUseError(
                        f"{self.bucket.url} contains a run with different code ({found.code}, not "
                        f"{code}); {advice}"
                    )
                if attempt is not None and attempt[0] != found.uid:
                    self._check_rounds_left(job, found)
                continue  # that took time, in which the predecessor may have committed
            writer = {"epoch": found.epoch + 1, "writer": self._writer, "attempt": attempt}
            taken = found.model_copy(update={**writer, "serial": found.serial + 1})
            if (tag := self.bucket.replace(MANIFEST, taken.encode(), tag)) is not None:
                self.manifest, self._tag = taken, tag
                break
        else:
            raise BucketUnavailableError(
                f"{self.bucket.url} cannot be taken over, because another process keeps writing "
                "to it"
            )
        if self.manifest.run_id:
            self.damaged = restore(self.bucket, self.manifest, self._run_dir)
        self._prune_unlisted()
        if (
            SUMMARY in self.manifest.files
            and not self.manifest.published
            and (self._run_dir / MODEL).exists()
        ):
            self.publish()

    def _check_location(self, job: FederatedJob, found: Manifest) -> None:
        url, run_dir = self.bucket.url, self._run_dir
        if not found.epoch and (
            other := [key for key in self.bucket.keys() if not key.startswith((PROBES, MANIFEST))]  # noqa: SIM118
        ):
            if Manifest.read(self.bucket)[0].epoch:  # a run has just started there
                return
            raise PrefixInUseError(
                f"{url} is not empty ({other[0]}) and has no {MANIFEST}; choose another prefix"
            )
        if JOB not in found.files:
            return
        with TemporaryDirectory(dir=run_dir) as folder:
            if damaged := download_file(self.bucket, found.files[JOB], Path(folder, JOB)):
                raise BucketError(
                    f"{damaged[0]}, the run's {JOB}, is missing or damaged; restore it from a "
                    "backup"
                )
            try:
                check_same_job(job, Path(folder))
            except RunMismatchError as error:
                raise PrefixInUseError(error.describe(url, "prefix")) from None
        if found.run_id and stored_files(run_dir, [VERSIONS]) and not _is_copy(run_dir, found):
            raise BucketError(
                f"{run_dir} has checkpoints that are not from {url}, and would lose them; choose "
                "another directory"
            )

    def _check_rounds_left(self, job: FederatedJob, found: Manifest) -> None:
        """Raise `PrefixInUseError` if the run of another job has succeeded, and this one might not
        train any further.
        """
        url = self.bucket.url
        states = sorted(name for name in found.files if Path(name).match(f"{VERSIONS}/*.json"))
        with TemporaryDirectory(dir=self._run_dir) as folder:
            for name in found.files.keys() & {JOB, EVENTS, SUMMARY, *states[-1:]}:
                download_file(self.bucket, found.files[name], Path(folder, name))
            end = read_end(Path(folder))
            # With another rule, it may stop again at once.
            if end is not None and end.reason in EARLY_STOPS:
                raise PrefixInUseError(
                    f"{url} contains a run of another job that has stopped early ({end.reason}); "
                    "choose another prefix"
                )
            try:
                check_same_run(job, Path(folder))
            except RunMismatchError as error:
                raise PrefixInUseError(error.describe(url, "prefix")) from None

    def begin_upload(self) -> FileUpload:
        """Return an upload for a file that is about to be written; see `commit`."""
        return FileUpload(self._send)

    def commit(
        self,
        entries: Sequence[str] = STORED,
        uploads: Mapping[str, FileUpload] | None = None,
        **fields: Any,
    ) -> None:
        """Make the logs and these files and folders durable, all at once.

        Only what has changed is sent.

        Parameters
        ----------
        entries : sequence of str
            Names in the run directory. No other thread may change them meanwhile. The logs may
            grow; they are checked for other changes only if they are listed.
        uploads : mapping, optional
            Files that were uploaded while they were written, by their path in the run directory.
        **fields
            Other fields of the manifest.
        """
        with self._lock:
            before, scope = self.manifest, list({*entries, *LOGS})
            pending = dict(uploads or {})
            by_fingerprint: dict[Fingerprint, FileUpload] = {}
            for name in stored_files(self._run_dir, scope):
                identity = (
                    fingerprint(self._run_dir / name) if name.startswith(f"{VERSIONS}/") else None
                )
                if identity in self._checkpoints:
                    pending.setdefault(name, FileUpload(self._send, self._checkpoints[identity]))
                elif identity is not None and identity in by_fingerprint:
                    pending[name] = by_fingerprint[identity]
                elif name not in pending:
                    pending[name] = self._upload(name, grown=name in LOGS and name not in entries)
                by_fingerprint[identity] = pending[name]
            files = {
                name: parts
                for name, parts in before.files.items()
                if name.partition("/")[0] not in scope
            }
            files |= {name: upload.finish() for name, upload in pending.items()}
            fields |= {
                "run_id": before.run_id or read_run_id(self._run_dir),
                "published": before.published and files == before.files,
            }
            self._write_manifest(files=files, **fields)
            if VERSIONS in scope:
                self._checkpoints = {
                    identity: upload.finish()
                    for identity, upload in by_fingerprint.items()
                    if identity is not None
                }
            self._pruning.submit(self._prune, before.keys - self.manifest.keys)

    def _upload(self, name: str, *, grown: bool) -> FileUpload:
        path, parts = self._run_dir / name, self.manifest.files.get(name, ())
        with path.open("rb") as file:
            end = path.stat().st_size
            kept = list(parts if grown else leading_parts(path, parts))
            # A part ends with a line, so that its loss does not affect other lines.
            if name in LOGS:
                file.seek(size_of(kept))
                end = size_of(kept) + file.read(end - size_of(kept)).rfind(b"\n") + 1
            # Merge short parts as a binary counter carries: a log of n commits has about log n
            # parts, and is sent about log n times.
            while (
                kept
                and end > size_of(kept)
                and kept[-1].size_bytes < min(2 * (end - size_of(kept)), PART_BYTES // 2)
            ):
                kept.pop()
            upload = FileUpload(self._send, kept)
            file.seek(size_of(kept))
            while piece := file.read(min(PART_BYTES, end - file.tell())):
                upload.write(piece)
        upload.flush()
        return upload

    def _send(self, content: bytes) -> Future[ObjectPart]:
        key = f"{self.manifest.epoch}-{next(self._serials)}"

        def send() -> ObjectPart:
            self.bucket.put(f"{PARTS}/{key}", content)
            return ObjectPart(key, len(content), xxhash.xxh3_128_hexdigest(content))

        return self._requests.submit(send)

    def _write_manifest(self, **fields: Any) -> None:
        fields |= {"serial": self.manifest.serial + 1, "written_at": datetime.now(UTC)}
        manifest = self.manifest.model_copy(update=fields)
        for _ in range(_TRIES):
            tag = self.bucket.replace(MANIFEST, manifest.encode(), self._tag)
            if tag is None:
                found, tag = Manifest.read(self.bucket)
                if tag is None:
                    raise BucketError(
                        f"{self.bucket.url}/{MANIFEST} has been deleted, so this run cannot "
                        "continue"
                    )
                if found.writer != self._writer:
                    raise SupersededError(
                        f"another coordinator has taken over {self.bucket.url}; this one stops "
                        "without writing to it"
                    )
                if found != manifest:  # an earlier write has arrived although it seemed to fail
                    self._tag = tag
                    continue
            self.manifest, self._tag = manifest, tag
            return
        raise BucketUnavailableError(f"{self.bucket.url} keeps refusing to replace {MANIFEST}")

    def publish(self) -> None:
        """Copy the results of a run that has ended and is committed to objects with their plain
        names, the summary last.
        """
        if not (self._run_dir / MODEL).exists():  # the disk may have been full
            publish_newest_version(self._run_dir)
        names = [
            JOB,
            EVENTS,
            ROUNDS,
            UPDATES,
            *stored_files(self._run_dir, [RESULTS]),
            BEST_MODEL,
            MODEL,
            SUMMARY,
        ]
        names = [name for name in names if (self._run_dir / name).is_file()]
        with self._lock:
            for _ in range(_TRIES):
                # The ETags are read before the manifest confirms the ownership, so they do not
                # match anything that a successor publishes.
                tags = dict(zip(names, self._requests.map(self.bucket.tag, names), strict=True))
                self._write_manifest(published=not names)
                if not names:
                    self._prune_unlisted()
                    return
                while (
                    names
                    and self.bucket.replace(names[0], self._run_dir / names[0], tags[names[0]])
                    is not None
                ):
                    del names[0]
        raise BucketUnavailableError(f"{self.bucket.url} keeps refusing to replace {names[0]}")

    def _prune_unlisted(self) -> None:
        """Delete what crashes and failed requests have left behind.

        The parts of successors have a higher epoch.
        """
        epochs = {
            key: key.removeprefix(f"{PARTS}/").partition("-")[0]
            for key in set(self.bucket.keys(PARTS)) - self.manifest.keys
        }
        self._prune(
            [
                key
                for key, epoch in epochs.items()
                if epoch.isdigit() and int(epoch) <= self.manifest.epoch
            ]
        )

    def _prune(self, keys: Collection[str]) -> None:
        try:
            self.bucket.delete(keys)
        except BucketError as error:
            log_event("pruning_failed", at="warning", error=str(error))


def _is_copy(run_dir: Path, manifest: Manifest) -> bool:
    """Return whether a directory has this run, and has not continued it without a bucket."""
    try:
        in_bucket = load_job(run_dir / JOB).spec.coordinator.checkpoint.url is not None
    except InvalidJobError:
        in_bucket = True
    return in_bucket and read_run_id(run_dir) in {"", manifest.run_id}
