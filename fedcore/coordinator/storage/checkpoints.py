"""Checkpoints of the global model.

A checkpoint is ``versions/000007.safetensors``, with the state of the job in ``000007.json``.
An aggregation algorithm with state, such as a server optimizer, has a third file,
``000007.optimizer``.

All files of a version are written under temporary names and synced, then renamed, the JSON file
last. So a JSON file always belongs to a complete version; what a crash leaves behind is removed at
the next start. Each file has a checksum, and damaged versions are moved to ``versions/damaged/``.
If there are versions but none is readable, nothing is changed and the coordinator does not start.

The newest version is replaced if the job's code has changed. If a crash interrupts those renames,
the next start completes them.

A version that the state lists as ``retained``, such as the best one, gets a hard link in
``versions/retained/``, so it survives pruning.
"""

from __future__ import annotations

import hashlib
import os
import time
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

import xxhash

from fedcore._util.files.checksums import checksum_file, dump_checked
from fedcore._util.files.fingerprint import hash_file
from fedcore._util.files.sync import link_or_copy, sync_data, sync_directory, sync_file
from fedcore.aggregation.tensors.errors import InvalidHeaderError
from fedcore.aggregation.tensors.model_file import CheckedLayout
from fedcore.aggregation.tensors.safetensors_header import PREFIX_BYTES, Layout, header_size
from fedcore.aggregation.tensors.validation import PIECE_BYTES
from fedcore.coordinator.errors import StartupError
from fedcore.protocol.run_files import RETAINED, RUN_FORMAT
from fedcore.runs.model_files import read_checkpoint_state
from fedcore.version import build_version

if TYPE_CHECKING:
    import io
    from collections.abc import Callable, Iterable, Mapping, Sequence
    from concurrent.futures import Future
    from pathlib import Path

    from fedcore.aggregation.tensors.model_file import ReadAt, StoredFile, Write


WriteBody: TypeAlias = "Callable[[Write, Write], CheckedLayout]"
"""A function that takes two writers, one for the model and one for the algorithm's state, if any.
It returns the model's checked layout."""
AmendState: TypeAlias = "Callable[[Mapping[str, Any]], Mapping[str, Any]]"
"""A function that returns the state of the job, with what has come to light while the model was
written."""

_DAMAGED = "damaged"
_NO_VERSION = -1
_SYNC_BYTES = 32 * 2**20
"""Bytes to write between two syncs of a file that is being written."""


@dataclass(frozen=True, slots=True)
class StoredVersion:
    """A checkpoint on disk."""

    version: int
    path: Path
    base: str
    """XXH3 of the file, 128 bits in hex."""
    size_bytes: int
    checked: CheckedLayout
    state: Mapping[str, Any]
    """Content of the JSON file."""
    optimizer: CheckedLayout | None = None
    """Tensors of the algorithm's state; None if it has none."""
    sha256: str = ""
    """SHA-256 of the file, if its store computes that."""

    @property
    def algorithm_state_path(self) -> Path:
        """File with the state of the server optimizer or of the strategy."""
        return self.path.with_suffix(".optimizer")


class Damage(NamedTuple):
    """A version that cannot be read."""

    version: int
    problem: str


