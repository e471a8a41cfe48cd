"""The process that a launcher starts: it starts the child, measures it, and relays its messages.

It is outside of the sandbox, and runs none of the job's code. It knows no key and no policy.
"""

from __future__ import annotations

import os
import shutil
import signal
import sys
import threading
from contextlib import closing, suppress
from pathlib import Path
from queue import SimpleQueue

from fedcore._util.files.guarded_path import GuardedPath
from fedcore._util.text import printable
from fedcore.client.errors import WorkerExitError
from fedcore.client.exit_status import PublicCause
from fedcore.version import build_version
from fedcore_studies.sandbox import channel
from fedcore_studies.sandbox.launcher import slurm
from fedcore_studies.sandbox.launcher.line import (
    MAX_PROBLEM_CHARS,
    SETUP,
    Abort,
    Failed,
    Line,
    Relayed,
    Started,
    Warned,
)
from fedcore_studies.sandbox.process import ChildSetup, TaskProcess, reject_reply

_COPY_BYTES = 2**20


def keep(line: Line, folder: Path) -> None:
    """Run the child of the allocation with this folder, until the worker closes the line."""
    signal.signal(signal.SIGTERM, lambda *_: _tell_if_possible(line, Warned()))
    try:
        with closing(_start_child(folder)) as child:
            line.tell(Started(version=build_version(), memory_bytes=child.memory_bytes))
            _relay_messages(line, child)
    except WorkerExitError as error:
        status = error.status
        problem = printable(status.specifics or status.message_with_detail)
        failed = {"problem": problem[:MAX_PROBLEM_CHARS], "cause": status.cause}
        _tell_if_possible(line, Failed.model_validate(failed))


def _tell_if_possible(line: Line, notice: Warned | Failed) -> None:
    with suppress(BrokenPipeError):  # the worker has gone
        line.tell(notice)


def _start_child(folder: Path) -> TaskProcess:
    """Check that this machine can run the child, and start it."""
    fault = slurm.find_fault(folder.name, os.environ)
    if fault:
        raise WorkerExitError.invalid(fault, PublicCause.LAUNCHER)
    _require_shared(folder / SETUP, "set launcher.folder to a folder that the nodes share")
    setup = ChildSetup.model_validate_json((folder / SETUP).read_bytes())
    for path in setup.readable:
        _require_shared(path, "keep the dataset in a folder that the nodes have at the same path")

    devices = slurm.select_devices(setup.settings.devices, os.environ)
    settings = setup.settings.model_copy(update={"devices": tuple(devices)})
    variables = slurm.child_variables(os.environ, is_confined=settings.enabled)
    os.environ.clear()
    os.environ.update(variables)
    setup = setup.model_copy(update={"settings": settings})
    return TaskProcess(setup, folder / "sandbox", log_line=_pass_on)


def _require_shared(path: Path, remedy: str) -> None:
    if not os.access(path, os.R_OK):
        message = f"the node {os.uname().nodename} cannot read {path}; {remedy}"
        raise WorkerExitError.invalid(message, PublicCause.LAUNCHER)


def _pass_on(output: str) -> None:
    """Send a line of the child's output to the worker, which logs it."""
    with suppress(BrokenPipeError):
        print(output, file=sys.stderr, flush=True)


def _relay_messages(line: Line, child: TaskProcess) -> None:
    """Give each message to the child, and return one reply for it, so that it cannot flood us."""
    messages: SimpleQueue[Relayed | None] = SimpleQueue()
    threading.Thread(target=_listen, args=[line, child, messages], daemon=True).start()
    while (message := messages.get()) is not None:
        try:
            with line.open(message) as file, child.connection.makefile("wb") as to_child:
                shutil.copyfileobj(file, to_child, _COPY_BYTES)
            line.relay(channel.read_pieces(child.connection, child.memory_bytes))
        except ConnectionError:
            raise child.explain_end() from None
        except OSError as error:
            raise WorkerExitError.invalid(f"cannot use launcher.folder: {error}") from None
        except ValueError as error:
            raise reject_reply(str(error)) from None


def _listen(line: Line, child: TaskProcess, messages: SimpleQueue[Relayed | None]) -> None:
    """Queue the worker's messages, and end the child when the worker has gone."""
    # A thread that is still reading `sys.stdin` at the exit would abort the interpreter.
    with open(os.dup(0), "rb") as from_worker:  # noqa: PTH123 - it is a descriptor
        for text in from_worker:
            notice = line.parse(text)
            if isinstance(notice, Abort):
                child.kill()
            elif isinstance(notice, Relayed):
                messages.put(notice)
    child.hang_up()
    messages.put(None)


def main() -> None:
    """Keep a child. The arguments are the line's marker and the allocation's folder."""
    marker = sys.argv[1]
    folder = Path(sys.argv[2])
    with open(os.dup(1), "wb", buffering=0) as to_worker:  # noqa: PTH123 - it is a descriptor
        keep(Line(marker, to_worker, GuardedPath(folder), is_worker=False), folder)


if __name__ == "__main__":
    main()
