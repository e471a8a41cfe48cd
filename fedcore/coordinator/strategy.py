"""The coordinator's side of ``spec.strategy``.

It reduces the replies as usual, and a separate process turns the result into the next request.
"""

from __future__ import annotations

import io
import socket
import subprocess
import sys
import time
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any

from pydantic import TypeAdapter

from fedcore._util.files.sync import write_atomically
from fedcore._util.process.frames import receive_frame, send_frame
from fedcore.aggregation.tensors.errors import WeightsFormatError
from fedcore.aggregation.tensors.model_file import CheckedLayout, ClientReply, read_exactly
from fedcore.aggregation.tensors.request import RequestFile
from fedcore.aggregation.tensors.validation import PIECE_BYTES
from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.coordinator.aggregator import Aggregator, CheckpointResult
from fedcore.coordinator.errors import StrategyFailedError
from fedcore.protocol.strategy import FILE_NAME, NOTES, ORDER, RoundNotes, StepOrder
from fedcore.sums.feature import TOTALS

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from pathlib import Path

    from fedcore.aggregation.tensors.model_file import StoredFile, UpdateFile, Write
    from fedcore.coordinator.storage.checkpoints import StoredVersion

_ORDER = TypeAdapter(StepOrder)
_NOTES = TypeAdapter(RoundNotes)
_GRACE_SECONDS = 10.0
"""How long the coordinator waits beyond a step's time limit, so that the strategy's process can
report where it hangs."""
_CONNECT_SECONDS = 0.2
_ATTEMPTS = 2


class StrategyProcess:
    """A connection to ``fedcore strategy``.

    It starts that process itself, unless ``path`` names the socket of a running one.

    ``descriptor`` is a connected socket, which is used until its process dies.
    """

    def __init__(self, entrypoint: str, path: Path | None, descriptor: int | None = None) -> None:
        self._entrypoint = entrypoint
        self._path = path
        self._child: subprocess.Popen[bytes] | None = None
        self._closed = False
        self._received: list[bytearray] = []
        """The files of the last answer, whose memory is reused for the next."""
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
        timeout_seconds = order.timeout_seconds + _GRACE_SECONDS
        for _ in range(_ATTEMPTS):
            try:
                return self._exchange(order, files, timeout_seconds)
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

    def _exchange(
        self, order: StepOrder, files: Sequence[Path | memoryview], timeout_seconds: float
    ) -> tuple[dict[str, Any], list[bytearray]]:
        # A local name, because `close` may reset the attribute from another thread.
        connection = self._connection or self._connect(time.monotonic() + timeout_seconds)
        self._connection = connection
        connection.settimeout(timeout_seconds)
        send_frame(connection, asdict(order), files)
        header, self._received = receive_frame(connection, self._received)
        return header, self._received

    def close(self) -> None:
        """End the process. Any thread may call this, also during a step."""
        self._closed = True
        self._disconnect()

    def _connect(self, deadline: float) -> socket.socket:
        """Start a process, or wait until the running one accepts a connection."""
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
        """Start ``fedcore strategy`` as a child process, and return a socket connected to it."""
        parent_end, child_end = socket.socketpair()
        with child_end:
            command = [
                sys.executable,
                "-P",  # do not put the working directory on the import path
                "-u",  # do not buffer the output
                "-m",
                "fedcore.cli.main",
                "strategy",
                self._entrypoint,
                "--socket-fd",
                str(child_end.fileno()),
            ]
            self._child = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, pass_fds=[child_end.fileno()]
            )
        return parent_end

    def _disconnect(self) -> None:
        connection = self._connection
        child = self._child
        self._connection = None
        self._child = None
        if connection is not None:
            with connection, suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)
        if child is not None:
            child.kill()
            child.wait()


