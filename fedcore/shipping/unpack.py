"""``fedcore unpack``: prepare a shipped project in a pod, then become the pod's real process.

That is a worker, the strategy or the coordinator. This runs in their own container instead of an
init container, so its errors are in their log and count as their exit.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn

from fedcore._util.files.guarded_path import GuardedPath
from fedcore._util.text import first_names
from fedcore.shipping.archive import MAX_BYTES, unpack
from fedcore.shipping.errors import InstallError, ProjectError
from fedcore.shipping.launcher import become_fedcore, exit_on_sigterm, fail, put_first_in_path
from fedcore.shipping.package_index import PackageIndex, take_index

if TYPE_CHECKING:
    from collections.abc import Sequence

_EXIT_FAILED = 1


def start(
    command: Sequence[str],
    parts: Path,
    sha256: str,
    into: Path,
    *,
    requirements: Sequence[str],
    index: str,
) -> NoReturn:
    """Unpack a project, install its requirements, and replace this process by ``fedcore COMMAND``.

    Parameters
    ----------
    command : sequence of str
        Arguments of ``fedcore``.
    parts : Path
        Folder with the parts of the archive, in files named ``part-0``, ``part-1`` and so on.
    sha256 : str
        Digest of the archive.
    into : Path
        Writable folder. The project is unpacked to ``project`` in it, and packages are installed to
        ``venv``.
    requirements : sequence of str
        Packages that the project needs.
    index : str
        URL of the package index. If it is empty, the image must satisfy the requirements. Its
        credentials come from the environment.
    """
    exit_on_sigterm()
    # This also removes the index's credentials from the environment, so that the project's code
    # does not inherit them.
    package_index = take_index(index)
    project = into / "project"
    environment = into / "venv"
    # A restarted container would find the files as its predecessor has changed them.
    for folder in (project, environment):
        GuardedPath.locate(folder, into).discard()

    try:
        archive = _join_parts(parts)
        unpack(archive, sha256, project)
        python = _python_with(requirements, package_index, environment)
    except InstallError as error:
        fail("InstallFailed", str(error), _EXIT_FAILED)
    except ProjectError as error:
        fail("InvalidProject", str(error))

    if command[0] == "coordinator":
        # The coordinator holds the job's keys, so it must never import a file of the project.
        archive_file = into / "project.tar.gz"
        archive_file.write_bytes(archive)
        os.environ["FEDCORE_PROJECT_ARCHIVE"] = str(archive_file)
    else:
        # At a site, only the worker's child enters the project. A relative entry in PATH or
        # PYTHONPATH would otherwise let its files run in the worker.
        if "FEDCORE_SITE_DIR" not in os.environ:
            os.chdir(project)
        os.environ["FEDCORE_JOB_DIR"] = str(project)
    become_fedcore(python, list(command))


def _join_parts(folder: Path) -> bytes:
    """Return the archive, or as much of it as shows that it is too large."""
    archive = b""
    # An archive has fewer than ten parts, so sorting by name puts them in order.
    for part in sorted(folder.glob("part-*")):
        with part.open("rb") as file:
            archive += file.read(MAX_BYTES + 1 - len(archive))
    return archive


def _python_with(requirements: Sequence[str], index: PackageIndex, environment: Path) -> Path:
    """Return a Python that has the requirements: this one, or that of a new environment."""
    if not requirements:
        return Path(sys.executable)
    from fedcore.shipping.requirements import install, missing_requirements

    missing = missing_requirements(requirements)
    if not missing:
        return Path(sys.executable)
    if not index.url:
        raise ProjectError(
            "the cluster allows no package index (jobs.projects.index.url); "
            f"build an image with {first_names(missing, 3)}"
        )
    python = install(requirements, index, environment)
    put_first_in_path(python.parent)
    return python
