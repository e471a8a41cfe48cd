"""Import a task's entrypoint (``module:attribute``).

A failing import is the most common mistake in a job file, and Python's own message does not tell
whether the task's module is missing or one that it imports. Each case has its own message here,
with file and line.
"""

from __future__ import annotations

import difflib
import importlib
import sys
import traceback
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, TypeVar, cast

from fedcore._util.installation import is_own_code
from fedcore.tasks.errors import EntrypointError, locate_error
from fedcore.tasks.project_lookup import find_project

if TYPE_CHECKING:
    from collections.abc import Callable

    from fedcore.tasks.context import Context
    from fedcore.tasks.task import Task

_UPGRADE_HINT = "if an earlier FedCore had that name, see the upgrade steps in its CHANGELOG.md"
_MISSING = object()
"""Stands for an attribute that does not exist."""

# -- import ----------------------------------------------------------------------------------------


def load_entrypoint(entrypoint: str, search_dir: Path | None = None) -> Callable[[Context], Task]:
    """Import a task's entrypoint.

    Parameters
    ----------
    entrypoint : str
        ``module:attribute``; both parts may have dots.
    search_dir : Path or None
        Folder to put first on ``sys.path``, normally that of the job file. It stays there for later
        imports of the task.

    Raises
    ------
    EntrypointError
        The message says what is wrong, in which file, and where the module was searched.
    """
    module_name, colon, attribute = entrypoint.partition(":")
    names = module_name.split(".") + attribute.split(".")
    if not colon or not all(name.isidentifier() for name in names):
        raise EntrypointError(
            f'invalid entrypoint "{entrypoint}"; use MODULE:ATTRIBUTE, such as '
            "my_package.my_task:task"
        )

    searched = "searched the Python path"
    if search_dir is not None:
        folder = search_dir.resolve()
        searched = f"searched {folder} and the Python path"
        _put_first_on_path(folder)
        _check_not_shadowed(module_name, folder)

    # Import the module, and follow the attribute's dots. Both can run the user's code, so each call
    # goes through `guarded`, which turns any exception into an `EntrypointError`.
    guarded = partial(_run_user_code, module_name=module_name, searched=searched)
    target = guarded(partial(importlib.import_module, module_name))
    for name in attribute.split("."):
        owner = target
        target = guarded(partial(_get_attribute, owner, name))
        if target is _MISSING:
            problem = guarded(partial(_describe_missing, owner, name))
            raise EntrypointError(f'cannot use "{entrypoint}": {problem}')

    if not callable(target):
        kind = type(target).__name__
        raise EntrypointError(
            f'cannot use "{entrypoint}": it is of type {kind}, but must be a callable that takes '
            "a Context and returns a task"
        )
    return cast("Callable[[Context], Task]", target)


def _put_first_on_path(folder: Path) -> None:
    if sys.path[:1] != [str(folder)]:
        sys.path.insert(0, str(folder))
        importlib.invalidate_caches()


def _check_not_shadowed(module_name: str, folder: Path) -> None:
    """Raise `EntrypointError` if the folder has the module, but Python would import another one.

    Nobody has reviewed that other module.
    """
    top_level = module_name.partition(".")[0]
    path = folder.joinpath(*module_name.split("."))
    is_in_folder = path.with_suffix(".py").is_file() or (path / "__init__.py").is_file()
    # A built-in task is meant to come from the installed FedCore, whatever the folder has.
    if is_own_code(top_level) or not is_in_folder:
        return
    # Ask where Python finds the module. `find_project` takes an entrypoint, hence the colon.
    project = find_project(f"{top_level}:")
    if project is None or project.folder.resolve() == folder:
        return
    # Allow a module of that name that this process has already imported from another of the user's
    # projects. Only an installed module is a conflict then.
    if top_level in sys.modules and not project.is_installed:
        return
    raise EntrypointError(
        f'cannot import "{module_name}" from {folder}: an installed module is also named '
        f'"{top_level}"; rename yours'
    )