@dataclass(frozen=True, slots=True)
class _StepAnswer:
    """The validated answer to one step of a strategy."""

    notes: RoundNotes
    model: memoryview
    """The file that workers download next."""
    checked: CheckedLayout
    request: RequestFile | None
    """The request in that file; None if it only has a model to train."""
    strategy_state: memoryview
    results: dict[str, memoryview]
    """Files for the folder of results, by name."""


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
        self._process = process
        self._results = results
        self._seed_secret = seed_secret
        self._aggregate_buffer = io.BytesIO()
        """Buffer for the aggregate. It is reused, because allocating fresh memory in each round is
        slow."""

    def shut(self) -> None:
        """End the strategy's process, and stop the threads."""
        self._process.close()
        super().shut()

    async def renew_request(
        self, state: Mapping[str, Any], sync: Callable[[], None]
    ) -> CheckpointResult:
        """Have the strategy make its request again, and start the round from the new one.

        The new request replaces the current version, and is made from the same state.

        Raises
        ------
        OSError, StrategyFailedError
            The version cannot be written, or the strategy has failed.
        """
        current = self._stored
        assert current is not None
        renewal = {"renews_request": True, "metrics": current.state[NOTES]["metrics"]}
        state = {**state, ORDER: state[ORDER] | renewal}
        files = [current.path, current.algorithm_state_path]
        result = await self._store_in_thread(
            lambda: self._step(current.version, state, files, [sync])
        )
        self.begin(result.stored)
        return result

    def _store_initial(
        self, file: StoredFile | None, state: Mapping[str, Any], sync: Callable[[], None]
    ) -> StoredVersion:
        files = [] if file is None else [_read_into_memory(file)]
        return self._step(0, state, files, [sync])

    def _reduce_and_commit(
        self,
        version: int,
        state: Mapping[str, Any],
        last_files: list[UpdateFile],
        sync: Callable[[], None],
    ) -> tuple[StoredVersion, float]:
        """Write the reducer's result to memory, and commit what the strategy makes of it."""
        assert self._stored is not None
        plan = self.plan
        # Every round reuses the buffer, and overwrites it from its start.
        self._aggregate_buffer.seek(0)
        if plan.concatenates:
            # Nothing is added up, so `plan.base`, the request's blank reply, stands in for the
            # aggregate.
            self._append_to_aggregate(_read_into_memory(plan.base))
        else:
            plan.reducer.finish(self._append_to_aggregate, last=last_files)
        aggregated_at = time.monotonic()
        state = self._with_lost_precision(version, state)

        replies = []
        if plan.keeps_replies:
            replies = sorted(self._retained_files() + last_files, key=lambda reply: reply.index)
        if plan.has_bundles:
            state = {**state, ORDER: state[ORDER] | _describe_clients(replies)}
        # Release both views afterwards, or the buffer could not grow in a later round.
        with (
            self._aggregate_buffer.getbuffer() as buffer,
            buffer[: self._aggregate_buffer.tell()] as aggregate,
        ):
            files: list[Path | memoryview] = [
                self._stored.path,
                self._stored.algorithm_state_path,
                aggregate,
            ]
            files += [_read_into_memory(reply) for reply in replies]
            stored = self._step(version, state, files, [sync])
        return stored, aggregated_at

    def _append_to_aggregate(self, piece: memoryview) -> None:
        self._aggregate_buffer.write(piece)

    def _step(
        self,
        version: int,
        state: Mapping[str, Any],
        files: Sequence[Path | memoryview],
        sync: Sequence[Callable[[], None]],
    ) -> StoredVersion:
        """Run one step of the strategy on these files, and commit its answer as a version."""
        order = _ORDER.validate_python(state[ORDER])
        order = replace(order, round=version, seed_secret=self._seed_secret)
        header, answer_files = self._process.call(order, files)
        if "error" in header:
            raise StrategyFailedError(str(header["error"]))
        try:
            answer = _parse_answer(header, answer_files, state.get(TOTALS, ""))
        except (KeyError, TypeError, ValueError, WeightsFormatError) as error:
            raise StrategyFailedError(f"its answer cannot be stored: {error}") from None
        if answer.request is not None and answer.notes.needs_all:
            self._scheme.check_request(answer.request)

        # Write the results before the checkpoint: after it, a restart does not repeat the step.
        self._write_results(answer.results)

        # If the job compresses downloads, the model is rounded so that it can be sent as a delta.
        # The first model and a renewed request have no base for a delta, and a strategy's final
        # result (`done`) stays exact: workers download these in full.
        has_base = version > 0 and not order.renews_request
        is_rounded = self._compresses_downloads and has_base and answer.notes.done is None

        def write_body(write: Write, write_state: Write) -> CheckedLayout:
            checked = self._write_answer(version, answer, write, is_rounded=is_rounded)
            write_state(answer.strategy_state)
            return checked

        # In the checkpoint, the strategy's notes replace the order that it has now carried out.
        new_state = {name: value for name, value in state.items() if name != ORDER}
        new_state[NOTES] = asdict(answer.notes)
        return self._versions.commit(version, write_body, new_state, sync)

    def _write_results(self, results: Mapping[str, memoryview]) -> None:
        if not results:
            return
        self._results.mkdir(exist_ok=True)
        for name, content in results.items():
            write_atomically(self._results / name, content)

    def _write_answer(
        self, version: int, answer: _StepAnswer, write: Write, *, is_rounded: bool
    ) -> CheckedLayout:
        """Write the model of an answer, as it is or rounded for ``transport.compression``."""
        layout = answer.checked.layout
        if is_rounded:
            header = memoryview(layout.encode())
            write_model = partial(_write_model, answer.checked, header, answer.model)
            return self._write_rounded(version, layout, write_model, write)
        # An earlier attempt at this round may have left a delta.
        self._versions.step_path(version).unlink(missing_ok=True)
        header = answer.model[: layout.header_bytes]
        return _write_model(answer.checked, header, answer.model, write)


