"""Compute checksums of a project's code, to tell whether two runs have the same.

`hash_code` covers only what an entrypoint imports, so that editing a README or a notebook makes no
difference.
`fedcore._util.files.project.project_digest` turns either into a single checksum.
"""

from __future__ import annotations

import ast
import hashlib
import tomllib
import warnings
from fnmatch import fnmatchcase
from functools import lru_cache
from typing import TYPE_CHECKING, NamedTuple

from fedcore._util.files.fingerprint import strict_fingerprint
from fedcore._util.files.project import DIGEST_CHARS, walk_project
from fedcore._util.installation import is_analysis, is_own_code, list_own_packages, load_analyses
from fedcore.protocol.strategy import FLOWER_ENTRYPOINTS
from fedcore.tasks.project_lookup import (
    distribution_paths,
    find_project,
    find_user_project,
    foreign_modules,
    is_script,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from pathlib import Path

    from fedcore.tasks.project_lookup import Project


class _SourceFile(NamedTuple):
    root: Path
    """The folder that the file's name in the result is relative to."""
    path: Path


class HashedFile(NamedTuple):
    """A file of code, and its checksum."""

    path: Path
    digest: str


def hash_code(entrypoint: str, search_dir: Path | None = None) -> dict[str, str]:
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

    Raises
    ------
    ValueError
        A file cannot be read.
    """
    return {name: file.digest for name, file in read_code(entrypoint, search_dir).items()}


def read_code(entrypoint: str, search_dir: Path | None = None) -> dict[str, HashedFile]:
    """Return the files of `hash_code` with their paths. The parameters and errors are the same."""
    project = find_user_project(entrypoint, search_dir)
    if project is None:
        return {}
    try:
        return _hash_project(project, entrypoint)
    except OSError as error:
        raise ValueError(f"cannot read {error.filename}: {error.strerror}") from None


def _hash_project(project: Project, entrypoint: str) -> dict[str, HashedFile]:
    """Return the checksums of the entrypoint's files, and of the files that they import."""
    modules = _ProjectModules(project)
    module = _module_path(entrypoint)

    # Start with the files of the entrypoint itself.
    follows_imports = True
    if entrypoint.startswith(FLOWER_ENTRYPOINTS) or is_script(entrypoint):
        # The first path is the script, or the Flower app's pyproject.toml.
        pending = [_SourceFile(project.folder, project.paths[0])]
    elif is_own_code(project.name):
        # A built-in task imports none of the user's modules, and parsing it takes time.
        follows_imports = False
        # Each built-in analysis is spread over their whole package.
        part = _module_path(load_analyses().package) if is_analysis(entrypoint) else module
        pending = [
            _SourceFile(project.folder, file) for file in _python_files(project.folder / part)
        ]
    else:
        pending = list(modules.files_of([module]))

    # Hash each file, and go on with those that it imports.
    digests: dict[str, HashedFile] = {}
    while pending:
        root, file = pending.pop()
        name = file.relative_to(root).as_posix()
        if name in digests:
            continue
        cache_key = strict_fingerprint(file)  # so that a changed file is read again
        digest, imports = _digest_and_imports(file, cache_key, follows_imports=follows_imports)
        digests[name] = HashedFile(file, digest)
        pending += modules.files_of(imports)
    return digests


def hash_imported_code(source: bytes, search_dir: Path | None) -> dict[str, str]:
    """Return the result of `hash_code` for all modules that some source code imports.

    FedCore and installed libraries are left out.
    """
    digests: dict[str, str] = {}
    for module in _imports(source):
        entrypoint = f"{module.replace('/', '.')}:"
        project = find_project(entrypoint, search_dir)
        if project is not None and not project.is_installed and not is_own_code(project.name):
            digests |= hash_code(entrypoint, search_dir)
    return digests


def may_import(file: Path, package: str) -> bool:
    """Return whether a Python file, or a module that it imports from its folder, imports a package.

    An import counts wherever it stands, even in a branch that is never taken.
    """
    pending = [file]
    seen = set()
    while pending:
        current = pending.pop()
        if current in seen or not current.is_file():
            continue
        seen.add(current)
        for module in _imports(current.read_bytes()):
            if module.partition("/")[0] == package:
                return True
            pending += [file.parent / f"{module}.py", file.parent / module / "__init__.py"]
    return False


class _ProjectModules:
    """Finds the files of a project's modules.

    It does not list the project's other folders, which may hold data.
    """

    def __init__(self, project: Project) -> None:
        self._project = project
        self._script_folder = project.paths[0].parent
        """A script also imports from its own folder."""
        self._distribution = distribution_paths(project)
        self._foreign = (
            set(list_own_packages()) if project.is_installed else foreign_modules(project)
        )
        """Top-level modules that lie in the project's folder, but do not belong to it."""
        self._listed_packages: set[Path] = set()

    def files_of(self, modules: Iterable[str]) -> Iterator[_SourceFile]:
        """Yield the files that count if these modules, such as ``models/unet``, are imported."""
        for module in modules:
            top_level = module.partition("/")[0]
            for folder in self._search_folders(top_level):
                root = self._project.folder if folder == self._script_folder else folder
                for file in self._files_in(folder, top_level, module):
                    yield _SourceFile(root, file)

    def _search_folders(self, top_level: str) -> list[Path]:
        """Return the folders of the project that may have this top-level module or package."""
        if top_level in self._foreign:
            return []
        folders = [
            path.parent for path in self._distribution if path.name.partition(".")[0] == top_level
        ]
        # The other modules in site-packages belong to other projects.
        if not self._project.is_installed:
            folders.append(self._project.folder)
        if self._script_folder != self._project.folder:
            folders.append(self._script_folder)
        return list(dict.fromkeys(folders))

    def _files_in(self, folder: Path, top_level: str, module: str) -> list[Path]:
        """Return the files in a folder that count if the module is imported from there.

        ``module`` is a path without a suffix, such as ``models/unet``.
        """
        single_file = folder / f"{top_level}.py"
        if single_file.is_file():
            return [single_file]

        package = folder / top_level
        candidates = (
            package / "__init__.py",
            folder / f"{module}.py",
            folder / module / "__init__.py",
        )
        imported = [file for file in candidates if file.is_file()]
        # A folder that merely has the same name is no package, and may hold data.
        if not imported:
            return []
        # A package counts as a whole, but needs to be listed only once.
        if package in self._listed_packages:
            return imported
        self._listed_packages.add(package)
        return imported + _python_files(package)


def _module_path(entrypoint: str) -> str:
    """Return ``models/unet`` for ``models.unet:task``."""
    return entrypoint.partition(":")[0].replace(".", "/")


def _python_files(module: Path) -> list[Path]:
    """Return the file of a module, or those of a package without its tests and hidden files.

    ``module`` has no suffix.
    """
    if not module.is_dir():
        file = module.with_suffix(".py")
        return [file] if file.is_file() else []
    files = []
    for file in walk_project(module, ignored_code=True):
        names = file.relative_to(module).parts
        if file.suffix == ".py" and not any(_is_test_or_hidden(name) for name in names):
            files.append(file)
    return files


def _is_test_or_hidden(name: str) -> bool:
    return (
        name in {"tests", "conftest.py"} or name.startswith(".") or fnmatchcase(name, "test_*.py")
    )


@lru_cache(maxsize=2**14)
def _digest_and_imports(
    file: Path, _fingerprint: object, *, follows_imports: bool
) -> tuple[str, frozenset[str]]:
    """Return a file's checksum, and the modules that it may import if imports are followed.

    The fingerprint is only a key of the cache, so that a changed file is read again.
    """
    source = file.read_bytes().replace(b"\r\n", b"\n")
    digest = hashlib.sha256(source).hexdigest()[:DIGEST_CHARS]
    if not follows_imports:
        return digest, frozenset()
    if file.suffix == ".toml":
        return digest, _flower_components(source)
    return digest, _imports(source)


def _flower_components(pyproject: bytes) -> frozenset[str]:
    """Return the modules of an app's ``ClientApp`` and ``ServerApp``, as paths."""
    match tomllib.loads(pyproject.decode(errors="replace")):
        case {"tool": {"flwr": {"app": {"components": dict(components)}}}}:
            return frozenset(_module_path(str(entrypoint)) for entrypoint in components.values())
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
            modules.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            # Relative imports are not needed, because a package counts as a whole. Each imported
            # name may be a submodule.
            modules.add(node.module)
            modules.update(f"{node.module}.{alias.name}" for alias in node.names)
    return frozenset(module.replace(".", "/") for module in modules)
