"""The coordinator's side of ``spec.strategy``: it reduces the replies as usual, and a separate
process turns them into the next request.
"""

from __future__ import annotations

import asyncio
import io
import socket
import subprocess
import sys
import time
from contextlib import suppress
from dataclasses import asdict, replace
from functools import partial
from typing import TYPE_CHECKING, Any

from pydantic import TypeAdapter

from fedcore._util.files.sync import sync_directory, write_atomically
from fedcore._util.process.frames import receive_frame, send_frame
from fedcore._util.process.memory import keep_freed_memory
from fedcore._util.text import first_names
from fedcore.aggregation.tensors.dtypes import DtypeKind, dtype_of
from fedcore.aggregation.tensors.errors import WeightsFormatError
from fedcore.aggregation.tensors.model_file import CheckedLayout, memory_reader, read_exactly
from fedcore.aggregation.tensors.request import RequestFile
from fedcore.aggregation.tensors.validation import PIECE_BYTES, assume_zeros, check_file
from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.coordinator.aggregator import Aggregator, WrittenVersion
from fedcore.coordinator.errors import StrategyFailedError
from fedcore.privacy.secure_aggregation.encoding import UploadFormat, exact_digits
from fedcore.protocol.strategy import FILE_NAME, NOTES, ORDER, RoundNotes, StepOrder

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from pathlib import Path

    from fedcore.aggregation.tensors.model_file import StoredFile, UpdateFile, Write
    from fedcore.coordinator.storage.checkpoints import StoredVersion

_ORDER, _NOTES = TypeAdapter(StepOrder), TypeAdapter(RoundNotes)
_GRACE_SECONDS = 10.0
"""How long the coordinator waits beyond a step's time limit, so that the strategy's process can
report where it hangs."""
_CONNECT_SECONDS = 0.2


class StrategyProcess:
    """A connection to ``fedcore strategy``.

    It starts that process itself, unless ``path`` names the socket of a running one.

    ``descriptor`` is a connected socket, which is used until its process dies.
    """

    def __init__(self, entrypoint: str, path: Path | None, descriptor: int | None = None) -> None:
        self._entrypoint, self._path = entrypoint, path
        self._child: subprocess.Popen[bytes] | None = None
        self._closed = False
        self._received: list[bytearray] = []
        self._connection: socket.socket | None = None
        if descriptor is not None:
            self._connection = socket.socket(fileno=descriptor)
        elif path is None:
            self._connection = self._spawn()

    def call(
        self, order: StepOrder, files: Sequence[Path | memoryview]
    ) -> tuple[dict[str, Any], list[bytearray]]:
        """Run one step of the strategy, and return the header and files of its answer.

        If the process dies, retry once with a new one.

        Raises
        ------
        StrategyFailedError
            The step timed out, or the process died twice.
        """
        limit = order.timeout_seconds + _GRACE_SECONDS
        for _ in range(2):
            try:
                connection = self._connection = self._connection or self._connect(
                    time.monotonic() + limit
                )
                connection.settimeout(limit)
                send_frame(connection, asdict(order), files)
                head, self._received = receive_frame(connection, self._received)
                return head, self._received  # noqa: TRY300 - next to the call
            except TimeoutError:
                self._disconnect()
                raise StrategyFailedError(
                    f"no answer within {order.timeout_seconds:g} s (strategy.timeoutSeconds)"
                ) from None
            except ConnectionError:
                self._disconnect()
        raise StrategyFailedError(
            "its process died twice; it may have run out of memory, or a library may have crashed"
        )

    def close(self) -> None:
        """End the process. Any thread may call this, also during a step."""
        self._closed = True
        self._disconnect()

    def _connect(self, deadline: float) -> socket.socket:
        while not self._closed:
            if self._path is None:
                return self._spawn()
            connection = socket.socket(socket.AF_UNIX)
            if connection.connect_ex(str(self._path)) == 0:
                return connection
            connection.close()
            if time.monotonic() > deadline:
                raise StrategyFailedError(
                    f"nothing is listening on {self._path}; see the log of the strategy's container"
                )
            time.sleep(_CONNECT_SECONDS)
        raise ConnectionAbortedError

    def _spawn(self) -> socket.socket:
        own, other = socket.socketpair()
        with other:
            command = [
                sys.executable,
                "-P",
                "-u",
                "-m",
                "fedcore.cli.main",
                "strategy",
                self._entrypoint,
                "--socket-fd",
                str(other.fileno()),
            ]
            self._child = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, pass_fds=[other.fileno()]
            )
        return own

    def _disconnect(self) -> None:
        connection, child, self._connection, self._child = self._connection, self._child, None, None
        if connection is not None:
            with connection, suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)
        if child is not None:
            child.kill()
            child.wait()