def _describe_clients(files: Sequence[UpdateFile]) -> dict[str, Any]:
    """Return the fields of a `StepOrder` that only the bundles of a simulation reveal."""
    replies = [file for file in files if isinstance(file, ClientReply)]
    return {
        "clients": [reply.index for reply in replies],
        "client_samples": [reply.reported_samples for reply in replies],
        "client_metrics": [reply.metrics for reply in replies],
    }


def _parse_answer(
    header: Mapping[str, Any], files: Sequence[bytearray], totals: str
) -> _StepAnswer:
    """Validate a strategy's answer. It comes from user code, which must not write arbitrary files.

    Its model gets the ``totals`` of the job's sums across sites.

    Raises
    ------
    KeyError, TypeError, ValueError, WeightsFormatError
        The answer is invalid.
    """
    notes = _NOTES.validate_python(header["notes"])
    model_bytes, strategy_state, *contents = files
    named_contents = zip(header["results"], contents, strict=True)
    results = {name: memoryview(content) for name, content in named_contents}
    layout = WeightsFile(model_bytes).layout
    if layout.totals != totals:
        model_bytes = (
            bytearray(layout.with_totals(totals).encode()) + model_bytes[layout.header_bytes :]
        )
    model = memoryview(model_bytes)
    model_file = WeightsFile(model_bytes)
    request = RequestFile.read(model_file)
    checked = _check_model(model_file)
    if not all(FILE_NAME.fullmatch(name) for name in results):
        raise ValueError("invalid file name")
    return _StepAnswer(notes, model, checked, request, memoryview(strategy_state), results)


def _check_model(file: WeightsFile) -> CheckedLayout:
    """Check a strategy's model or request, whose numbers may have any values."""
    for tensor in file.layout.tensors:
        if tensor.dtype != "BOOL":
            continue
        largest_byte = file.tensor(tensor.name).view("u1").max(initial=0)
        if largest_byte > 1:
            raise ValueError(f"tensor {tensor.name!r} has dtype bool, but bytes other than 0 and 1")
    return CheckedLayout(file.layout)


def _write_model(
    checked: CheckedLayout, header: memoryview, model: memoryview, write: Write
) -> CheckedLayout:
    """Write ``header`` and then the tensors of the file ``model``.

    They are written in pieces, so that syncing overlaps with writing.
    """
    write(header)
    for start in range(checked.layout.header_bytes, model.nbytes, PIECE_BYTES):
        write(model[start : start + PIECE_BYTES])
    return checked


def _read_into_memory(file: StoredFile) -> memoryview:
    body = memoryview(bytearray(file.checked.layout.file_bytes))
    read_exactly(file.readinto_at, 0, body)
    return body