class CheckpointStore:
    """The checkpoint directory.

    Only one thread may write; files are never modified and can be read at any time.

    Parameters
    ----------
    folder : Path
        The directory; it is created if necessary.
    keep : int
        Number of versions to keep.
    with_sha256 : bool
        Also compute the SHA-256 of each model.
    """

    def __init__(self, folder: Path, keep: int, *, with_sha256: bool = False) -> None:
        """Create the folder. Existing checkpoints are read only by `newest`."""
        self._folder = folder
        self._keep = keep
        self._with_sha256 = with_sha256
        self._sync_threads = ThreadPoolExecutor(3, thread_name_prefix="sync")
        self._retained: set[int] = set()
        """The versions that the newest checkpoint retains."""
        self._checksums: dict[str, str] = {}
        """Checksums of the newest checkpoint's weights and of the versions that it retains, by
        version."""
        self._resumed_version = _NO_VERSION
        self.damage: list[Damage] = []
        """The damaged versions that `newest` has found."""
        self.waited_s = 0.0
        """Seconds spent waiting for the disk since the start."""
        folder.mkdir(parents=True, exist_ok=True)

    def close(self) -> None:
        """Stop the threads."""
        self._sync_threads.shutdown()

    def path(self, version: int) -> Path:
        """Return the path of a version's weights."""
        return self._folder / f"{version:06d}.safetensors"

    def find(self, version: int) -> Path:
        """Return the path from which to read a version's weights.

        For a retained version, that is its link in ``retained/``.
        """
        return self._retained_path(version) if version in self._retained else self.path(version)

    def _retained_path(self, version: int) -> Path:
        return self._folder / RETAINED / self.path(version).name

    def step_path(self, version: int) -> Path:
        """Return the path of a version's delta (``transport.compression``).

        It is not synced, and is removed with the version.
        """
        return self.path(version).with_suffix(".step")

    def newest(self) -> StoredVersion | None:
        """Return the latest intact checkpoint, and remove incomplete ones; None if no version was
        ever completed.

        Damaged files are listed in `damage`. Report that, and call `set_aside` before `commit`.

        Raises
        ------
        StartupError
            No version is readable. All files are kept.
        """
        numbers = [int(path.stem) for path in self._folder.glob("*.json") if path.stem.isdigit()]
        numbers.sort(reverse=True)
        for number in numbers:
            loaded = self._load(number)
            # A crash has interrupted the replacement of this version: complete it.
            if isinstance(loaded, Damage) and self._is_half_renamed(number):
                self._rename_parts(number)
                loaded = self._load(number)
            if isinstance(loaded, StoredVersion):
                self._resume_from(loaded)  # also adds its damaged retained versions to `damage`
                # Remove only unfinished versions. Damaged ones stay until `set_aside`.
                self._remove_leftovers(after=max(numbers))
                return loaded
            self.damage.append(loaded)
        if self.damage:
            raise StartupError(
                f"no checkpoint is readable; the newest: {self.damage[0].problem}. Nothing was "
                "deleted. Restore the files from a backup, or use another run directory to start "
                "from round 1"
            )
        self._remove_leftovers(after=_NO_VERSION)
        return None

    def _resume_from(self, stored: StoredVersion) -> None:
        """Take over the retained versions of a checkpoint, and add damaged ones to `damage`."""
        self._resumed_version = stored.version
        self._retained = set(stored.state.get("retained", ()))
        self._checksums = dict(stored.state["retained_bases"])
        self._check_retained()
        self._checksums[str(stored.version)] = stored.base

    def _check_retained(self) -> None:
        for number, checksum in self._checksums.items():
            try:
                _load_file(self._retained_path(int(number)), checksum)
            except FileNotFoundError as error:
                self.damage.append(Damage(int(number), f"{error.filename} is missing"))
            except ValueError as error:
                self.damage.append(Damage(int(number), str(error)))

    def set_aside(self) -> None:
        """Move the files of damaged versions to a folder where they can be examined."""
        for number, _problem in self.damage:
            (self._folder / _DAMAGED).mkdir(exist_ok=True)
            self._checksums.pop(str(number), None)
            # Sorting by suffix puts the JSON file first, so that a crash leaves no JSON file
            # without its weights.
            paths = sorted(self._folder.glob(f"{number:06d}.*"), key=lambda path: path.suffix)
            # A version up to the newest intact one may also have a link in `retained`, which is
            # moved too. For a later version, `_remove_leftovers` removes that link.
            if number <= self._resumed_version:
                paths.append(self._retained_path(number))
            for path in paths:
                with suppress(FileNotFoundError):  # the damage may be that the file is missing
                    path.replace(self._folder / _DAMAGED / path.name)
                    # Renaming does nothing if source and target are links to the same file.
                    path.unlink(missing_ok=True)
        self.damage = []
        self._remove_leftovers(after=self._resumed_version)

    def commit(
        self,
        version: int,
        write_body: WriteBody,
        state: Mapping[str, Any],
        sync_also: Sequence[Callable[[], None]] = (),
        amend_state: AmendState = dict,
    ) -> StoredVersion:
        """Write a version and sync it to disk, then remove the versions that are no longer kept.

        Parameters
        ----------
        version : int
            Its number.
        write_body : callable
            See `WriteBody`.
        state : mapping
            State of the job, for the JSON file; ``base`` and ``size_bytes`` are added.
        sync_also : sequence of callable
            Functions that sync other files that must be on disk before this version is committed.
            They run in parallel with its syncs.
        amend_state : callable
            See `AmendState`. It is called after ``write_body``.

        Raises
        ------
        OSError
            The directory cannot be written; earlier versions are intact.
        """
        try:
            return self._commit(version, write_body, state, sync_also, amend_state)
        except Exception:
            self._remove_unfinished(version)
            raise

    def _commit(
        self,
        version: int,
        write_body: WriteBody,
        state: Mapping[str, Any],
        sync_also: Sequence[Callable[[], None]],
        amend_state: AmendState,
    ) -> StoredVersion:
        """Do the work of `commit`, which cleans up if this fails."""
        # 1. Link the versions that this checkpoint retains, before any of them is pruned.
        retained = set(state.get("retained", ()))
        has_new_links = self._link_retained(version, retained)
        if has_new_links:
            sync_also = [*sync_also, partial(sync_directory, self._folder / RETAINED)]
        checksums = {
            number: checksum
            for number, checksum in self._checksums.items()
            if int(number) in retained
        }

        # 2. Write and sync the files under temporary names. Renaming them commits the version.
        final_state = partial(amend_state, state)
        stored = self._write_parts(version, write_body, final_state, checksums, sync_also)
        self._rename_parts(version)

        # 3. Remove what is no longer needed. The versions that the previous checkpoint retains
        #    stay, in case a restart has to fall back to it.
        self._prune(version)
        if retained != self._retained:
            needed = retained | self._retained
            self._remove_retained(lambda number: number not in needed)
        self._retained = retained
        self._checksums = checksums | {str(version): stored.base}  # `base` is the file's checksum
        return stored

    def _link_retained(self, version: int, retained: set[int]) -> bool:
        """Link the earlier versions that a new one retains, and return whether any link is new."""
        # A link with the new version's number leads to the version that it replaces.
        if self._retained_path(version).exists():
            self._retained_path(version).unlink()
        has_linked = False
        for number in retained - {version}:
            if not self._retained_path(number).exists() and self.path(number).exists():
                (self._folder / RETAINED).mkdir(exist_ok=True)
                link_or_copy(self.path(number), self._retained_path(number))
                has_linked = True
        return has_linked

    def _write_parts(
        self,
        version: int,
        write_body: WriteBody,
        final_state: Callable[[], Mapping[str, Any]],
        retained_checksums: Mapping[str, str],
        sync_also: Sequence[Callable[[], None]],
    ) -> StoredVersion:
        """Write and sync the files of a version under their temporary names."""
        model = _SyncedFile(self._part_path(version, ".safetensors"), self._sync_threads)
        optimizer = _SyncedFile(self._part_path(version, ".optimizer"), self._sync_threads)
        # Create the weights before the JSON file: a temporary JSON file on its own would look like
        # a commit whose renames were interrupted. The optimizer's file is created only if the
        # algorithm writes to it.
        model.create()
        sha256 = hashlib.sha256()

        # A large model has left the page cache by its end, so hash it on the way.
        def write_model(piece: memoryview) -> None:
            model.write(piece)
            if self._with_sha256:
                sha256.update(piece)

        with (
            closing(model),
            closing(optimizer),
            self._part_path(version, ".json").open("wb", buffering=0) as state_file,
        ):
            model_layout = write_body(write_model, optimizer.write)
            model.wait_for_syncs()
            optimizer.wait_for_syncs()

            # The JSON file has the checksums of the others.
            checksum = model.digest.hexdigest()
            full_state = {
                **final_state(),
                "schema": RUN_FORMAT,
                "base": checksum,
                "size_bytes": model.size_bytes,
                "fedcore": build_version(),
                "retained_bases": retained_checksums,
            }
            descriptors = [model.descriptor]
            optimizer_layout = None
            if optimizer.exists:
                full_state["optimizer"] = optimizer.digest.hexdigest()
                problem = "the aggregation algorithm wrote an invalid state"
                optimizer_layout = _read_layout(optimizer.descriptor, problem)
                descriptors.append(optimizer.descriptor)
            _write_all(state_file.fileno(), memoryview(dump_checked(full_state)))
            descriptors.append(state_file.fileno())

            file_syncs = [partial(sync_file, descriptor) for descriptor in descriptors]
            self._sync(*file_syncs, *sync_also)
        return StoredVersion(
            version,
            self.path(version),
            checksum,
            model.size_bytes,
            model_layout,
            full_state,
            optimizer_layout,
            sha256=sha256.hexdigest() if self._with_sha256 else "",
        )

    def _part_path(self, version: int, suffix: str) -> Path:
        """Return the temporary name of one file of a version."""
        return self.path(version).with_suffix(f"{suffix}.tmp")

    def _rename_parts(self, version: int) -> None:
        for suffix in (".safetensors", ".optimizer", ".json"):
            part = self._part_path(version, suffix)
            if part.exists():
                part.rename(self.path(version).with_suffix(suffix))
        self._sync(partial(sync_directory, self._folder))

    def _is_half_renamed(self, version: int) -> bool:
        """Return whether an existing version has its new weights, but still its old JSON file."""
        has_old_state = self.path(version).with_suffix(".json").exists()
        is_state_pending = self._part_path(version, ".json").exists()
        are_weights_pending = self._part_path(version, ".safetensors").exists()
        return has_old_state and is_state_pending and not are_weights_pending

    def adopt(
        self,
        source: StoredFile,
        size_bytes: int,
        state: Mapping[str, Any],
        sync_also: Sequence[Callable[[], None]] = (),
    ) -> StoredVersion:
        """Copy a checked file as version 0, byte for byte, and `commit` it."""

        def copy(write: Write, _write_optimizer: Write) -> CheckedLayout:
            buffer = memoryview(bytearray(PIECE_BYTES))
            offset = 0
            while offset < size_bytes:
                count = source.readinto_at(offset, buffer[: min(PIECE_BYTES, size_bytes - offset)])
                if not count:
                    raise EOFError(f"the initial weights end after {offset} of {size_bytes} bytes")
                write(buffer[:count])
                offset += count
            return source.checked

        return self.commit(0, copy, state, sync_also)

    def _load(self, number: int) -> StoredVersion | Damage:
        """Return a version, or which of its files is damaged and how."""
        path = self.path(number)
        try:
            state = read_checkpoint_state(path)
        except (FileNotFoundError, ValueError):
            return Damage(number, f"{path.with_suffix('.json')} is damaged")
        try:
            size_bytes = path.stat().st_size
            if size_bytes != state["size_bytes"]:
                problem = f"{path} has {size_bytes} bytes instead of {state['size_bytes']}"
                return Damage(number, problem)
            checksum = state["base"]
            checked = _load_file(path, checksum)
            optimizer_layout = None
            if "optimizer" in state:
                optimizer_layout = _load_file(path.with_suffix(".optimizer"), state["optimizer"])
        except FileNotFoundError as error:
            return Damage(number, f"{error.filename} is missing")
        except ValueError as error:
            return Damage(number, str(error))
        sha256 = hash_file(path) if self._with_sha256 else ""
        return StoredVersion(
            number, path, checksum, size_bytes, checked, state, optimizer_layout, sha256
        )

    def _remove_unfinished(self, version: int) -> None:
        """Delete a partly written version, to leave room for the last events and the summary."""
        # The next start completes the renames.
        if self._is_half_renamed(version):
            return
        name = f"{version:06d}"
        # If a complete version was to be replaced, it stays.
        is_complete = (self._folder / f"{name}.json").exists()
        pattern = f"{name}.*.tmp" if is_complete else f"{name}.*"
        for unfinished in list(self._folder.glob(pattern)):
            with suppress(OSError):
                unfinished.unlink(missing_ok=True)

    def _remove_leftovers(self, *, after: int) -> None:
        """Remove temporary files, and the files of all versions later than ``after``."""
        for path in self._folder.iterdir():
            if path.suffix == ".tmp" or (path.stem.isdigit() and int(path.stem) > after):
                path.unlink()
        self._remove_retained(lambda number: number > after)

    def _remove_retained(self, is_obsolete: Callable[[int], bool]) -> None:
        for path in (self._folder / RETAINED).glob("[0-9]*.safetensors"):
            if path.stem.isdigit() and is_obsolete(int(path.stem)):
                path.unlink()

    def _prune(self, newest: int) -> None:
        """Remove the files of all but the last ``keep`` versions."""
        obsolete = []
        for name in os.listdir(self._folder):  # noqa: PTH208 - paths take several times as long
            number, _, extension = name.partition(".")
            is_final_name = extension != "" and "." not in extension
            if is_final_name and number.isdigit() and int(number) <= newest - self._keep:
                obsolete.append((extension, name))
        # "json" sorts first, so a crash in between leaves no JSON file without its weights.
        for _, name in sorted(obsolete):
            (self._folder / name).unlink()

    def _sync(self, *calls: Callable[[], None]) -> None:
        """Run the calls concurrently, so that the disk can batch them."""
        began = time.monotonic()
        others = [self._sync_threads.submit(call) for call in calls[1:]]
        try:
            calls[0]()
        finally:
            wait_all(others)
        self.waited_s += time.monotonic() - began


