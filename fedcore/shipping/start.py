"""``fedcore unpack``: prepare a shipped project in a pod, then become the worker, the strategy or
the coordinator.

This runs in their own container instead of an init container, so its errors are in their log and
count as their exit.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import sys
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn

from fedcore._util.text import first_names
from fedcore.shipping.archive import unpack
from fedcore.shipping.errors import InstallError, ProjectError
from fedcore.shipping.index import PackageIndex, take_index

if TYPE_CHECKING:
    from collections.abc import Sequence

_FAILED, _INVALID, _TERMINATED = 1, 2, 143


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
    # The first process of a container has no default action.
    signal.signal(signal.SIGTERM, lambda *_: os._exit(_TERMINATED))
    source = take_index(index)
    project, environment, python = into / "project", into / "venv", Path(sys.executable)
    # A restarted container finds what its predecessor has changed.
    for folder in (project, environment):
        shutil.rmtree(folder, ignore_errors=True)
    try:
        archive = b"".join(part.read_bytes() for part in sorted(parts.glob("part-*")))
        unpack(archive, sha256, project)
        if requirements:
            python = _satisfy(requirements, source, environment) or python
    except InstallError as error:
        _fail("InstallFailed", str(error), _FAILED)
    except ProjectError as error:
        _fail("InvalidProject", str(error), _INVALID)
    # It holds the job's keys, so it only reads files of the project and must never import one.
    if command[0] != "coordinator":
        os.chdir(project)
        os.environ["FEDCORE_JOB_DIR"] = str(project)
    else:
        (into / "project.tar.gz").write_bytes(archive)
        os.environ["FEDCORE_PROJECT_ARCHIVE"] = str(into / "project.tar.gz")
    os.execv(python, [str(python), "-P", "-m", "fedcore.cli.main", *command])  # noqa: S606 - our own interpreter


def _satisfy(requirements: Sequence[str], index: PackageIndex, environment: Path) -> Path | None:
    """Install the requirements unless the image satisfies them.

    Return the Python that has them, or None if this one does.
    """
    from fedcore.shipping.requirements import install, missing_requirements

    missing = missing_requirements(requirements)
    if not missing:
        return None
    if not index.url:
        raise ProjectError(
            "the cluster allows no package index (jobs.projects.index.url); build an image with "
            f"{first_names(missing, 3)}"
        )
    python = install(requirements, index, environment)
    os.environ["PATH"] = f"{python.parent}{os.pathsep}{os.environ.get('PATH', os.defpath)}"
    return python


def _fail(reason: str, message: str, exit_code: int) -> NoReturn:
    print(f"error: {message}", file=sys.stderr)
    if file := os.environ.get("FEDCORE_TERMINATION_FILE"):
        with suppress(OSError):
            Path(file).write_text(
                json.dumps({"schema": 1, "reason": reason, "message": message[:512]}),
                encoding="utf-8",
            )
    sys.exit(exit_code)
