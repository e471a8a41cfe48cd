"""Hold updates from arrival to aggregation: in memory up to a budget, and beyond that in files.

Memory and files are reused, because creating and deleting one per upload costs as much as the rest
of the round. Uploads are never synced to disk: after a crash the round collects its updates again.

A compressed update is decoded to be checked, but stored as it came, unless it is to be clipped.
"""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import dataclass
from operator import attrgetter
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

import xxhash

from fedcore._util.files.scratch import map_for_writing
from fedcore.aggregation.tensors.validation import Rejected
from fedcore.coordinator.errors import BodyRefusedError

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from fedcore.aggregation.tensors.model_file import CheckedLayout
    from fedcore.coordinator.reply_plan import ReplyFormat
    from fedcore.protocol.messages import UpdateReport


MEMORY_BYTES = 32 * 2**20
"""Memory for all bodies together."""
_SMALL_BODY_BYTES = 256 * 1024


@dataclass(slots=True)
class SpoolFile:
    """A file for one body at a time."""

    descriptor: int
    position: int = 0
    """Length of the body so far. The file may be longer, because it is not truncated for the next
    body."""
    reserved_bytes: int = 0
    """Length of the file once its body is complete: that of its longest body so far."""

    def truncate(self) -> None:
        """Free the file's disk space."""
        os.ftruncate(self.descriptor, 0)
        self.reserved_bytes = 0

    @property
    def memory(self) -> None:
        """None, because the body is not in memory. Use `readinto_at`."""
        return

    def map(self) -> memoryview:
        """Return the complete body, to change it in place."""
        return map_for_writing(self.descriptor, self.position)

    def write(self, piece: memoryview) -> None:
        """Append a piece."""
        while piece.nbytes:
            written = os.pwrite(self.descriptor, piece, self.position)
            self.position += written
            piece = piece[written:]

    def readinto_at(self, offset: int, buffer: memoryview) -> int:
        """Read bytes from ``offset`` into ``buffer``, and return how many."""
        remaining_bytes = max(self.position - offset, 0)
        return os.preadv(self.descriptor, [buffer[:remaining_bytes]], offset)


class SpoolMemory:
    """Memory for one body at a time, with the methods of `SpoolFile`."""

    def __init__(self, capacity: int) -> None:
        self.capacity = capacity
        self.position = 0
        self._bytes = memoryview(bytearray(capacity))

    @property
    def memory(self) -> memoryview:
        """The body so far."""
        return self._bytes[: self.position]

    def map(self) -> memoryview:
        """Return the complete body, to change it in place."""
        return self.memory

    def write(self, piece: memoryview) -> None:
        """Append a piece; the body must not become longer than the capacity."""
        self._bytes[self.position : self.position + piece.nbytes] = piece
        self.position += piece.nbytes

    def readinto_at(self, offset: int, buffer: memoryview) -> int:
        """Read bytes from ``offset`` into ``buffer``, and return how many."""
        piece = self.memory[offset : offset + buffer.nbytes]
        buffer[: piece.nbytes] = piece
        return piece.nbytes


Spooled: TypeAlias = SpoolFile | SpoolMemory


class UploadIdentity(NamedTuple):
    """Identifies a resumable upload. A request must match in every field to resume it."""

    worker: str
    round: int
    digest: str
    """XXH3-128 of the whole body, in hex."""
    base: str
    size_bytes: int
    compression: str


