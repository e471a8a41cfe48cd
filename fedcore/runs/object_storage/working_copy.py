"""A run directory as the working copy of a run in a bucket: take over, commit, and publish.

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
from fedcore.protocol.format_number import FORMAT_FILE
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
    entry_of,
    leading_parts,
    newest_checkpoint_state,
    size_of,
    stored_files,
)
from fedcore.runs.stored_job import load_stored_job
from fedcore.spec.loading import InvalidJobError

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
    stored : sequence of ObjectPart
        Parts in the bucket with which the file starts.
    """

    def __init__(
        self, send: Callable[[bytes], Future[ObjectPart]], stored: Sequence[ObjectPart] = ()
    ) -> None:
        self._send = send
        self._stored = stored
        self._sent: list[Future[ObjectPart]] = []
        self._rest = bytearray()

    def write(self, piece: bytes | memoryview) -> None:
        """Append a piece.

        Wait if the bucket lags behind, so that only a few parts are in memory.
        """
        if len(piece) == 0:  # an empty view cannot be cast
            return
        data = memoryview(piece).cast("B")
        while data:
            room = PART_BYTES - len(self._rest)
            self._rest += data[:room]
            data = data[room:]
            if len(self._rest) == PART_BYTES:
                self.flush()

    def flush(self) -> None:
        """Send what has been written as a part, even if it is short."""
        # Wait for an earlier part, so that only a few are in flight.
        if len(self._sent) > CONCURRENT_REQUESTS:
            self._sent[-CONCURRENT_REQUESTS - 1].result()
        if self._rest:
            self._sent.append(self._send(bytes(self._rest)))
            self._rest.clear()

    def finish(self) -> tuple[ObjectPart, ...]:
        """Wait until all parts are in the bucket, and return them."""
        self.flush()
        return (*self._stored, *(sending.result() for sending in self._sent))


