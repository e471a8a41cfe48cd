"""Whether a job's code can learn the path of ``--data``, as far as its files tell."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING

from fedcore._util.files.project import walk_project
from fedcore._util.installation import is_own_code
from fedcore.jobs.local.environment import DATA_VARIABLE
from fedcore.tasks.project_lookup import has_entrypoint

if TYPE_CHECKING:
    from fedcore.spec.sections.task import TaskSpec

_CODE_SUFFIXES = {".py", ".sh", ".yaml", ".yml", ".toml", ".cfg", ".ini", ".gin"}


def may_learn_path(task: TaskSpec, data: Path, code: Path) -> bool:
    """Return whether the code in a folder may learn of the data without asking its context."""
    if task.script is not None and any("{data}" in argument for argument in task.script.args):
        return True
    values = task.parameters.values() if task.script is None else task.script.args
    is_told_path = any(_leads_to(value, data, code) for value in values)
    return is_told_path or _may_read_variable(task.worker_entrypoint, code)


def _leads_to(value: str, data: Path, code: Path) -> bool:
    """Return whether a value such as ``new/a.csv`` or ``--root=new`` is a path within the data."""
    path = value.rpartition("=")[2]
    if not path or "\0" in path:
        return False
    candidates = [Path(os.path.realpath(folder / path)) for folder in (code, Path.cwd())]
    return any(
        candidate.is_relative_to(data.resolve()) and os.path.exists(candidate)  # noqa: PTH110 - it accepts any text
        for candidate in candidates
    )


def _may_read_variable(entrypoint: str, code: Path) -> bool:
    """Return whether a project names `DATA_VARIABLE`, or runs installed code that might."""
    names = {path.relative_to(code).as_posix() for path in _list_code(code)}
    is_known = has_entrypoint(names, entrypoint) or is_own_code(entrypoint)
    return not is_known or names_data_variable(code)


def names_data_variable(code: Path) -> bool:
    """Return whether a file of a project names `DATA_VARIABLE`."""
    return any(DATA_VARIABLE.encode() in path.read_bytes() for path in _list_code(code))


def _list_code(code: Path) -> list[Path]:
    return [path for path in walk_project(code, ignored_code=True) if path.suffix in _CODE_SUFFIXES]