class StrategyAggregator(Aggregator):
    """Passes each aggregate to the strategy, and stores the result as the next version.

    The strategy's state is checkpointed in the same way as a server optimizer's.

    Parameters
    ----------
    process : StrategyProcess
    results : Path
        Folder for the strategy's files.
    seed_secret : str
        Secret from which the strategy's random numbers are derived if they must not be predictable.
    *arguments
        Those of `Aggregator`.
    """

    def __init__(
        self, process: StrategyProcess, results: Path, seed_secret: str, *arguments: Any
    ) -> None:
        super().__init__(*arguments)
        keep_freed_memory()  # requests and replies change their size from round to round
        self._process, self._results, self._seed_secret = process, results, seed_secret
        self._aggregate = io.BytesIO()
        """Buffer for the aggregate. It is reused, because allocating fresh memory in each round is
        slow."""

    def shut(self) -> None:
        """End the strategy's process, and stop the threads."""
        self._process.close()
        super().shut()

    async def renew_request(
        self, state: Mapping[str, Any], sync: Callable[[], None]
    ) -> WrittenVersion:
        """Replace the current version by the request that the strategy now makes from the same
        state, and start the round from it.

        Raises
        ------
        OSError, StrategyFailedError
            The version cannot be written, or the strategy has failed.
        """
        old, began, waited = self._stored, time.monotonic(), self._versions.waited_s
        assert old is not None
        state = {
            **state,
            ORDER: state[ORDER] | {"renews_request": True, "metrics": old.state[NOTES]["metrics"]},
        }

        def write() -> WrittenVersion:
            stored = self._step(old.version, state, [old.path, old.optimizer_path], [sync])
            return WrittenVersion(
                stored,
                0.0,
                time.monotonic() - began,
                self._versions.waited_s - waited,
                self._hash(stored.path),
            )

        written = await asyncio.get_running_loop().run_in_executor(self._thread, write)
        self.begin(written.stored)
        return written

    def _store_initial(self, file: StoredFile | None, state: Mapping[str, Any]) -> StoredVersion:
        return self._step(0, state, [] if file is None else [_read(file)], [])

    def _store(
        self,
        version: int,
        state: Mapping[str, Any],
        last: Sequence[UpdateFile],
        sync: Callable[[], None],
    ) -> tuple[StoredVersion, float]:
        assert self._aggregation is not None
        assert self._stored is not None
        self._aggregate.seek(0)
        if not self.any_length:
            self._aggregation.finish(self._append, last=last)
        else:  # nothing is added up, so the blank reply stands in for the aggregate
            assert self.base is not None
            self._append(_read(self.base))
        summed = time.monotonic()
        each = (
            sorted([*(one.file for one in self._kept), *last], key=lambda update: update.index)
            if self._keeps_updates
            else []
        )
        with self._aggregate.getbuffer() as whole, whole[: self._aggregate.tell()] as aggregate:
            return self._step(
                version,
                state,
                [self._stored.path, self._stored.optimizer_path, aggregate, *map(_read, each)],
                [sync],
            ), summed

    def _append(self, piece: memoryview) -> None:
        self._aggregate.write(piece)

    def _step(
        self,
        version: int,
        state: Mapping[str, Any],
        files: Sequence[Path | memoryview],
        sync: Sequence[Callable[[], None]],
    ) -> StoredVersion:
        order = replace(
            _ORDER.validate_python(state[ORDER]), round=version, seed_secret=self._seed_secret
        )
        head, given = self._process.call(order, files)
        if "error" in head:
            raise StrategyFailedError(str(head["error"]))
        try:  # validate the answer: it comes from user code, which must not write arbitrary files
            notes, (model, own, *contents) = (
                _NOTES.validate_python(head["notes"]),
                (memoryview(body) for body in given),
            )
            results = dict(zip(head["results"], contents, strict=True))
            request = RequestFile.read(WeightsFile(given[0]))
            # Replies to a request are added to its blank reply, so only a plain model is the base
            # of a sum.
            checked = (
                check_file(memory_reader(model), model.nbytes, any_values=True)
                if request is None
                else _check_request(request)
            )
            if not (isinstance(checked, CheckedLayout) and all(map(FILE_NAME.fullmatch, results))):
                raise ValueError(getattr(checked, "detail", "invalid file name"))  # noqa: TRY301 - one message for all cases
        except (KeyError, TypeError, ValueError, WeightsFormatError) as error:
            raise StrategyFailedError(f"its answer cannot be stored: {error}") from None
        if request is not None and notes.needs_all:
            self._check_exact(request)
        # Write them before the checkpoint: after it, a restart does not repeat the step.
        for name, content in results.items():
            self._results.mkdir(exist_ok=True)
            write_atomically(self._results / name, content)
        if results:
            sync_directory(self._results)

        def write_body(write: Write, write_state: Write) -> CheckedLayout:
            # The first model and a renewed request have no base, and the result of Done is not
            # rounded: workers download these in full.
            if (
                self._download is None
                or version == 0
                or order.renews_request
                or notes.done is not None
            ):
                # An earlier attempt at this round may have left one.
                self._versions.step_path(version).unlink(missing_ok=True)
                written = _write_model(checked, model[: checked.layout.header_bytes], model, write)
            else:
                header = memoryview(checked.layout.encode())
                written = self._write_rounded(
                    version, checked.layout, partial(_write_model, checked, header, model), write
                )
            write_state(own)
            return written

        kept = {name: value for name, value in state.items() if name != ORDER}
        return self._versions.create(version, write_body, {**kept, NOTES: asdict(notes)}, sync)

    def _check_exact(self, request: RequestFile) -> None:
        """Refuse a sum over all clients that secure aggregation would round.

        Its small values would be lost without notice.
        """
        sections = (
            ()
            if self._encoding is None
            else UploadFormat(request.reply_layout, self._encoding).sections
        )
        if rounded := [
            one.tensor.name
            for one in sections
            if one.scale is not None and request.call.reply[one.tensor.name].reduce == "sum"
        ]:
            dtypes = ((dtype_of(one.tensor), one.tensor.values) for one in sections)
            needed = sum(
                4 * exact_digits(dtype) * values
                for dtype, values in dtypes
                if dtype.kind is DtypeKind.FLOAT
            )
            raise StrategyFailedError(
                f"secure aggregation would round the sum of {first_names(rounded, 5)} from "
                f"{request.call.method}(); start a new run with a transport.exactBytes of at "
                f"least {needed}"
            )


def _check_request(request: RequestFile) -> CheckedLayout:
    for tensor in request.file.layout.tensors:
        if (
            tensor.dtype == "BOOL"
            and request.file.tensor(tensor.name).view("u1").max(initial=0) > 1
        ):
            raise ValueError(f"tensor {tensor.name!r} has dtype bool, but bytes other than 0 and 1")
    return assume_zeros(request.file.layout)


def _write_model(
    checked: CheckedLayout, header: memoryview, model: memoryview, write: Write
) -> CheckedLayout:
    """Write ``header`` and then the tensors of the file ``model``, in pieces, so that syncing
    overlaps with writing.
    """
    write(header)
    for start in range(checked.layout.header_bytes, model.nbytes, PIECE_BYTES):
        write(model[start : start + PIECE_BYTES])
    return checked


def _read(file: StoredFile) -> memoryview:
    body = memoryview(bytearray(file.checked.layout.file_bytes))
    read_exactly(file.readinto_at, 0, body)
    return body