class IncomingUpload:
    """An update that is being received. Each piece is checked and stored when it arrives.

    Parameters
    ----------
    session, round_number
        Who sends it, and for which round.
    file : SpoolFile or SpoolMemory
        Where to store it.
    reply_format : ReplyFormat
        How to decode and check it.
    size_bytes : int
        Length of the whole body.
    sum64 : str
        Checksum of the body, if it was sent.
    identity : UploadIdentity, optional
        Set if the upload is resumable.

    Attributes
    ----------
    report : UpdateReport or None
        The worker's report, if it was sent with the current request.
    received : int
        Bytes so far.
    offset : int
        Bytes that arrived before the current request.
    paused_at : float
        When its last request has ended, in the event loop's seconds.
    problem : Rejected, OSError or None
        Why the upload was refused, if it was.
    stays_compressed : bool
        Whether ``file`` gets a compressed body instead of the weights.
    """

    def __init__(
        self,
        session: str,
        round_number: int,
        file: Spooled,
        reply_format: ReplyFormat,
        size_bytes: int,
        *,
        sum64: str = "",
        identity: UploadIdentity | None = None,
    ) -> None:
        """Prepare the decoder and the checks. With an ``identity``, the upload is resumable."""
        self.session = session
        self.round = round_number
        self.file = file
        self.size_bytes = size_bytes
        self.report: UpdateReport | None = None
        self.sum64 = sum64
        self.identity = identity
        self.received = 0
        self.offset = 0
        self.paused_at = 0.0
        self._hash = None if identity is None else xxhash.xxh3_128()
        self.problem: Rejected | OSError | None = None
        self.stays_compressed = reply_format.stays_compressed
        self._decoder = reply_format.decoder()
        self._validator = reply_format.validator(size_bytes)

    @property
    def is_small(self) -> bool:
        """Whether `write` has too little to do to be worth a handoff to a thread."""
        # A compressed body may expand to a large model.
        return self._decoder is None and self.size_bytes <= _SMALL_BODY_BYTES

    def write(self, piece: memoryview) -> None:
        """Check and store a piece.

        Raises
        ------
        BodyRefusedError
            The update is invalid, or the disk is full; see ``problem``.
        """
        self.received += piece.nbytes
        if self._hash is not None:
            self._hash.update(piece)
        decoded_parts = [piece] if self._decoder is None else self._decoder.feed(piece)
        for decoded in decoded_parts:
            self._check(decoded)
            if not self.stays_compressed:
                self._store(decoded)
        if self.stays_compressed:
            self._store(piece)

    def _check(self, decoded: memoryview) -> None:
        self.problem = self._validator.feed(decoded)
        if self.problem is not None:
            raise BodyRefusedError

    def _store(self, piece: memoryview) -> None:
        try:
            self.file.write(piece)
        except OSError as error:
            self.problem = error
            raise BodyRefusedError from None

    @property
    def digest(self) -> str:
        """The digest of the bytes so far; empty unless the upload is resumable."""
        return "" if self._hash is None else self._hash.hexdigest()

    def finish(self) -> CheckedLayout | Rejected:
        """Return the result of the checks on the whole body."""
        checked = self._validator.finish()
        if isinstance(checked, Rejected):
            self.problem = checked
        return checked


@dataclass(frozen=True, slots=True)
class Upload:
    """An update that is complete and valid, and waits for its report or for its aggregation."""

    id: str
    session: str
    round: int
    file: Spooled
    checked: CheckedLayout
    size_bytes: int
    received_at: float
    is_compressed: bool = False
    """Whether ``file`` has a compressed body. ``checked`` describes what that is decoded to."""


