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
    EntrypointProblem,
    InvalidParameterError,
    describe_error,
    locate_frame,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from fedcore.strategy.strategy import Strategy, StrategyContext

Frame: TypeAlias = "tuple[dict[str, Any], list[memoryview]]"
Submit: TypeAlias = "Callable[[Mapping[str, Any], Sequence[bytearray], Any], Future[Frame]]"
"""Hands the head and the files of a message, and a spare buffer, to the main thread."""
Describe: TypeAlias = "Callable[[BaseException, StepOrder], str]"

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
    describe: Describe | None = None,
) -> Frame:
    """Take the step that a message orders, and return the answer.

    ``files`` has the version, the state and the replies, as far as they exist. The answer has the
    next version, the next state and the result files. If the strategy fails, it has only an
    ``error``, from ``describe`` or else from `explain`.
    """
    order = _ORDER.validate_python(head)
    try:
        remaining = map(WeightsFile, files)
        version = next(remaining, None)
        state = next(remaining, None)
        replies = list(remaining)
        strategy = load_strategy(order.entrypoint, job_dir)
        step = take_step(strategy, order, version, state, replies, data_dir, spare)
    except BaseException as error:  # noqa: BLE001 - user code may even exit
        return {"error": (describe or explain)(error, order)}, []
    answer_head = {"notes": asdict(step.notes), "results": list(step.files)}
    results = [memoryview(content) for content in step.files.values()]
    return answer_head, [step.version.body, step.state.body, *results]


def explain(error: BaseException, order: StepOrder) -> str:
    """Return what a strategy has done wrong, with file and line.

    The traceback of an unexpected error is logged.
    """
    if isinstance(error, StrategyMistakeError):
        return _explain_mistake(error)
    if isinstance(error, InvalidParameterError):
        return parameter_problem(error, order).describe()
    if isinstance(error, StrategyError | EntrypointError):
        return str(error)
    log_failure("strategy_failed", error)
    if not str(error):
        return describe_error(error)
    return f"{describe_error(error)}: {error}"


def explain_without_text(error: BaseException, order: StepOrder) -> str:
    """Return the same for a job's status. The text of an unexpected error may quote the data."""
    if isinstance(error, StrategyMistakeError | InvalidParameterError | StrategyError):
        return explain(error, order)
    log_failure("strategy_failed", error)
    what = error.message if isinstance(error, EntrypointError) else describe_error(error)
    return f"{what}; its text is in the log of the coordinator's pod"


def parameter_problem(error: InvalidParameterError, order: StepOrder) -> EntrypointProblem:
    """Attribute an invalid parameter to the strategy or to the task; a strategy may read both."""
    if error.name in order.parameters:
        return EntrypointProblem(error.explanation, error.name, section="strategy")
    return EntrypointProblem(error.explanation, error.name, section="task")


def _explain_mistake(error: StrategyMistakeError) -> str:
    """Return the error's message, preceded by the location of the method that is at fault."""
    method = error.method
    if isinstance(method, type):
        method = getattr(method, "__init__", None)
    code = getattr(method, "__code__", None)
    if code is None:
        return str(error)
    return f"{Path(code.co_filename).name}:{code.co_firstlineno} in {code.co_name}: {error}"


def serve(
    entrypoint: str,
    address: Path | int,
    job_dir: Path | None,
    data_dir: Path | None,
    describe: Describe = explain,
) -> NoReturn:
    """Answer the messages of coordinators.

    ``address`` is the path of a Unix socket to listen on, or the descriptor of a socket that is
    already connected to the only coordinator. ``describe`` says what it is told of an error.
    """
    calls: SimpleQueue[tuple[Future[Frame], Callable[[], Frame]]] = SimpleQueue()

    def submit(
        head: Mapping[str, Any], files: Sequence[bytearray], spare: bytearray | None
    ) -> Future[Frame]:
        """Queue a step for the main thread, and return the future of its answer."""
        future: Future[Frame] = Future()
        run_step = partial(answer, head, files, job_dir, data_dir, spare, describe)
        calls.put((future, run_step))
        return future

    keep_freed_memory()
    threading.Thread(target=_accept, args=(address, submit), name="socket", daemon=True).start()
    # Import the strategy now, while the workers start. If that fails, the first step tries again
    # and reports the error.
    with suppress(EntrypointError):
        load_strategy(entrypoint, job_dir)

    # Run the steps that the socket's thread queues with `submit`.
    while True:
        # Wait with a timeout, so that Python can handle a signal that has arrived just before the
        # wait, or in another thread. Such a signal does not interrupt the wait.
        try:
            future, call = calls.get(timeout=_POLL_SECONDS)
        except Empty:
            continue
        future.set_result(call())
        del future, call  # they hold the files of this step


def _accept(address: Path | int, submit: Submit) -> NoReturn:
    """Serve one connection after the other. This is the socket's thread."""
    try:
        # An integer is a socket that is already connected to the only coordinator.
        if isinstance(address, int):
            _converse(socket.socket(fileno=address), submit)
            _exit(0)
        address.unlink(missing_ok=True)
        listener = socket.socket(socket.AF_UNIX)
        listener.bind(str(address))
        # Let every user connect, because the coordinator's container may run as another user. Only
        # the coordinator and the strategy have access to this folder.
        address.chmod(0o666)
        listener.listen()
        while True:
            connection, _ = listener.accept()
            _converse(connection, submit)
    except Exception as error:  # noqa: BLE001 - the main thread would wait forever
        log_failure("strategy_unreachable", error)
        _exit(1)


def _converse(connection: socket.socket, submit: Submit) -> None:
    """Answer the messages of one coordinator, until it disconnects."""
    with connection, suppress(ConnectionError):
        files: list[bytearray] = []
        spare: object = None
        while True:
            head, files = receive_frame(connection, files)
            future = submit(head, files, spare)
            _wait_for_step(future, connection, head["timeout_seconds"])
            send_frame(connection, *future.result())
            spare = _memory_of_version(future.result())


def _wait_for_step(future: Future[Frame], connection: socket.socket, timeout: float) -> None:
    """Wait for the main thread's answer, or end the process if it is no longer needed or too late.

    Only an exit can stop the user's code.
    """
    deadline = time.monotonic() + timeout
    while not wait([future], _POLL_SECONDS).done:
        # The coordinator sends nothing while it waits, so a readable socket has been closed.
        readable, _, _ = select.select([connection], [], [], 0)
        if readable:
            _exit(1)
        if time.monotonic() > deadline:
            with suppress(ConnectionError):
                send_frame(connection, {"error": _describe_hang(timeout)})
            _exit(1)


def _memory_of_version(sent: Frame) -> object:
    """Return the buffer of the version in an answer, so that the next version can reuse it."""
    _, files = sent
    return files[0].obj if files else None


def _describe_hang(seconds: float) -> str:
    main_frame = sys._current_frames()[threading.main_thread().ident or 0]  # noqa: SLF001 - the documented way
    frame = locate_frame(traceback.extract_stack(main_frame))
    where = ""
    if frame is not None:
        where = f" at {Path(frame.filename).name}:{frame.lineno} in {frame.name}"
    return f"still running{where} after {seconds:g} s (strategy.timeoutSeconds)"


def _exit(code: int) -> NoReturn:
    with suppress(OSError):
        sys.stdout.flush()
    os._exit(code)
