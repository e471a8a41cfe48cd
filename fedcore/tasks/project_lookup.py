"""Find the project that an entrypoint belongs to, without importing it."""

from __future__ import annotations

import ast
import importlib
import importlib.machinery
import importlib.util
import site
import sys
import sysconfig
import tomllib
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from fedcore._util.files.fingerprint import strict_fingerprint
from fedcore._util.files.project import is_code
from fedcore.tasks.errors import EntrypointError

if TYPE_CHECKING:
    from collections.abc import Collection

FLOWER_ENTRYPOINTS = "fedcore.integrations.flower."
"""Prefix of the entrypoints that run the Flower app in the job's folder."""


class Project(NamedTuple):
    """Where an entrypoint was found."""

    folder: Path
    """The job's folder, or the entry of ``sys.path``. A script is ``folder / entrypoint``."""
    paths: tuple[Path, ...]
    """The script, the top-level module, or the folders of the top-level package."""

    @property
    def name(self) -> str:
        """Name of the top-level module or package."""
        return self.paths[0].relative_to(self.folder).parts[0].partition(".")[0]

    @property
    def is_installed(self) -> bool:
        """Whether ``folder`` holds the standard library or installed packages, rather than one
        project.
        """
        standard = Path(sysconfig.get_path("stdlib")).resolve()
        return self.folder.name in {"site-packages", "dist-packages"} or self.folder.resolve() in {
            standard,
            standard / "lib-dynload",
        }


def is_script(entrypoint: str) -> bool:
    """Return whether an entrypoint is the path of a script rather than ``module:attribute``."""
    return ":" not in entrypoint and entrypoint.endswith(".py")


def has_entrypoint(files: Collection[str], entrypoint: str) -> bool:
    """Return whether an entrypoint's code is among these relative paths.

    Modules of FedCore and of the standard library never are.
    """
    module, colon, _ = entrypoint.partition(":")
    if not colon:
        return module.removeprefix("./") in files
    if entrypoint.startswith(FLOWER_ENTRYPOINTS):
        return "pyproject.toml" in files
    path = module.replace(".", "/")
    is_reserved = module.partition(".")[0] in {"fedcore", *sys.stdlib_module_names}
    return not is_reserved and (f"{path}.py" in files or f"{path}/__init__.py" in files)


def find_script(path: str, search_dir: Path | None) -> Path:
    """Return the folder of the project that has a script, as `find_project` finds it.

    Raises
    ------
    EntrypointError
        There is no such file, or it is not valid Python.
    """
    project = find_project(path, search_dir)
    if project is None:
        raise EntrypointError(
            f"there is no script {path} (searched "
            f"{'' if search_dir is None else f'{search_dir} and '}the Python path)"
        )
    try:
        ast.parse(project.paths[0].read_bytes(), path)
    except SyntaxError as error:
        raise EntrypointError(
            f"cannot run {path}:{error.lineno}: {type(error).__name__}", error.msg
        ) from error
    except OSError as error:
        raise EntrypointError(f"cannot read {path}: {error.strerror}") from error
    return project.folder


def find_project(entrypoint: str, search_dir: Path | None = None) -> Project | None:
    """Look for an entrypoint in ``search_dir``, and then on ``sys.path``.

    Return None if it is not there.

    Parameters
    ----------
    entrypoint : str
        ``module:attribute``, or the relative path of a script, such as ``src/train.py``. A path
        with ``..`` is never found.
    search_dir : Path or None
        The job's folder.
    """
    if is_script(entrypoint):
        script = Path(entrypoint)
        if script.is_absolute() or ".." in script.parts:
            return None
        folders = [
            Path(folder).absolute() for folder in (search_dir, *sys.path) if folder is not None
        ]
        return next(
            (
                Project(folder, (folder / script,))
                for folder in folders
                if (folder / script).is_file()
            ),
            None,
        )
    name = entrypoint.partition(":")[0].partition(".")[0]
    importlib.invalidate_caches()
    try:
        local = (
            None
            if search_dir is None
            else importlib.machinery.PathFinder.find_spec(name, [str(search_dir.absolute())])
        )
        specs = (
            [local]
            if local is not None and local.origin
            else [local, importlib.util.find_spec(name)]
        )
    except (ImportError, ValueError):
        return None
    # As in an import, a folder without __init__.py counts only if no module has that name.
    found = [spec for spec in specs if spec is not None and spec.origin] or [
        spec for spec in specs if spec is not None
    ]
    places = [
        Path(place).absolute()
        for spec in found
        for place in spec.submodule_search_locations or [spec.origin or ""]
        if place
    ]
    paths = tuple(dict.fromkeys(path for path in places if path.exists()))
    return Project(paths[0].parent, paths) if paths else None


def find_user_project(entrypoint: str, search_dir: Path | None = None) -> Project | None:
    """Like `find_project`, but for one of the `FLOWER_ENTRYPOINTS` return the app that it would
    run, with its ``pyproject.toml``.
    """
    if not entrypoint.startswith(FLOWER_ENTRYPOINTS):
        return find_project(entrypoint, search_dir)
    for folder in map(Path, sys.path) if search_dir is None else [search_dir]:
        file = folder.absolute() / "pyproject.toml"
        with suppress(OSError, KeyError, TypeError, tomllib.TOMLDecodeError):
            if "app" in tomllib.loads(file.read_text("utf-8", "replace"))["tool"]["flwr"]:
                return Project(file.parent, (file,))
    return None


def distribution_paths(project: Project) -> list[Path]:
    """Return the project's top-level module or package, and all others of the distribution that it
    was installed with.
    """
    installed = project.is_installed
    paths = {
        path if path.is_dir() or path.parent == project.folder else project.folder / project.name
        for path in project.paths
    }
    for folder in (
        [project.folder]
        if installed
        else map(Path, (*site.getsitepackages(), site.getusersitepackages()))
    ):
        for modules in _read_distributions(
            folder, strict_fingerprint(folder), editable=not installed
        ):
            for other in modules if project.name in modules else ():
                if (
                    found := find_project(f"{other}:", project.folder if installed else None)
                ) is not None:
                    paths.update(found.paths)
    return sorted(paths)


def foreign_modules(project: Project) -> set[str]:
    """Return the top-level modules of FedCore and of other distributions that
    ``pip install --target`` has put into a project's folder.
    """
    found = _read_distributions(project.folder, strict_fingerprint(project.folder), editable=False)
    return {"fedcore"}.union(*(modules for modules in found if project.name not in modules))


@lru_cache(maxsize=16)
def _read_distributions(folder: Path, _fingerprint: object, *, editable: bool) -> list[set[str]]:
    """Return the top-level modules of each distribution in a folder.

    The record of an editable one does not list its files.
    """
    found = []
    for file in folder.glob("*.dist-info/top_level.txt" if editable else "*.dist-info/RECORD"):
        tops = {
            line.partition(",")[0].partition("/")[0]
            for line in file.read_text("utf-8", "replace").splitlines()
        }
        names = {top.partition(".")[0] for top in tops if "." not in top or is_code(top)}
        found.append(
            {
                name
                for name in names
                if name.isidentifier() and name not in {"__pycache__", "fedcore"}
            }
        )
    return found
