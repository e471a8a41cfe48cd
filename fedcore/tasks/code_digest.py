"""Identify a project's code, to tell whether two sites, or two runs of a sweep or a notebook, have
the same.

`hash_code` covers only what an entrypoint imports, so that editing a README or a notebook makes no
difference. A site's approval covers the whole project instead
(`fedcore.federation.site.approved_files`).
`fedcore._util.files.project.project_digest` turns either into a single checksum.
"""

from __future__ import annotations

import ast
import hashlib
import tomllib
import warnings
from fnmatch import fnmatchcase
from functools import lru_cache
from typing import TYPE_CHECKING

from fedcore._util.files.fingerprint import strict_fingerprint
from fedcore._util.files.project import DIGEST_CHARS, walk_project
from fedcore.tasks.project_lookup import (
    FLOWER_ENTRYPOINTS,
    distribution_paths,
    find_project,
    find_user_project,
    foreign_modules,
    is_script,
)

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator
    from pathlib import Path

    from fedcore.tasks.project_lookup import Project

_PARTS_OF_BUILT_IN_TASKS = {"fedcore/analyses/statistics/task": ("fedcore/analyses/statistics",)}
"""Code that belongs to a built-in task, but lies in other modules."""


def hash_code(
    entrypoint: str, search_dir: Path | None = None, may_differ: Collection[str] = ()
) -> dict[str, str]:
    """Return a checksum for each file of the code that an entrypoint runs, by its relative path.

    Nothing is imported.

    The files are the entrypoint's module, script or Flower app, and the project's modules that it
    imports, directly or not. A package counts as a whole, without its tests. Of FedCore, only a
    built-in task counts. The result does not depend on line endings, or on where and how the
    project is installed. It is empty if the entrypoint is not found.

    Parameters
    ----------
    entrypoint, search_dir
        As for `fedcore.tasks.project_lookup.find_project`.
    may_differ : collection of str
        Patterns of paths to leave out. The imports of those files are not followed.

    Raises
    ------
    ValueError
        A file cannot be read.
    """
    project = find_user_project(entrypoint, search_dir)
    if project is None:
        return {}
    module = entrypoint.partition(":")[0].replace(".", "/")
    try:
        modules, follows_imports = _OwnModules(project), True
        if entrypoint.startswith(FLOWER_ENTRYPOINTS) or is_script(entrypoint):
            waiting = [(project.folder, project.paths[0])]
        elif project.name == "fedcore":
            # A built-in task imports none of the user's modules, and parsing it takes time.
            follows_imports = False
            parts = (module, *_PARTS_OF_BUILT_IN_TASKS.get(module, ()))
            waiting = [
                (project.folder, file)
                for part in parts
                for file in _python_files(project.folder / part)
            ]
        else:
            waiting = list(modules.files_of([module]))
        digests: dict[str, str] = {}
        while waiting:
            folder, file = waiting.pop()
            name = file.relative_to(folder).as_posix()
            if name not in digests and not any(
                fnmatchcase(name, pattern) for pattern in may_differ
            ):
                digests[name], imports = _read(
                    file, strict_fingerprint(file), follows_imports=follows_imports
                )
                waiting += modules.files_of(imports)
    except OSError as error:
        raise ValueError(f"cannot read {error.filename}: {error.strerror}") from None
    return digests


def hash_imported_code(source: bytes, search_dir: Path | None) -> dict[str, str]:
    """Return the result of `hash_code` for all modules that some source code imports, except
    FedCore and installed libraries.
    """
    digests: dict[str, str] = {}
    for module in _imports(source):
        entrypoint = f"{module.replace('/', '.')}:"
        project = find_project(entrypoint, search_dir)
        if project is not None and not project.is_installed and project.name != "fedcore":
            digests |= hash_code(entrypoint, search_dir)
    return digests


class _OwnModules:
    """Finds the files of the modules that belong to a project, without listing its other folders,
    which may hold data.
    """

    def __init__(self, project: Project) -> None:
        self._project = project
        self._script_folder = project.paths[0].parent
        """A script also imports from its own folder."""
        self._distribution = distribution_paths(project)
        self._foreign = {"fedcore"} if project.is_installed else foreign_modules(project)
        self._listed: set[Path] = set()

    def files_of(self, modules: Iterable[str]) -> Iterator[tuple[Path, Path]]:
        """Yield the files that count if modules such as ``models/unet`` are imported, each after
        the folder that it is named from.
        """
        for module in modules:
            top = module.partition("/")[0]
            for folder in self._folders(top):
                root = self._project.folder if folder == self._script_folder else folder
                yield from ((root, file) for file in self._files(folder, top, module))

    def _folders(self, top: str) -> list[Path]:
        if top in self._foreign:
            return []
        folders = [path.parent for path in self._distribution if path.name.partition(".")[0] == top]
        if not self._project.is_installed:
            folders.append(self._project.folder)
        if self._script_folder != self._project.folder:
            folders.append(self._script_folder)
        return list(dict.fromkeys(folders))

    def _files(self, folder: Path, top: str, module: str) -> list[Path]:
        if (file := folder / f"{top}.py").is_file():
            return [file]
        named = [
            file
            for name in (f"{top}/__init__.py", f"{module}.py", f"{module}/__init__.py")
            if (file := folder / name).is_file()
        ]
        if not named or folder / top in self._listed:
            return named
        self._listed.add(folder / top)
        return named + _python_files(folder / top)


def _python_files(module: Path) -> list[Path]:
    """Return the file of a module, or those of a package without its tests and hidden files.

    ``module`` has no suffix.
    """
    if not module.is_dir():
        return [file for file in [module.with_suffix(".py")] if file.is_file()]
    files = (file for file in walk_project(module, ignored_code=True) if file.suffix == ".py")
    return [
        file for file in files if not any(map(_is_test_or_hidden, file.relative_to(module).parts))
    ]


def _is_test_or_hidden(name: str) -> bool:
    return (
        name in {"tests", "conftest.py"} or name.startswith(".") or fnmatchcase(name, "test_*.py")
    )


@lru_cache(maxsize=2**14)
def _read(file: Path, _fingerprint: object, *, follows_imports: bool) -> tuple[str, frozenset[str]]:
    """Return a file's checksum, and if they are followed, the modules that it may import."""
    source = file.read_bytes().replace(b"\r\n", b"\n")
    find_imports = _flower_components if file.suffix == ".toml" else _imports
    return hashlib.sha256(source).hexdigest()[:DIGEST_CHARS], find_imports(
        source
    ) if follows_imports else frozenset()


def _flower_components(pyproject: bytes) -> frozenset[str]:
    """Return the modules of an app's ``ClientApp`` and ``ServerApp``, as paths."""
    match tomllib.loads(pyproject.decode(errors="replace")):
        case {"tool": {"flwr": {"app": {"components": dict(components)}}}}:
            return frozenset(
                str(entrypoint).partition(":")[0].replace(".", "/")
                for entrypoint in components.values()
            )
        case _:
            return frozenset()


def _imports(source: bytes) -> frozenset[str]:
    """Return the modules that Python code may import, as paths."""
    try:
        with warnings.catch_warnings(action="ignore"):
            tree = ast.parse(source)
    except (SyntaxError, ValueError):  # the worker reports that
        return frozenset()
    modules: set[str] = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            modules.update(one.name for one in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            modules.update([node.module, *(f"{node.module}.{one.name}" for one in node.names)])
    return frozenset(module.replace(".", "/") for module in modules)