class Spool:
    """Memory and files for uploads.

    Use it in the event loop's thread; what it returns may be filled and read in others.

    Parameters
    ----------
    folder : Path
        Directory for the files. Everything in it is deleted.
    memory_bytes : int
        Memory for all bodies together.
    """

    def __init__(self, folder: Path, memory_bytes: int = MEMORY_BYTES) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        for leftover in folder.iterdir():
            leftover.unlink()
        self.folder = folder
        self._files: list[SpoolFile] = []
        self._free: list[SpoolFile] = []
        self._free_memory: dict[int, list[SpoolMemory]] = {}
        """Free buffers, by capacity. A job's updates come in only two or three sizes at most."""
        self._memory_left = memory_bytes

    def take(self, size_bytes: int) -> Spooled:
        """Return storage for a body of this size.

        Raises
        ------
        OSError
            The disk is full, or too many files are open.
        """
        if self._fits_in_memory(size_bytes):
            return self._take_memory(size_bytes)
        return self._take_file(size_bytes)

    def count_growth_bytes(self, size_bytes: int) -> int:
        """Return by how much the files would grow if a body of this size were stored now."""
        if self._fits_in_memory(size_bytes):
            return 0
        if not self._free:
            return size_bytes
        return max(size_bytes - self._closest_free_file(size_bytes).reserved_bytes, 0)

    def count_reserved_bytes(self) -> int:
        """Return the size of all files, in use or not, once their bodies are complete."""
        return sum(file.reserved_bytes for file in self._files)

    def count_disk_bytes(self) -> int:
        """Return the present size of all files, in use or not."""
        return sum(os.fstat(file.descriptor).st_size for file in self._files)

    def _fits_in_memory(self, size_bytes: int) -> bool:
        free_bytes = sum(capacity * len(free) for capacity, free in self._free_memory.items())
        return size_bytes <= self._memory_left + free_bytes

    def _take_memory(self, size_bytes: int) -> SpoolMemory:
        """Return a buffer for a body that fits in memory."""
        # Reuse the smallest free buffer that is large enough, and write it from its start.
        capacities = [capacity for capacity in self._free_memory if capacity >= size_bytes]
        if capacities:
            memory = self._pop_memory(min(capacities))
            memory.position = 0
            return memory
        # All free buffers are too small: release them to make room for a new one.
        while size_bytes > self._memory_left:
            capacity = next(iter(self._free_memory))
            self._pop_memory(capacity)
            self._memory_left += capacity
        self._memory_left -= size_bytes
        return SpoolMemory(size_bytes)

    def _pop_memory(self, capacity: int) -> SpoolMemory:
        memory = self._free_memory[capacity].pop()
        if not self._free_memory[capacity]:
            del self._free_memory[capacity]
        return memory

    def _take_file(self, size_bytes: int) -> SpoolFile:
        if self._free:
            file = self._closest_free_file(size_bytes)
            self._free.remove(file)
        else:
            file = self._create_file()
        file.position = 0
        file.reserved_bytes = max(file.reserved_bytes, size_bytes)
        return file

    def _closest_free_file(self, size_bytes: int) -> SpoolFile:
        """Return the free file to reuse, so that a long body does not make a short file grow."""
        # Among equals, the one that was freed last is most likely still in the page cache.
        return min(reversed(self._free), key=lambda file: abs(file.reserved_bytes - size_bytes))

    def _create_file(self) -> SpoolFile:
        path = self.folder / f"{len(self._files):06d}.part"
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        file = SpoolFile(descriptor)
        self._files.append(file)
        return file

    def give_back(self, file: Spooled, *, discard_bytes: bool = False) -> None:
        """Return a body's storage to the pool.

        With ``discard_bytes``, free a file's disk space immediately.
        """
        if isinstance(file, SpoolMemory):
            self._free_memory.setdefault(file.capacity, []).append(file)
            return
        if discard_bytes:
            file.truncate()
        self._free.append(file)

    def make_room(self) -> None:
        """Free the disk space of unused files, for the last events and the summary."""
        for file in self._free:
            with suppress(OSError):
                file.truncate()

    def close(self) -> None:
        """Close and delete all files."""
        for file in self._free:
            os.close(file.descriptor)
        self._free.clear()
        for path in self.folder.iterdir():
            path.unlink()