class _SyncedFile:
    """A file that is synced while it is being written, so that little is left to wait for.

    It is created by `create`, or else by the first `write`.
    """

    def __init__(self, path: Path, syncing: ThreadPoolExecutor) -> None:
        self._path = path
        self._file: io.FileIO | None = None
        self.size_bytes = 0
        self.digest = xxhash.xxh3_128()
        self._sync_threads = syncing
        self._pending: list[Future[None]] = []
        self._synced_bytes = 0

    def create(self) -> None:
        """Create the file, empty."""
        self._file = self._path.open("wb+", buffering=0)

    @property
    def exists(self) -> bool:
        """Whether the file has been created."""
        return self._file is not None

    @property
    def descriptor(self) -> int:
        """The descriptor of the file, once it exists."""
        assert self._file is not None
        return self._file.fileno()

    def write(self, piece: memoryview) -> None:
        """Append a piece."""
        if self._file is None:
            self.create()
        self.size_bytes += piece.nbytes
        self.digest.update(piece)  # while it is in the cache
        _write_all(self.descriptor, piece)
        if self.size_bytes - self._synced_bytes >= _SYNC_BYTES:
            self._pending.append(self._sync_threads.submit(sync_data, self.descriptor))
            self._synced_bytes = self.size_bytes

    def wait_for_syncs(self) -> None:
        """Wait for the syncs that were started.

        Raises
        ------
        OSError
            One has failed. The system reports that only once: a later fsync may succeed although
            data is lost.
        """
        pending = self._pending
        self._pending = []
        wait_all(pending)

    def close(self) -> None:
        """Close the file, once no sync uses its descriptor."""
        # Syncs are still pending only after another error, which is more informative than theirs.
        with suppress(OSError):
            self.wait_for_syncs()
        if self._file is not None:
            self._file.close()