def _run_user_code(step: Callable[[], object], module_name: str, searched: str) -> object:
    """Return the result of ``step``, and convert any exception to an `EntrypointError`.

    The message omits the original error text, except for names that appear in the source code.
    """
    try:
        return step()
    except ModuleNotFoundError as error:
        missing = error.name or ""
        searched = _UPGRADE_HINT if missing.startswith("fedcore.") else searched
        # Either the task's module or a package above it is missing, or something that it imports.
        is_task_module = module_name == missing or module_name.startswith(f"{missing}.")
        if is_task_module:
            raise EntrypointError(
                f'cannot import "{module_name}": No module named {missing!r} ({searched})',
                detail=_not_a_package_remark(error),
            ) from None
        raise _missing_dependency_error(error, module_name, searched) from error
    except SyntaxError as error:
        # If the error names no file, it is in a string that the user's code has parsed, and not in
        # a module.
        if not Path(error.filename or "").is_file():
            raise _other_error(error, module_name) from error
        where = f"{error.filename}:{error.lineno}"
        raise EntrypointError(
            f'cannot import "{module_name}": {where}: {type(error).__name__}', detail=error.msg
        ) from error
    except BaseException as error:
        raise _other_error(error, module_name) from error


def _not_a_package_remark(error: ModuleNotFoundError) -> str:
    """Return Python's remark that the module before a dot is not a package, or an empty string."""
    # Python says that only in the text of the error.
    return (error.msg or "").partition("; ")[2]


def _missing_dependency_error(
    error: ModuleNotFoundError, module_name: str, searched: str
) -> EntrypointError:
    """Return the error for a task whose module imports a package that is not installed."""
    missing = error.name or ""
    package = missing.partition(".")[0]
    # A name that is not written in the failing line was computed, and may contain data.
    failing_line = traceback.extract_tb(error.__traceback__)[-1].line or ""
    if package not in failing_line:
        return _other_error(error, module_name)

    if package in {"torch", "torchvision"}:
        hint = f"install it with: pip install {package}"
    else:
        hint = searched
    return EntrypointError(
        f'cannot import "{module_name}": {_location(error)} needs "{missing}", which is not '
        f"installed ({hint})"
    )


def _other_error(error: BaseException, module_name: str) -> EntrypointError:
    message = f'cannot import "{module_name}": {_location(error)} raised {type(error).__name__}'
    if isinstance(error, ImportError) and (error.name or "").partition(".")[0] == "fedcore":
        message += f" ({_UPGRADE_HINT})"
    return EntrypointError(message, str(error))


def _get_attribute(owner: object, name: str) -> object:
    """Return an attribute, or `_MISSING`: an exception would look like one from the user's code."""
    try:
        return getattr(owner, name)
    except AttributeError as error:
        # A bug inside the module's own __getattr__.
        if error.obj is not None and error.obj is not owner:
            raise
        return _MISSING


def _describe_missing(owner: object, name: str) -> str:
    """Say that an object lacks an attribute, and suggest a similar one."""
    owner_name = getattr(owner, "__name__", type(owner).__name__)
    if not isinstance(owner, ModuleType):
        label = f'"{owner_name}"'
    elif getattr(owner, "__file__", None):
        label = f'module "{owner_name}" ({owner.__file__})'
    else:
        label = f'module "{owner_name}"'
    public_names = [item for item in dir(owner) if not item.startswith("_")]
    similar = difflib.get_close_matches(name, public_names, n=1)
    hint = f'; did you mean "{similar[0]}"?' if similar else ""
    return f'{label} has no attribute "{name}"{hint}'


def _location(error: BaseException) -> str:
    """Return the file and line of an error as the subject of a sentence; "it" if unknown."""
    frame = locate_error(error)
    if frame is None or frame.filename == __file__:
        return "it"
    return f"{frame.filename}:{frame.lineno}"


# -- checks before a run ---------------------------------------------------------------------------

CHECK = "fedcore_check"
"""Name of the attribute that holds an entrypoint's own check."""
Entrypoint = TypeVar("Entrypoint", bound="Callable[..., object]")


def checked_by(check: Callable[[Context], object]) -> Callable[[Entrypoint], Entrypoint]:
    """Add a quick check to an entrypoint.

    ``fedcore run`` and ``fedcore validate`` run it in a separate process before anything starts.

    Parameters
    ----------
    check : callable (Context) -> object
        Raises `fedcore.tasks.InvalidParameterError` if the job cannot work. It gets the context of
        worker 0; ``data_dir`` is None if the data is not on this machine.

    Returns
    -------
    callable
        A decorator that returns the entrypoint itself.

    Examples
    --------
    >>> from dataclasses import dataclass
    >>> from fedcore.tasks import checked_by, parse_parameters
    >>> @dataclass
    ... class Settings:
    ...     lr: float = 0.1
    >>> @checked_by(lambda context: parse_parameters(Settings, context.parameters))
    ... def task(context): ...
    """

    def decorate(entrypoint: Entrypoint) -> Entrypoint:
        setattr(entrypoint, CHECK, check)
        return entrypoint

    return decorate