class PendingUploads:
    """Uploads that wait for their report, at most one for each session."""

    def __init__(self, spool: Spool) -> None:
        self.spool = spool
        self._by_session: dict[str, Upload] = {}

    def hold(self, upload: Upload) -> None:
        """Keep an upload until its report arrives, and drop an earlier one of the same session."""
        self.drop(upload.session)
        self._by_session[upload.session] = upload

    def find(self, session: str, upload_id: str, round_number: int) -> Upload | None:
        """Return an upload if this session sent it for this round.

        It was checked only against that round's global model.
        """
        upload = self._by_session.get(session)
        if upload is None or upload.id != upload_id or upload.round != round_number:
            return None
        return upload

    def take(self, upload_id: str) -> Upload | None:
        """Remove an upload and return it; None if there is none with this id."""
        for session, upload in self._by_session.items():
            if upload.id == upload_id:
                return self._by_session.pop(session)
        return None

    def drop(self, session: str) -> None:
        """Drop the upload of a session, if there is one."""
        upload = self._by_session.pop(session, None)
        if upload is not None:
            self.spool.give_back(upload.file)

    def __len__(self) -> int:
        return len(self._by_session)

    def drop_oldest(self, received_before: float) -> bool:
        """Drop the oldest upload if it is older than this time. Return whether there was one."""
        oldest = min(self._by_session.values(), key=attrgetter("received_at"), default=None)
        if oldest is None or oldest.received_at >= received_before:
            return False
        self.drop(oldest.session)
        return True

    def drop_unless(self, is_current: Callable[[str], object]) -> None:
        """Drop the uploads of the sessions for which ``is_current`` is false."""
        for session in list(self._by_session):
            if not is_current(session):
                self.drop(session)

    def drop_older(self, round_number: int) -> None:
        """Drop the uploads for earlier rounds."""
        for session, upload in list(self._by_session.items()):
            if upload.round < round_number:
                self.drop(session)


class PartialUploads:
    """Incomplete resumable uploads, at most one for each worker.

    An upload keeps the state of its decoder, checks and digest while it is paused, so no byte is
    read twice.
    """

    def __init__(self, spool: Spool, clock: Callable[[], float]) -> None:
        self._spool = spool
        self._clock = clock
        self._paused: dict[str, IncomingUpload] = {}
        self._receiving: set[IncomingUpload] = set()
        """The uploads that a request is currently writing to, except those whose round has closed
        meanwhile."""

    def find(self, worker: str, round_number: int, digest: str) -> IncomingUpload | None:
        """Return a worker's paused upload if it is for this round and has this digest."""
        paused = self._paused.get(worker)
        if paused is None or paused.identity is None:
            return None
        if paused.identity.round != round_number or paused.identity.digest != digest:
            return None
        return paused

    def start(self, incoming: IncomingUpload) -> None:
        """Record that a request adds to a new or paused upload."""
        if incoming.identity is not None:
            self._paused.pop(incoming.identity.worker, None)
            self._receiving.add(incoming)

    def pause(self, incoming: IncomingUpload) -> None:
        """Keep an upload for the next request, or delete it if its round has closed."""
        if incoming.identity is None or incoming not in self._receiving:
            self._spool.give_back(incoming.file, discard_bytes=True)
            return
        self._receiving.remove(incoming)
        incoming.paused_at = self._clock()
        self.drop(incoming.identity.worker)
        self._paused[incoming.identity.worker] = incoming

    def forget(self, incoming: IncomingUpload) -> None:
        """Record that a request has completed or discarded an upload. The caller owns its file."""
        self._receiving.discard(incoming)

    def drop(self, worker: str) -> None:
        """Delete the paused upload of a worker, if there is one."""
        paused = self._paused.pop(worker, None)
        if paused is not None:
            self._spool.give_back(paused.file, discard_bytes=True)

    def __len__(self) -> int:
        """Return the number of paused uploads."""
        return len(self._paused)

    def drop_oldest(self, paused_before: float) -> bool:
        """Delete the upload that paused first, if before this time. Return whether it did."""
        worker = min(self._paused, key=lambda name: self._paused[name].paused_at, default=None)
        if worker is None or self._paused[worker].paused_at >= paused_before:
            return False
        self.drop(worker)
        return True

    def drop_older(self, round_number: float) -> None:
        """Delete the uploads for earlier rounds.

        One that is being received is deleted when it pauses.
        """
        self._receiving = {
            incoming for incoming in self._receiving if incoming.round >= round_number
        }
        for worker, paused in list(self._paused.items()):
            if paused.round < round_number:
                self.drop(worker)
