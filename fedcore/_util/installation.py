"""Find the extension for studies, a second distribution with one entry point.

Most questions are answered here without importing it. `fedcore.extension` has the rest.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Mapping
    from importlib.metadata import EntryPoint

DISTRIBUTION = "fedcore-fl"
INSTALL_STUDIES = "run `pip install ./studies` in FedCore's checkout"
_GROUP = "fedcore.extensions"


class ExtensionError(ValueError):
    """The extension is needed but missing, or is of another version. The message has the remedy."""


class InstalledExtension(NamedTuple):
    """Where the extension is."""

    entry_point: EntryPoint
    folder: Path
    """The folder of its package, which has the package's name."""


@dataclass(frozen=True, slots=True)
class Analyses:
    """The code behind ``task.analysis``. It is only named, because it is slow to import."""

    package: str
    """Has all that a site may import before it has approved a job."""
    classes: Mapping[str, str]
    """For each analysis, its class as ``module:attribute``, relative to the package."""
    preloaded: tuple[str, ...]
    """What the processes of an analysis import. A fork server does that once for all of them."""


@cache
def locate_extension() -> InstalledExtension | None:
    """Return where the extension is installed, or None if it is not."""
    from importlib.metadata import entry_points  # slow to import

    for entry_point in entry_points(group=_GROUP, name="studies"):
        spec = find_spec(entry_point.module.partition(".")[0])
        # An editable installation outlasts its folder.
        if spec is not None and spec.origin is not None:
            return InstalledExtension(entry_point, Path(spec.origin).parent)
    return None


def describe_missing_extension(subject: str) -> str:
    """Return the error message for a feature, such as ``--on hub``, that needs the extension."""
    return f"{subject} needs FedCore's studies, which are not installed; {INSTALL_STUDIES}"


def load_extension(subject: str) -> Any:
    """Import the extension for a feature, and return its `fedcore.extension.Extension`.

    Raises
    ------
    ExtensionError
        It is not installed, or was built with another version of FedCore.
    """
    if locate_extension() is None:
        raise ExtensionError(describe_missing_extension(subject))
    return _import_extension()


@cache
def _import_extension() -> Any:
    from importlib.metadata import version

    installed = locate_extension()
    assert installed is not None
    distribution = installed.entry_point.dist
    assert distribution is not None
    # The version of an editable installation says only what its checkout once was.
    is_editable = not Path(str(distribution.locate_file(installed.folder.name))).exists()
    if not is_editable and distribution.version != version(DISTRIBUTION):
        raise ExtensionError(
            f"FedCore has the version {version(DISTRIBUTION)}, but its studies have "
            f"{distribution.version}; run `pip install . ./studies` in FedCore's checkout"
        )
    return installed.entry_point.load()


def load_analyses() -> Analyses:
    """Return the names of the built-in analyses' code. Raise like `load_extension`."""
    analyses: Analyses = load_extension("a built-in analysis").analyses
    return analyses


def list_own_packages() -> dict[str, Path]:
    """Return the folders of the packages that count as FedCore's own code, by their names."""
    folders = [Path(__file__).parents[1]]
    installed = locate_extension()
    if installed is not None:
        folders.append(installed.folder)
    return {folder.name: folder for folder in folders}


def is_own_code(name: str) -> bool:
    """Return whether an entrypoint, a module or a relative path is part of FedCore itself."""
    return _find_top_level(name) in list_own_packages()


def is_analysis(entrypoint: str) -> bool:
    """Return whether an entrypoint is in the package of the built-in analyses."""
    # This comes first, so that other jobs do not import the extension.
    if _find_top_level(entrypoint) == "fedcore" or not is_own_code(entrypoint):
        return False
    package = load_analyses().package
    return entrypoint.startswith((f"{package}.", f"{package}:"))


def _find_top_level(name: str) -> str:
    """Return ``models`` for ``models.unet:task`` and ``models/unet.py``; nothing for a script."""
    if "/" in name:
        return name.partition("/")[0]
    if name.endswith(".py") and ":" not in name:
        return ""
    return name.partition(":")[0].partition(".")[0]
