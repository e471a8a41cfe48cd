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

from fedcore.tasks.errors import EntrypointError, locate_error
from fedcore.tasks.project_lookup import find_project

if TYPE_CHECKING:
    from collections.abc import Callable

    from fedcore.tasks.task import Context, Task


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
    parts = [*module_name.split("."), *attribute.split(".")]
    if not colon or not all(part.isidentifier() for part in parts):
        raise EntrypointError(
            f'invalid entrypoint "{entrypoint}"; use MODULE:ATTRIBUTE, such as '
            "my_package.my_task:task"
        )
    searched = "searched the Python path"
    if search_dir is not None:
        folder = str(search_dir.resolve())
        searched = f"searched {folder} and the Python path"
        if sys.path[:1] != [folder]:
            sys.path.insert(0, folder)
            importlib.invalidate_caches()
        _check_not_shadowed(module_name, Path(folder))
    target: object = _explain_errors(
        partial(importlib.import_module, module_name), module_name, searched
    )
    for name in attribute.split("."):
        target = _explain_errors(
            partial(_get_attribute, target, name, entrypoint), module_name, searched
        )
        if isinstance(target, EntrypointError):
            raise target
    if not callable(target):
        kind = type(target).__name__
        raise EntrypointError(
            f'cannot use "{entrypoint}": it is of type {kind}, but must be a callable that takes '
            "a Context and returns a task"
        )
    return cast("Callable[[Context], Task]", target)


def _check_not_shadowed(module_name: str, folder: Path) -> None:
    """Raise `EntrypointError` if the folder has the module, but Python would use an installed one,
    which nobody has reviewed.
    """
    path, top = folder.joinpath(*module_name.split(".")), module_name.partition(".")[0]
    if top == "fedcore" or not (
        path.with_suffix(".py").is_file() or (path / "__init__.py").is_file()
    ):
        return
    found = find_project(f"{top}:")
    if (
        found is not None
        and found.folder.resolve() != folder
        and (found.is_installed or top not in sys.modules)
    ):
        raise EntrypointError(
            f'cannot import "{module_name}" from {folder}: an installed module is also named '
            f'"{top}"; rename yours'
        )


def _explain_errors(step: Callable[[], object], module_name: str, searched: str) -> object:
    """Return the result of ``step``, converting any exception from the user's module to an
    `EntrypointError`.

    The message omits the original error text, except for names that appear in the source code.
    """
    try:
        return step()
    except ModuleNotFoundError as error:
        missing = error.name or ""
        if missing and (module_name == missing or module_name.startswith(f"{missing}.")):
            # Says that the module before the dot is not a package.
            reason = (error.msg or "").partition("; ")[2]
            raise EntrypointError(
                f'cannot import "{module_name}": No module named {missing!r} ({searched})', reason
            ) from None
        package = missing.partition(".")[0]
        if package not in (traceback.extract_tb(error.__traceback__)[-1].line or ""):
            raise _other_error(error, module_name) from error
        hint = (
            f"install it with: pip install {package}"
            if package in {"torch", "torchvision"}
            else searched
        )
        raise EntrypointError(
            f'cannot import "{module_name}": {_location(error)} needs "{missing}", which is not '
            f"installed ({hint})"
        ) from error
    except SyntaxError as error:
        # The error is in a string that the user's code parsed, not in a module.
        if not Path(error.filename or "").is_file():
            raise _other_error(error, module_name) from error
        where = f"{error.filename}:{error.lineno}"
        raise EntrypointError(
            f'cannot import "{module_name}": {where}: {type(error).__name__}', error.msg
        ) from error
    except BaseException as error:
        raise _other_error(error, module_name) from error


def _other_error(error: BaseException, module_name: str) -> EntrypointError:
    return EntrypointError(
        f'cannot import "{module_name}": {_location(error)} raised {type(error).__name__}',
        str(error),
    )


def _get_attribute(owner: object, name: str, entrypoint: str) -> object:
    """Return the attribute, or an `EntrypointError` if it is missing.

    Raising it would look like an error from the module itself.
    """
    try:
        return getattr(owner, name)
    except AttributeError as error:
        # A bug inside the module's own __getattr__.
        if error.obj is not None and error.obj is not owner:
            raise
        similar = difflib.get_close_matches(
            name, [item for item in dir(owner) if not item.startswith("_")], n=1
        )
        hint = f'; did you mean "{similar[0]}"?' if similar else ""
        label = f'"{getattr(owner, "__name__", type(owner).__name__)}"'
        if isinstance(owner, ModuleType):
            label = (
                f"module {label} ({owner.__file__})"
                if getattr(owner, "__file__", None)
                else f"module {label}"
            )
        return EntrypointError(
            f'cannot use "{entrypoint}": {label} has no attribute "{name}"{hint}'
        )


def _location(error: BaseException) -> str:
    frame = locate_error(error)
    return (
        "it" if frame is None or frame.filename == __file__ else f"{frame.filename}:{frame.lineno}"
    )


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
    >>> from fedcore.tasks import checked_by
    >>> from fedcore.tasks import Parameters
    >>> def learning_rate(context):
    ...     return Parameters(context.parameters).number("learningRate", 0.1, above=0)
    >>> @checked_by(learning_rate)
    ... def task(context): ...
    """

    def decorate(entrypoint: Entrypoint) -> Entrypoint:
        setattr(entrypoint, CHECK, check)
        return entrypoint

    return decorate
