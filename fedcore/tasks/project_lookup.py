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
from fedcore._util.installation import is_own_code, list_own_packages
from fedcore.protocol.strategy import FLOWER_ENTRYPOINTS
from fedcore.tasks.errors import EntrypointError

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence
    from importlib.machinery import ModuleSpec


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
        """Whether ``folder`` holds installed packages or the standard library, not one project."""
        if self.folder.name in {"site-packages", "dist-packages"}:
            return True
        standard_library = Path(sysconfig.get_path("stdlib")).resolve()
        return self.folder.resolve() in {standard_library, standard_library / "lib-dynload"}


def is_script(entrypoint: str) -> bool:
    """Return whether an entrypoint is the path of a script rather than ``module:attribute``."""
    return ":" not in entrypoint and entrypoint.endswith(".py")


def has_entrypoint(files: Collection[str], entrypoint: str) -> bool:
    """Return whether an entrypoint's code is among these relative paths.

    Modules of FedCore and of the standard library never are.
    """
    module, colon, _ = entrypoint.partition(":")
    if not colon:  # a script
        return module.removeprefix("./") in files
    if entrypoint.startswith(FLOWER_ENTRYPOINTS):
        return "pyproject.toml" in files
    path = module.replace(".", "/")
    is_reserved = is_own_code(entrypoint) or module.partition(".")[0] in sys.stdlib_module_names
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
        searched = "the Python path"
        if search_dir is not None:
            searched = f"{search_dir} and the Python path"
        raise EntrypointError(f"there is no script {path} (searched {searched})")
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
        return _find_script_project(Path(entrypoint), search_dir)

    top_level = entrypoint.partition(":")[0].partition(".")[0]
    try:
        specs = _find_specs(top_level, search_dir)
    except (ImportError, ValueError):
        return None

    # A package has folders, and a module has a file. A built-in module has neither.
    paths: list[Path] = []
    for spec in specs:
        locations: Sequence[str | None] = spec.submodule_search_locations or [spec.origin]
        for location in locations:
            if not location:
                continue
            path = Path(location).absolute()
            if path.exists() and path not in paths:
                paths.append(path)
    return Project(paths[0].parent, tuple(paths)) if paths else None


def _find_script_project(script: Path, search_dir: Path | None) -> Project | None:
    # Such a path could lead out of the project.
    if script.is_absolute() or ".." in script.parts:
        return None
    for entry in (search_dir, *sys.path):
        if entry is not None:
            folder = Path(entry).absolute()
            if (folder / script).is_file():
                return Project(folder, (folder / script,))
    return None


def _find_specs(name: str, search_dir: Path | None) -> list[ModuleSpec]:
    """Return the spec of a top-level module, or those of the parts of a namespace package."""
    importlib.invalidate_caches()
    local = None
    if search_dir is not None:
        local = importlib.machinery.PathFinder.find_spec(name, [str(search_dir.absolute())])
    if local is not None and local.origin:
        return [local]
    on_path = importlib.util.find_spec(name)
    if on_path is not None and on_path.origin:
        return [on_path]
    # As in an import, folders without __init__.py count only if no module has that name.
    return [spec for spec in (local, on_path) if spec is not None]


def find_user_project(entrypoint: str, search_dir: Path | None = None) -> Project | None:
    """Find the project with the user's code, which for a Flower app is not that of the entrypoint.

    For one of the `FLOWER_ENTRYPOINTS`, return the app that it would run, with its
    ``pyproject.toml`` as the only path. For any other, do what `find_project` does.
    """
    if not entrypoint.startswith(FLOWER_ENTRYPOINTS):
        return find_project(entrypoint, search_dir)
    folders = [Path(entry) for entry in sys.path] if search_dir is None else [search_dir]
    for folder in folders:
        file = folder.absolute() / "pyproject.toml"
        with suppress(OSError, KeyError, TypeError, tomllib.TOMLDecodeError):
            pyproject = tomllib.loads(file.read_text("utf-8", "replace"))
            if "app" in pyproject["tool"]["flwr"]:
                return Project(file.parent, (file,))
    return None


def distribution_paths(project: Project) -> list[Path]:
    """Return the top-level modules and packages of the project, and of its distribution if any."""
    paths = set()
    for path in project.paths:
        if path.is_dir() or path.parent == project.folder:
            paths.add(path)
        else:  # a script in a subfolder, such as src/train.py, stands for that folder
            paths.add(project.folder / project.name)

    # An installed project has its metadata beside it. Any other may be an editable install, whose
    # metadata is in site-packages, and whose modules are found through `sys.path`.
    is_editable = not project.is_installed
    if is_editable:
        metadata_folders = [Path(entry) for entry in site.getsitepackages()]
        metadata_folders.append(Path(site.getusersitepackages()))
        search_dir = None
    else:
        metadata_folders = [project.folder]
        search_dir = project.folder

    # Add the other top-level modules of each distribution that contains the project.
    names: set[str] = set()
    for folder in metadata_folders:
        cache_key = strict_fingerprint(folder)
        for modules in _read_distributions(folder, cache_key, editable=is_editable):
            if project.name in modules:
                names |= modules
    for name in names:
        entrypoint = f"{name}:"  # only the module matters, so the attribute is left out
        sibling = find_project(entrypoint, search_dir)
        if sibling is not None:
            paths.update(sibling.paths)
    return sorted(paths)


def foreign_modules(project: Project) -> set[str]:
    """Return the top-level modules in a project's folder that do not belong to the project.

    These are FedCore, and the distributions that ``pip install --target`` has put there.
    """
    folder = project.folder
    foreign = set(list_own_packages())
    for modules in _read_distributions(folder, strict_fingerprint(folder), editable=False):
        if project.name not in modules:
            foreign |= modules
    return foreign


@lru_cache(maxsize=16)
def _read_distributions(folder: Path, _fingerprint: object, *, editable: bool) -> list[set[str]]:
    """Return the top-level modules of each distribution in a folder.

    The fingerprint is only a key of the cache, so that a changed folder is read again.
    """
    # The record of an editable distribution does not list its files.
    listing = "top_level.txt" if editable else "RECORD"
    return [_read_top_level_modules(file) for file in folder.glob(f"*.dist-info/{listing}")]


def _read_top_level_modules(listing: Path) -> set[str]:
    """Return the importable names in a file whose lines are ``NAME`` or ``PATH,HASH,SIZE``."""
    lines = listing.read_text("utf-8", "replace").splitlines()
    entries = {line.partition(",")[0].partition("/")[0] for line in lines}
    modules = set()
    for entry in entries:
        name, dot, _ = entry.partition(".")
        is_package_or_module = not dot or is_code(entry)
        if is_package_or_module and name.isidentifier():
            modules.add(name)
    return modules - {"__pycache__", *list_own_packages()}
