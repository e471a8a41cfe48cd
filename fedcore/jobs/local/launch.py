"""Start ``fedcore run`` in the background, and record what is needed to start it again."""

from __future__ import annotations

import json
import os
import re
import subprocess
import threading
import time
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

from fedcore._util.files.checksums import dump_checked, load_checked
from fedcore._util.files.sync import write_atomically
from fedcore._util.installation import list_own_packages
from fedcore.jobs.errors import JobError
from fedcore.protocol.run_files import COMMAND_LINE, EVENTS
from fedcore.runs.formats.migration import read_run_file
from fedcore.spec.loading import Problem
from fedcore.supervision.processes import COMMAND

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from fedcore.jobs.interface import Messenger

ANSWER_VARIABLE = "FEDCORE_ANSWER_FILE"
"""Is set for a run in the background. It names the file in which the run says how it has begun."""
_SAVED_VARIABLES = (
    "FEDCORE_DATA",
    "FEDCORE_MUST_READ_DATA",
    "FEDCORE_SCRIPT_PROCESSES",
    "PYTHONPATH",
)
_LOOK_SECONDS = 0.05
_STANDARD_LIBRARY = re.compile(r"python\d+t?\.zip|lib-dynload")
"""Names of its parts in ``sys.path``, apart from the folder with os.py."""


@dataclass(frozen=True, slots=True)
class Launch:
    """How a run was started, apart from its job."""

    directory: str
    """The working directory."""
    project: str | None
    """The folder of the task's code; None if that is the run directory, or there is none."""
    options: Sequence[str]
    """The options of ``fedcore run`` that also apply when it is resumed."""
    environment: Mapping[str, str]
    """The variables that locate data and code, or that the workers' state depends on. Those that
    were not set are empty."""
    has_remote_workers: bool = False
    """Whether the command was ``fedcore coordinator`` instead of ``fedcore run``."""

    def resume_environment(self) -> dict[str, str]:
        """Return the variables with which this installation of FedCore resumes the run.

        `fedcore.run` saves all of ``sys.path``. After an upgrade into a new environment, that would
        bring back the earlier FedCore, or the standard library of another Python.
        """
        saved = self.environment.get("PYTHONPATH", "").split(os.pathsep)
        kept = [entry for entry in saved if not _is_of_an_installation(Path(self.directory, entry))]
        return {**self.environment, "PYTHONPATH": os.pathsep.join(kept)}


def _is_of_an_installation(folder: Path) -> bool:
    """Return whether an entry of a search path has a standard library, or another FedCore."""
    if _STANDARD_LIBRARY.fullmatch(folder.name) or (folder / "os.py").exists():
        return True
    packages = list_own_packages().items()
    return any(
        (folder / name / "__init__.py").exists() and not (folder / name).samefile(own)
        for name, own in packages
    )


def save_launch(
    run_dir: Path,
    project: Path | None,
    options: Sequence[str] = (),
    *,
    has_remote_workers: bool = False,
) -> None:
    """Record in a run directory how this process has started the run."""
    # The run directory may be moved, so it is not named.
    is_elsewhere = project is not None and project != run_dir.resolve()
    launch = Launch(
        directory=str(Path.cwd()),
        project=str(project) if is_elsewhere else None,
        options=options,
        environment={name: os.environ.get(name, "") for name in _SAVED_VARIABLES},
        has_remote_workers=has_remote_workers,
    )
    with suppress(OSError):  # the run reports a full disk itself
        write_atomically(run_dir / COMMAND_LINE, dump_checked(asdict(launch)))


def read_launch(run_dir: Path) -> Launch | None:
    """Return how a run was started, or None if there is no intact record of that."""
    try:
        return Launch(**load_checked(read_run_file(run_dir, COMMAND_LINE)))
    except (OSError, ValueError, TypeError):
        return None


def read_project_folder(run_dir: Path) -> Path | None:
    """Return the folder that had the code of a local run, or None if it is unknown."""
    if any(run_dir.glob("notebook_*.py")):
        return run_dir
    launch = read_launch(run_dir)
    if launch is None or launch.project is None:
        return None
    return Path(launch.project)


def start_in_background(
    arguments: Sequence[str],
    messenger: Messenger,
    *,
    detach: bool,
    environment: Mapping[str, str] | None = None,
    directory: str | None = None,
) -> Path:
    """Start a command that carries out a run, and return the run directory once it has begun.

    Parameters
    ----------
    arguments : sequence of str
        The words after ``fedcore``.
    messenger : Messenger
        Gets what the command prints before the run begins.
    detach : bool
        Whether the run goes on when this process ends.
    environment : mapping, optional
        Variables to change. An empty one is removed.
    directory : str, optional
        The working directory.

    Raises
    ------
    JobError
        The command has refused the job.
    """
    variables = dict(os.environ)
    for name, value in (environment or {}).items():
        if value:
            variables[name] = value
        else:
            variables.pop(name, None)
    if not detach:
        variables["FEDCORE_LIFELINE_FD"] = "0"  # the run stops when its stdin is closed

    with TemporaryDirectory() as folder, Path(folder, "stderr").open("w+") as stderr:
        answer_file = Path(folder, "answer")
        process = subprocess.Popen(
            [*COMMAND, *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=stderr,
            cwd=directory,
            env=variables | {ANSWER_VARIABLE: str(answer_file)},
            start_new_session=True,
        )
        threading.Thread(target=_reap, args=[process], daemon=True).start()
        try:
            answer = _await_answer(process, answer_file)
        except BaseException:
            process.terminate()
            raise
        printed = Path(stderr.name).read_text(errors="replace").strip()

    if "problems" in answer:  # the run has refused its job
        problems = [Problem(**fields) for fields in answer["problems"]]
        raise JobError(answer["message"], problems=problems)
    if "run_dir" not in answer:  # it has exited without an answer, as after a usage error
        raise JobError(printed.removeprefix("error: "))
    for line in printed.splitlines():
        messenger.say(line)
    return Path(answer["run_dir"])


def answer_starter(**answer: object) -> None:
    """Tell `start_in_background`, if that has started this process, how the run has begun.

    The answer is either ``run_dir``, or the ``message`` and the ``problems`` of a refusal.
    """
    if ANSWER_VARIABLE in os.environ:
        with suppress(FileNotFoundError):  # the starter removes the folder once it has an answer
            write_atomically(Path(os.environ[ANSWER_VARIABLE]), json.dumps(answer))


def _await_answer(process: subprocess.Popen[bytes], file: Path) -> dict[str, Any]:
    """Return the answer once the run has its event log, or the process has exited."""
    while True:
        has_exited = process.returncode is not None
        answer: dict[str, Any] = json.loads(file.read_bytes()) if file.exists() else {}
        # Other commands recognize a run directory by its event log.
        has_begun = "run_dir" in answer and Path(answer["run_dir"], EVENTS).exists()
        if has_begun or has_exited:
            return answer
        time.sleep(_LOOK_SECONDS)


def _reap(process: subprocess.Popen[bytes]) -> None:
    """Wait for a process, and keep its stdin open until then."""
    with process:
        process.wait()
