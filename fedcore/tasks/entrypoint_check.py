"""Check a task's entrypoint before a run.

The check runs in a subprocess, so the caller never imports the task and survives a crash.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import tempfile
from dataclasses import asdict, replace
from importlib.machinery import PathFinder
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Literal, NoReturn

from pydantic import BaseModel

from fedcore._util.installation import is_analysis
from fedcore._util.process.launcher import (
    ANALYSES,
    Command,
    Launcher,
    share_with_later_processes,
    shareable_libraries,
)
from fedcore._util.process.log import log_event
from fedcore.protocol.work_terms import WorkTerms  # noqa: TC001 - pydantic reads the annotations
from fedcore.tasks.context import Context
from fedcore.tasks.entrypoint import CHECK, load_entrypoint
from fedcore.tasks.errors import EntrypointError, EntrypointProblem, InvalidParameterError

if TYPE_CHECKING:
    from collections.abc import Sequence

CONTEXT = "context.json"
_RESULT = "result.json"
_OUTPUT = "output"
_AGAIN: Final = "again"
"""The result of a check that has to be repeated."""
_MAX_MESSAGE_CHARS = 8192


def check_entrypoint(
    entrypoint: str,
    search_dir: Path | None = None,
    timeout: float = 60.0,
    *,
    context: Context | None = None,
    launcher: Launcher | None = None,
) -> EntrypointProblem | None:
    """Import an entrypoint, and return what is wrong with it, or None.

    Parameters
    ----------
    entrypoint, search_dir
        As for `load_entrypoint`.
    timeout : float
        Seconds after which the check is abandoned with a warning. Importing large libraries from a
        cold disk can take minutes.
    context : Context or None
        Context of worker 0, to run the entrypoint's own check (`checked_by`) as well.
    launcher : Launcher or None
        The launcher of the workers. If the task imports a library that the launcher can preload, it
        is preloaded and the check restarts.
    """
    # Our own code is safe to import here, which saves starting an interpreter.
    if launcher is None and search_dir is None and is_analysis(entrypoint):
        return _find_problem(entrypoint, None, context)
    encoded = None if context is None else _encode_context(context)
    return run_check(__name__, entrypoint, search_dir, encoded, launcher, timeout)


def run_check(
    module: str,
    entrypoint: str,
    search_dir: Path | None,
    context: bytes | None,
    launcher: Launcher | None,
    timeout: float = 60.0,
) -> EntrypointProblem | None:
    """Run a module's ``main`` in a subprocess, and return the problem that it finds, or None.

    That function must work like `main` here. It finds ``context`` in the file `CONTEXT`.
    """
    launcher = launcher or Launcher()
    while True:
        with tempfile.TemporaryDirectory(prefix="fedcore-check-") as folder:
            if context is not None:
                (Path(folder) / CONTEXT).write_bytes(context)
            result = _check(launcher, module, entrypoint, search_dir, Path(folder), timeout)
        if not isinstance(result, str):  # `_AGAIN` is the only string
            return result


def write_result(folder: Path, problem: EntrypointProblem | None) -> None:
    """Hand the result of a check to the process that has started it with `run_check`."""
    fields = None
    if problem is not None:
        fields = asdict(replace(problem, message=problem.message[:_MAX_MESSAGE_CHARS]))
    (folder / _RESULT).write_text(json.dumps(fields), "ascii")


def _read_result(folder: Path) -> EntrypointProblem | Literal["again"] | None:
    try:
        content = json.loads((folder / _RESULT).read_bytes())
    except ValueError:  # the time ran out, or the disk filled up, during the write
        return None
    if content == _AGAIN:
        return _AGAIN
    return None if content is None else EntrypointProblem(**content)


def _check(
    launcher: Launcher,
    module: str,
    entrypoint: str,
    search_dir: Path | None,
    folder: Path,
    timeout: float,
) -> EntrypointProblem | Literal["again"] | None:
    """Run `main` in a process, and return its result; None if all is well or it takes too long.

    The two processes exchange files in ``folder``. The result "again" asks for another check,
    because the process has ended early to have a library preloaded.
    """
    arguments = [str(folder), entrypoint, str(search_dir or "")]
    child = launcher.start(Command(module, arguments, dict(os.environ), folder / _OUTPUT, {}))
    try:
        exit_code = child.wait(timeout)  # None if the time runs out
    finally:
        child.send(signal.SIGKILL)
        child.wait()

    if (folder / _RESULT).exists():
        return _read_result(folder)

    # A slow import is no mistake in the job, so the run goes on.
    if exit_code is None:
        log_event(
            "entrypoint_not_checked",
            at="warning",
            entrypoint=entrypoint,
            message=f"importing it takes longer than {timeout:g} s",
        )
        return None

    # The process has crashed. Its last line is most likely to say why.
    lines = (folder / _OUTPUT).read_bytes().decode(errors="replace").strip().splitlines()
    last_line = lines[-1] if lines else "it printed nothing"
    return EntrypointProblem(
        f'cannot import "{entrypoint}": the process ended with exit code {exit_code}: {last_line}'
    )


def main() -> None:
    """Run the check, and write its result to the folder in the first argument."""
    folder_name, entrypoint, search_dir_name = sys.argv[1:]
    folder = Path(folder_name)
    search_dir = Path(search_dir_name) if search_dir_name else None

    # Workers are forked from a server process, and need not import what that has preloaded. If the
    # task needs such a library, this process ends, and the check runs again after the preloading. A
    # built-in analysis is recognized by its name, and any other library when the task imports it.
    shareable = shareable_libraries()
    if ANALYSES in shareable and is_analysis(entrypoint):
        _preload_and_restart(ANALYSES, folder)
    libraries = [name for name in shareable if name != ANALYSES]
    if libraries:
        _restart_at_import(libraries, folder)

    context = None
    if (folder / CONTEXT).exists():
        context = _decode_context((folder / CONTEXT).read_bytes(), search_dir)
    write_result(folder, _find_problem(entrypoint, search_dir, context))


def _find_problem(
    entrypoint: str, search_dir: Path | None, context: Context | None
) -> EntrypointProblem | None:
    try:
        create_task = load_entrypoint(entrypoint, search_dir)
        # An entrypoint may have a check of its own (`checked_by`), which needs a worker's context.
        check = getattr(create_task, CHECK, None)
        if context is not None and check is not None:
            check(context)
    except EntrypointError as error:
        return EntrypointProblem(str(error))
    except InvalidParameterError as error:
        return EntrypointProblem(error.explanation, error.name)
    return None


def _restart_at_import(libraries: Sequence[str], folder: Path) -> None:
    """Call `_preload_and_restart` when the task is about to import one of these libraries."""
    specs = {name: PathFinder.find_spec(name) for name in libraries}
    environment = dict(os.environ)
    pid = os.getpid()

    def audit(event: str, details: tuple[Any, ...]) -> None:
        if event != "import":
            return
        imported_module = details[0]
        spec = specs.get(imported_module.partition(".")[0])
        if spec is None:
            return
        # The server's import would differ if the task has its own copy of the library, or has set
        # environment variables.
        if spec != PathFinder.find_spec(spec.name) or os.environ != environment:
            return
        # A process that the task has forked inherits this hook, but is not the check.
        if os.getpid() == pid:
            _preload_and_restart(spec.name, folder)

    sys.addaudithook(audit)


def _preload_and_restart(library: str, folder: Path) -> NoReturn:
    """Let the fork server import a library, ask for another check, and end this process."""
    (folder / _RESULT).write_text(json.dumps(_AGAIN), "ascii")
    share_with_later_processes(library)
    os._exit(0)


class _CheckedContext(BaseModel):
    """The part of a `Context` that the check's process is given."""

    index: int
    replicas: int
    seed: int
    parameters: dict[str, str]
    private: bool
    terms: WorkTerms
    data_dir: Path | None


def _encode_context(context: Context) -> bytes:
    fields = _CheckedContext.model_validate(context, from_attributes=True)
    # pydantic's own encoder refuses the surrogates in the name of an undecodable file.
    return json.dumps(fields.model_dump(), default=str).encode()


def _decode_context(encoded: bytes, job_dir: Path | None) -> Context:
    fields = _CheckedContext.model_validate(json.loads(encoded))
    return Context(**dict(fields), job_dir=job_dir)


if __name__ == "__main__":
    main()