class WorkingCopy:
    """A run directory and the location that it is a copy of.

    The caller holds the directory's lock. Any thread may call the methods.

    They raise `BucketError` or one of its subclasses, and OSError if the directory cannot be read
    or written.
    """

    def __init__(self, bucket: Bucket, run_dir: Path) -> None:
        """Start with an empty manifest. Nothing is read from the bucket until `take_over`."""
        self.bucket = bucket
        self.manifest = Manifest()
        """The last one that this process has committed."""
        self.damaged: list[str] = []
        """URLs of the damaged parts of checkpoints that `take_over` has found."""
        self._run_dir = run_dir
        self._writer = secrets.token_hex(8)
        self._tag: str | None = None
        self._serials = itertools.count(1)
        self._committed_checkpoints: dict[Fingerprint, tuple[ObjectPart, ...]] = {}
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
        """Become the only writer of the location, and make the run directory equal to the bucket.

        If the location is empty, the directory stays as it is, so the first commit moves a local
        run to the bucket. If the location belongs to another job, nothing is changed and that job's
        coordinator keeps running.

        On a cluster, ``attempt`` is the job's UID and the attempt of this coordinator. A pod
        that starts late, on a node that was cut off, does not take over from a later attempt.

        A job on a cluster may continue its own run with other ``code``, but not the run of an
        earlier job. Nor may it take over an earlier job's run that has succeeded, unless it adds
        rounds: it would report a model that it has not trained.
        """
        self.bucket.check_conditional_writes(PROBES)
        self.manifest, self._tag = self._become_writer(job, attempt, code)
        if self.manifest.run_id:
            self.damaged = restore(self.bucket, self.manifest, self._run_dir)
        self._prune_unlisted()
        # The predecessor may have died between committing the end and publishing the results.
        has_ended = SUMMARY in self.manifest.files
        if has_ended and not self.manifest.published and (self._run_dir / MODEL).exists():
            self.publish()

    def _become_writer(
        self, job: FederatedJob, attempt: tuple[str, int] | None, code: str | None
    ) -> tuple[Manifest, str | None]:
        """Write a manifest that names this process as the writer, and return it with its ETag.

        On a cluster, ``attempt`` is the job's UID and the number of this coordinator's attempt.
        """
        checked_run = None
        for _ in range(_TRIES):
            current, tag = Manifest.read(self.bucket)
            if current.writer == self._writer:  # the write succeeded, but its response was lost
                return current, tag
            if _is_superseded(attempt, current):
                raise SupersededError(
                    f"a later coordinator has taken over {self.bucket.url}; this one stops "
                    "without writing to it"
                )

            # Check that this job may continue the run, and repeat the check only if the run, its
            # job file or its end has changed. The check takes time, in which the previous writer
            # may commit, so the manifest is read again afterwards.
            run = (current.run_id, current.files.get(JOB), SUMMARY in current.files)
            if run != checked_run:
                self._check_may_continue(job, attempt, code, current)
                checked_run = run
                continue

            # Claim the location. The write is refused if the manifest has changed since it was
            # read, and the loop then tries again. The epoch counts the takeovers.
            claimed = current.model_copy(
                update={
                    "epoch": current.epoch + 1,
                    "writer": self._writer,
                    "attempt": attempt,
                    "serial": current.serial + 1,
                }
            )
            new_tag = self.bucket.replace(MANIFEST, claimed.encode(), tag)
            if new_tag is not None:
                return claimed, new_tag
        raise BucketUnavailableError(
            f"{self.bucket.url} cannot be taken over, because another process keeps writing to it"
        )

    def _check_may_continue(
        self,
        job: FederatedJob,
        attempt: tuple[str, int] | None,
        code: str | None,
        current: Manifest,
    ) -> None:
        """Raise `BucketError` unless this job may use the location; see `take_over`.

        ``attempt`` is None outside a cluster. ``code`` describes the code that this job runs, and
        is compared only if the manifest also has such a description.
        """
        if not current.epoch:  # no coordinator has written to it yet
            self._check_empty()
        if JOB in current.files:
            self._check_same_job(job, current)
            self._check_no_checkpoints_are_lost(current)

        has_other_code = code and current.code and code != current.code
        if has_other_code and not _is_same_cluster_job(attempt, current):
            raise PrefixInUseError(
                f"{self.bucket.url} contains a run with different code ({current.code}, not "
                f"{code}); this job cannot continue it, so replace it with one that has another "
                "prefix in spec.coordinator.checkpoint.url"
            )
        # On a cluster, a job with another UID is a new job. It may take over the run only if it has
        # rounds left to train.
        if attempt is not None:
            uid, _number = attempt
            if uid != current.uid:
                self._check_rounds_left(job, current)

    def _check_empty(self) -> None:
        """Raise `PrefixInUseError` if a location without a manifest has objects."""
        keys = self.bucket.keys()
        foreign = [key for key in keys if not key.startswith((PROBES, MANIFEST))]
        if not foreign:
            return
        latest, _ = Manifest.read(self.bucket)
        if not latest.epoch:  # otherwise a run has just started there
            raise PrefixInUseError(
                f"{self.bucket.url} is not empty ({foreign[0]}) and has no {MANIFEST}; choose "
                "another prefix"
            )

    def _check_same_job(self, job: FederatedJob, current: Manifest) -> None:
        with TemporaryDirectory(dir=self._run_dir) as folder:
            damaged = download_file(self.bucket, current.files[JOB], Path(folder, JOB))
            if damaged:
                raise BucketError(
                    f"{damaged[0]}, the run's {JOB}, is missing or damaged; restore it from a "
                    "backup"
                )
            if FORMAT_FILE in current.files:
                download_file(self.bucket, current.files[FORMAT_FILE], Path(folder, FORMAT_FILE))
            try:
                check_same_job(job, Path(folder))
            except RunMismatchError as error:
                raise PrefixInUseError(error.describe(self.bucket.url, "prefix")) from None

    def _check_no_checkpoints_are_lost(self, current: Manifest) -> None:
        """Raise `BucketError` if restoring the run would replace the checkpoints of another one."""
        run_dir = self._run_dir
        if current.run_id and stored_files(run_dir, [VERSIONS]) and not _is_copy(run_dir, current):
            raise BucketError(
                f"{run_dir} has checkpoints that are not from {self.bucket.url}, and would lose "
                "them; choose another directory"
            )

    def _check_rounds_left(self, job: FederatedJob, current: Manifest) -> None:
        """Raise `PrefixInUseError` if this job might add no round to another job's finished run."""
        url = self.bucket.url
        needed = {FORMAT_FILE, JOB, EVENTS, SUMMARY, newest_checkpoint_state(current)}
        with TemporaryDirectory(dir=self._run_dir) as folder:
            for name in needed & current.files.keys():
                download_file(self.bucket, current.files[name], Path(folder, name))
            end = read_end(Path(folder))
            # A run that has stopped early may stop again at once, even if this job has another
            # stopping rule.
            if end is not None and end.reason in EARLY_STOPS:
                raise PrefixInUseError(
                    f"{url} contains a run of another job that has stopped early ({end.reason}); "
                    "choose another prefix"
                )
            try:
                # Among other things, this refuses a run that has succeeded, unless the job has more
                # rounds.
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
            before = self.manifest
            scope = list({*entries, *LOGS})

            # Start an upload for each file, unless its content is in the bucket or on its way.
            pending = dict(uploads or {})
            upload_by_identity: dict[Fingerprint, FileUpload] = {}
            for name in stored_files(self._run_dir, scope):
                # Only checkpoint files have an identity: they never change, so their fingerprint
                # identifies their content.
                identity = None
                if entry_of(name) == VERSIONS:
                    identity = fingerprint(self._run_dir / name)
                # None is never a key, so any other file skips the first two branches.
                if identity in self._committed_checkpoints:
                    # It was committed before, maybe under another name, so reuse its parts.
                    stored_parts = self._committed_checkpoints[identity]
                    pending.setdefault(name, FileUpload(self._send, stored_parts))
                elif identity in upload_by_identity:  # a hard link to a file of this commit
                    pending[name] = upload_by_identity[identity]
                elif name not in pending:
                    # A log that the caller has not listed is assumed to have only been appended to.
                    has_only_grown = name in LOGS and name not in entries
                    pending[name] = self._upload(name, has_only_grown=has_only_grown)
                if identity is not None:
                    upload_by_identity[identity] = pending[name]

            # Wait for the uploads, then replace the manifest. Files outside the scope stay listed.
            files = {
                name: parts for name, parts in before.files.items() if entry_of(name) not in scope
            }
            files |= {name: upload.finish() for name, upload in pending.items()}
            fields["run_id"] = before.run_id or read_run_id(self._run_dir)
            fields["published"] = before.published and files == before.files
            self._write_manifest(files=files, **fields)

            # Remember the checkpoints, and delete the parts that are no longer listed. The uploads
            # are complete, so `finish` only returns their parts again.
            if VERSIONS in scope:
                self._committed_checkpoints = {
                    identity: upload.finish() for identity, upload in upload_by_identity.items()
                }
            self._pruning.submit(self._prune, before.keys - self.manifest.keys)

    def _upload(self, name: str, *, has_only_grown: bool) -> FileUpload:
        """Start to upload a file, reusing its leading parts that are already in the bucket.

        ``has_only_grown`` says that the file was only appended to, so that all its committed parts
        are reused without comparing them with the file.
        """
        path = self._run_dir / name
        committed = self.manifest.files.get(name, ())
        with path.open("rb") as file:
            end = path.stat().st_size
            reused = list(committed if has_only_grown else leading_parts(path, committed))
            start = size_of(reused)

            # Upload a log only up to its last complete line, so that the loss of a part does not
            # damage the lines of other parts.
            if name in LOGS:
                file.seek(start)
                lines = iter(lambda: file.readline(max(end - file.tell(), 0)), b"")
                end = start + sum(len(line) for line in lines if line.endswith(b"\n"))

            # The bytes from `start` to `end` will be sent. While the last reused part is small, and
            # less than twice as long as these bytes, send it again together with them. This way, a
            # log of n commits has about log n parts, and each byte is sent about log n times.
            while reused and start < end:
                min_reused_bytes = min(2 * (end - start), PART_BYTES // 2)
                if reused[-1].size_bytes >= min_reused_bytes:
                    break
                merged = reused.pop()
                start -= merged.size_bytes

            upload = FileUpload(self._send, reused)
            file.seek(start)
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
        """Replace the manifest by one with these fields, if this process is still the writer."""
        fields |= {"serial": self.manifest.serial + 1, "written_at": datetime.now(UTC)}
        manifest = self.manifest.model_copy(update=fields)
        for _ in range(_TRIES):
            tag = self.bucket.replace(MANIFEST, manifest.encode(), self._tag)
            if tag is None:
                # The write was refused. Reading the manifest raises an error if another process has
                # taken over. Otherwise, the cause is a write of this process that succeeded
                # although it seemed to fail.
                current, tag = self._read_own_manifest()
                # If that was an earlier write, and not this one, try again with its ETag.
                if current != manifest:
                    self._tag = tag
                    continue
            self.manifest = manifest
            self._tag = tag
            return
        raise BucketUnavailableError(f"{self.bucket.url} keeps refusing to replace {MANIFEST}")

    def _read_own_manifest(self) -> tuple[Manifest, str]:
        """Return the manifest and its ETag. Raise `BucketError` unless this process wrote it."""
        current, tag = Manifest.read(self.bucket)
        if tag is None:
            raise BucketError(
                f"{self.bucket.url}/{MANIFEST} has been deleted, so this run cannot continue"
            )
        if current.writer != self._writer:
            raise SupersededError(
                f"another coordinator has taken over {self.bucket.url}; this one stops without "
                "writing to it"
            )
        return current, tag

    def publish(self) -> None:
        """Copy the results of a run to objects with their plain names, the summary last.

        The run must have ended and be committed.
        """
        if not (self._run_dir / MODEL).exists():  # the disk may have been full
            publish_newest_version(self._run_dir)
        results = stored_files(self._run_dir, [RESULTS])
        names = [JOB, EVENTS, ROUNDS, UPDATES, *results, BEST_MODEL, MODEL, SUMMARY]
        remaining = [name for name in names if (self._run_dir / name).is_file()]
        with self._lock:
            # Each pass copies the remaining files in order. If the bucket refuses one, the next
            # pass starts with that file and new ETags. A final pass, in which no file remains,
            # marks the manifest as published.
            for _ in range(_TRIES):
                # Writing the manifest fails if a successor has taken over. The ETags are read
                # before that write, so they cannot belong to a successor's files, and the
                # conditional writes below never overwrite those.
                tags = list(self._requests.map(self.bucket.tag, remaining))
                self._write_manifest(published=not remaining)
                if not remaining:
                    self._prune_unlisted()
                    return
                for name, tag in zip(remaining.copy(), tags, strict=True):
                    if self.bucket.replace(name, self._run_dir / name, tag) is None:
                        break
                    remaining.remove(name)
        raise BucketUnavailableError(f"{self.bucket.url} keeps refusing to replace {remaining[0]}")

    def _prune_unlisted(self) -> None:
        """Delete the parts that crashes and failed requests have left behind."""
        abandoned = []
        for key in set(self.bucket.keys(PARTS)) - self.manifest.keys:
            epoch, _, _serial = key.removeprefix(f"{PARTS}/").partition("-")
            # Parts with a higher epoch belong to a successor.
            if epoch.isdigit() and int(epoch) <= self.manifest.epoch:
                abandoned.append(key)
        self._prune(abandoned)

    def _prune(self, keys: Collection[str]) -> None:
        try:
            self.bucket.delete(keys)
        except BucketError as error:
            log_event("pruning_failed", at="warning", error=str(error))


def _is_same_cluster_job(attempt: tuple[str, int] | None, manifest: Manifest) -> bool:
    """Return whether this process and the manifest's writer are pods of the same FederatedJob."""
    if attempt is None or manifest.attempt is None:
        return False
    uid, _number = attempt
    writer_uid, _writer_number = manifest.attempt
    return uid == writer_uid


def _is_superseded(attempt: tuple[str, int] | None, manifest: Manifest) -> bool:
    """Return whether the manifest's writer is a later attempt of the same FederatedJob."""
    if attempt is None or manifest.attempt is None:
        return False
    return _is_same_cluster_job(attempt, manifest) and attempt < manifest.attempt


def _is_copy(run_dir: Path, manifest: Manifest) -> bool:
    """Return whether a directory has this run, and has not continued it without a bucket."""
    try:
        in_bucket = load_stored_job(run_dir).spec.coordinator.checkpoint.url is not None
    except InvalidJobError:
        in_bucket = True
    return in_bucket and read_run_id(run_dir) in {"", manifest.run_id}