def open_reader(path: Path) -> ReadAt:
    """Return a function that reads this file.

    The file stays open until the function is garbage collected, because an upload that outlasts its
    round still reads that round's global model.
    """
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)

    def read_at(offset: int, buffer: memoryview) -> int:
        return os.preadv(descriptor, [buffer], offset)

    weakref.finalize(read_at, os.close, descriptor)
    return read_at


def wait_all(futures: Iterable[Future[Any]]) -> None:
    """Wait for all futures, even if one fails, and then raise the first error."""
    errors = [future.exception() for future in futures]
    for error in errors:
        if error is not None:
            raise error


def _load_file(path: Path, checksum: str) -> CheckedLayout:
    """Read the tensors of a file. Raise ValueError if it is damaged."""
    if checksum_file(path) != checksum:
        raise ValueError(f"{path} does not match its checksum")
    with path.open("rb") as file:
        return _read_layout(file.fileno(), f"{path} is not valid")


def _read_layout(descriptor: int, problem: str) -> CheckedLayout:
    """Read the header of a file whose values were checked before they were written.

    Raise a ValueError that begins with ``problem`` if the header does not fit the file.
    """
    try:
        prefix = os.pread(descriptor, PREFIX_BYTES, 0)
        layout = Layout.from_header(os.pread(descriptor, header_size(prefix), 0))
    except InvalidHeaderError as error:
        raise ValueError(f"{problem}: {error}") from None
    if layout.file_bytes != os.fstat(descriptor).st_size:
        raise ValueError(f"{problem}: its length does not match its header")
    return CheckedLayout(layout)


def _write_all(descriptor: int, piece: memoryview) -> None:
    while piece.nbytes:
        written_bytes = os.write(descriptor, piece)
        piece = piece[written_bytes:]
