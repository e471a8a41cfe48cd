"""The process that runs a job's strategy (``fedcore strategy``).

It keeps nothing between steps: each message of the coordinator has the order, the global model, the
state and the replies, and the answer has the next ones. The strategy runs in the main thread.
Another thread serves the socket, and says where a strategy hangs.
"""

from __future__ import annotations

import os
import select
import socket
import sys
import threading
import time
import traceback
from concurrent.futures import Future, wait
from contextlib import suppress
from dataclasses import asdict
from functools import partial
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING, Any, NoReturn, TypeAlias, cast

from pydantic import TypeAdapter

from fedcore._util.process.frames import receive_frame, send_frame
from fedcore._util.process.log import log_failure
from fedcore._util.process.memory import keep_freed_memory
from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.protocol.strategy import StepOrder
from fedcore.strategy.errors import StrategyError, StrategyMistakeError
from fedcore.strategy.step import take_step
from fedcore.tasks.entrypoint import load_entrypoint
from fedcore.tasks.errors import (
    EntrypointError,
    InvalidParameterError,
    describe_error,
    locate_frame,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from fedcore.strategy.strategy import Strategy, StrategyContext

Frame: TypeAlias = "tuple[dict[str, Any], list[memoryview]]"

_ORDER = TypeAdapter(StepOrder)
_POLL_SECONDS = 0.5


def load_strategy(entrypoint: str, job_dir: Path | None) -> Callable[[StrategyContext], Strategy]:
    """Import a strategy's entrypoint, or raise `EntrypointError`."""
    return cast("Callable[[StrategyContext], Strategy]", load_entrypoint(entrypoint, job_dir))


def answer(
    head: Mapping[str, Any],
    files: Sequence[bytearray],
    job_dir: Path | None = None,
    data_dir: Path | None = None,
    spare: bytearray | None = None,
) -> Frame:
    """Take the step that a message orders, and return the answer.

    If the strategy fails, the answer has only an ``error``.
    """
    order = _ORDER.validate_python(head)
    try:
        given = [WeightsFile(file) for file in files]
        version, state = (given[position] if position < len(given) else None for position in (0, 1))
        result = take_step(
            load_strategy(order.entrypoint, job_dir),
            order,
            version,
            state,
            given[2:],
            data_dir,
            spare,
        )
    except BaseException as error:  # noqa: BLE001 - user code may even exit
        return {"error": explain(error, order)}, []
    results = [memoryview(content) for content in result.files.values()]
    return {"notes": asdict(result.notes), "results": list(result.files)}, [
        result.version.body,
        result.state.body,
        *results,
    ]


def explain(error: BaseException, order: StepOrder) -> str:
    """Return what a strategy has done wrong, with file and line.

    The traceback of an unexpected error is logged.
    """
    if isinstance(error, StrategyMistakeError):
        code = getattr(
            getattr(error.method, "__init__", None)
            if isinstance(error.method, type)
            else error.method,
            "__code__",
            None,
        )
        return (
            str(error)
            if code is None
            else f"{Path(code.co_filename).name}:{code.co_firstlineno} in {code.co_name}: {error}"
        )
    if isinstance(error, InvalidParameterError) and error.name in order.parameters:
        return str(error).replace("spec.task.", "spec.strategy.", 1)
    if isinstance(error, StrategyError | EntrypointError | InvalidParameterError):
        return str(error)
    log_failure("strategy_failed", error)
    return f"{describe_error(error)}: {error}".removesuffix(": ")


def serve(
    entrypoint: str, address: Path | int, job_dir: Path | None, data_dir: Path | None
) -> NoReturn:
    """Answer coordinators on a Unix socket with this path, or one coordinator on a connected socket
    with this descriptor.
    """
    calls: SimpleQueue[tuple[Future[Frame], Callable[[], Frame]]] = SimpleQueue()

    def submit(
        head: Mapping[str, Any], files: Sequence[bytearray], spare: bytearray | None
    ) -> Future[Frame]:
        future: Future[Frame] = Future()
        calls.put((future, partial(answer, head, files, job_dir, data_dir, spare)))
        return future

    keep_freed_memory()
    threading.Thread(target=_accept, args=(address, submit), name="socket", daemon=True).start()
    with suppress(EntrypointError):  # while the workers start; the first step reports an error
        load_strategy(entrypoint, job_dir)
    while True:
        # With a timeout, because a signal that arrives just before the wait, or in another thread,
        # does not end it.
        try:
            future, call = calls.get(timeout=_POLL_SECONDS)
        except Empty:
            continue
        future.set_result(call())
        del future, call


def _accept(address: Path | int, submit: Callable[..., Future[Frame]]) -> NoReturn:
    try:
        if isinstance(address, int):
            _converse(socket.socket(fileno=address), submit)
            _exit(0)
        address.unlink(missing_ok=True)
        listener = socket.socket(socket.AF_UNIX)
        listener.bind(str(address))
        # The coordinator's container may have another user; no one else has the folder.
        address.chmod(0o666)
        listener.listen()
        while True:
            _converse(listener.accept()[0], submit)
    except Exception as error:  # noqa: BLE001 - the main thread would wait forever
        log_failure("strategy_unreachable", error)
        _exit(1)


def _converse(connection: socket.socket, submit: Callable[..., Future[Frame]]) -> None:
    with connection, suppress(ConnectionError):
        files: list[bytearray] = []
        sent: object = None
        while True:
            head, files = receive_frame(connection, files)
            future, limit = submit(head, files, sent), head["timeout_seconds"]
            deadline = time.monotonic() + limit
            while not wait([future], _POLL_SECONDS).done:
                # The coordinator has gone, and only an exit stops user code.
                if select.select([connection], [], [], 0)[0]:
                    _exit(1)
                if time.monotonic() > deadline:
                    with suppress(ConnectionError):
                        send_frame(connection, {"error": _describe_hang(limit)})
                    _exit(1)
            send_frame(connection, *future.result())
            # The memory of the version, for the next one.
            sent = next((file.obj for file in future.result()[1]), None)


def _describe_hang(seconds: float) -> str:
    stack = traceback.extract_stack(sys._current_frames()[threading.main_thread().ident or 0])  # noqa: SLF001 - the documented way
    frame = locate_frame(stack)
    where = (
        "" if frame is None else f" at {Path(frame.filename).name}:{frame.lineno} in {frame.name}"
    )
    return f"still running{where} after {seconds:g} s (strategy.timeoutSeconds)"


def _exit(code: int) -> NoReturn:
    with suppress(OSError):
        sys.stdout.flush()
    os._exit(code)
