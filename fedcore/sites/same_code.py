"""Check that all sites of a job run the same code (docs/sites.md, "The same code at every site").

Each site reports checksums of its task's Python files to the hub. The hub answers with those that the job pins, or else with those that
most sites have, and the site trains only if its own are equal. This finds mistakes; it does not stop a site that lies.
"""

from __future__ import annotations

import ast
import hashlib
import warnings
from fnmatch import fnmatchcase
from functools import lru_cache
from pathlib import PurePosixPath
from typing import TYPE_CHECKING

from fedcore.sites.approved_files import describe_changes, foreign_modules
from fedcore.sites.code_reports import MAX_FILES, MAX_NAME_CHARS, code_digest
from fedcore.sites.offers import MAX_REASON_CHARS, ExpectedCode
from fedcore.tasks.project import is_script
from fedcore.text import printable

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping
    from pathlib import Path

    from fedcore.sites.approved_files import ApprovedFiles

DIFFERS = "its code differs from"


def read_code(project: ApprovedFiles, entrypoint: str, may_differ: Collection[str] = ()) -> dict[str, str]:
    """Return a checksum for each Python file of a task, by its path. The result does not depend on how the project is installed.

    The files are the entrypoint's module or script, and the project's modules that it imports, directly or not. A package counts as a
    whole, without its tests. Files that match a pattern in ``may_differ`` are left out, and their imports are not followed.

    Raises
    ------
    ValueError
        A file cannot be read.
    """
    sources = {name: path for name, path in project.paths.items() if name.endswith(".py")}
    module = entrypoint.partition(":")[0].replace(".", "/")
    if entrypoint.startswith("fedcore.flower."):
        waiting = [name for name in sources if not _is_test(name) and not name.startswith(".")]
    elif module.startswith("fedcore/"):  # only the built-in task, so that sites need not have the same build of FedCore
        sources = {name: path for name, path in sources.items() if name == f"{module}.py" or name.startswith(f"{module}/")}
        waiting = [*sources]
    else:
        foreign = foreign_modules(project, entrypoint)
        sources = {name: path for name, path in sources.items() if name.partition("/")[0].removesuffix(".py") not in foreign}
        waiting = [entrypoint] if is_script(entrypoint) else [*_files_of(module, sources)]
    folders = {"", f"{entrypoint.rpartition('/')[0]}/"} if is_script(entrypoint) else {""}  # a script imports from its own folder too
    digests: dict[str, str] = {}
    while waiting:
        name = PurePosixPath(waiting.pop()).as_posix()
        if name in digests or name not in sources or any(fnmatchcase(name, pattern) for pattern in may_differ):
            continue
        digests[name], imports = _read(sources[name], project.digests.get(name, ""))
        waiting += [file for folder in folders for one in imports for file in _files_of(one, sources, folder)]
    listed = sorted(name for name in digests if len(name) <= MAX_NAME_CHARS and name.isprintable())[:MAX_FILES]
    code = {name: digests.pop(name) for name in listed}
    return code | ({"(other files)": code_digest(digests)} if digests else {})


def find_difference(expected: ExpectedCode, code: Mapping[str, str]) -> str | None:
    """Return how a site's code differs, an empty string if it does not, or None if the hub has yet to compare it."""
    if "*" in expected.may_differ:
        return ""
    if not expected.pinned and expected.reported != code_digest(code):
        return None
    if expected.files == code:
        return ""
    others = "the job's" if expected.pinned else f"that of {expected.site}"
    return printable(f"{DIFFERS} {others}: {describe_changes(expected.files, code)}")[:MAX_REASON_CHARS]


def _is_test(name: str) -> bool:
    *folders, file = name.split("/")
    return "tests" in folders or file.startswith("test_") or file == "conftest.py"


def _files_of(module: str, names: Collection[str], folder: str = "") -> Iterator[str]:
    """Yield the files that count if a module, such as ``models/unet``, is imported from a folder."""
    top = folder + module.partition("/")[0]
    yield from (f"{top}.py", f"{folder}{module}.py")
    if f"{top}.py" not in names and not {f"{top}/__init__.py", f"{folder}{module}.py", f"{folder}{module}/__init__.py"}.isdisjoint(names):
        yield from (name for name in names if name.startswith(f"{top}/") and not _is_test(name) and "/." not in name)


@lru_cache(maxsize=2**14)
def _read(path: Path, _sha256: str) -> tuple[str, frozenset[str]]:
    """Return a file's checksum, which ignores the kind of line endings, and the modules that it may import, as paths."""
    try:
        source = path.read_bytes().replace(b"\r\n", b"\n")
    except OSError as error:
        raise ValueError(f"cannot read {path}: {error.strerror}") from None
    modules: set[str] = set()
    try:
        with warnings.catch_warnings(action="ignore"):
            nodes = list(ast.walk(ast.parse(source)))
    except (SyntaxError, ValueError):  # the worker reports that
        nodes = []
    for node in nodes:
        if isinstance(node, ast.Import):
            modules.update(one.name for one in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            modules.update([node.module, *(f"{node.module}.{one.name}" for one in node.names)])
    return hashlib.sha256(source).hexdigest()[:16], frozenset(module.replace(".", "/") for module in modules)
