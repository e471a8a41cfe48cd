"""Record the command line of a local run, to print the command that resumes it."""

from __future__ import annotations

import json
import shlex
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from fedcore.protocol.run_files import COMMAND_LINE
from fedcore.reporting.views.final_message import short
from fedcore.runs.directory import write_json

if TYPE_CHECKING:
    from collections.abc import Sequence

_FLAG = "--run-dir"


def save_command(
    run_dir: Path, arguments: Sequence[str], project: Path | None = None, command: str = "run"
) -> None:
    """Save the working directory and the arguments of ``fedcore run``, except ``--run-dir``: the
    directory may be moved.
    """
    kept = [
        word
        for before, word in zip(["", *arguments], arguments, strict=False)
        if _FLAG not in {before, word.partition("=")[0]}
    ]
    with suppress(OSError, UnicodeError):  # a hint is no reason to refuse a run
        saved = {
            "directory": str(Path.cwd()),
            "command": command,
            "arguments": kept,
            "project": project and str(project),
        }
        write_json(run_dir / COMMAND_LINE, saved)


def read_project_folder(run_dir: Path) -> Path | None:
    """Return the folder that had the code of a local run, or None if it is unknown."""
    if any(run_dir.glob("notebook_*.py")):
        return run_dir
    with suppress(OSError, ValueError, KeyError, TypeError):
        return Path(json.loads((run_dir / COMMAND_LINE).read_text("utf-8"))["project"])
    return None


def resume_command(run_dir: Path) -> str:
    """Return the shell command that resumes a run.

    If none was saved, it has a placeholder for the job file.
    """
    try:
        saved = json.loads((run_dir / COMMAND_LINE).read_text("utf-8"))
        directory, name, arguments = saved["directory"], saved["command"], saved["arguments"]
    except (OSError, ValueError, KeyError):
        directory, name, arguments = str(Path.cwd()), "run", ["JOB.yaml"]
    here = Path(directory) == Path.cwd()
    options_end = arguments.index("--") if "--" in arguments else len(arguments)
    arguments[options_end:options_end] = [
        _FLAG,
        short(run_dir) if here else str(run_dir.absolute()),
    ]
    command = shlex.join(["fedcore", name, *arguments])
    return command if here else f"cd {shlex.quote(directory)} && {command}"
