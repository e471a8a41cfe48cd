"""Start a site's workers and trials: from a fresh copy of the approved archive, and through the
policy's launcher.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING

from fedcore.supervision.processes import COMMAND

if TYPE_CHECKING:
    from collections.abc import Sequence

    from fedcore._util.files.guarded_path import GuardedPath
    from fedcore.federation.site.records import JobRecord, SiteStore
    from fedcore.supervision.monitor import ProcessMonitor


class SiteProcesses:
    """Starts the processes of a site's jobs. They get no path in the site's private folder."""

    def __init__(self, monitor: ProcessMonitor, store: SiteStore) -> None:
        self.monitor, self._store = monitor, store

    def start(
        self,
        job: JobRecord,
        name: str,
        arguments: Sequence[str],
        folder: GuardedPath,
        launcher: Sequence[str],
        *,
        tether: bool = False,
    ) -> None:
        """Start ``fedcore ARGUMENTS`` with its files in ``folder``, or raise OSError.

        Set ``tether`` unless it watches the lifeline.
        """
        termination = folder / f"{name}.end"
        variables = {"FEDCORE_JOB_ID": job.id, "FEDCORE_SITE_DIR": str(self._store.folder.parent)}
        # The file stays at the site, beside the log.
        variables["FEDCORE_TERMINATION_DETAIL"] = "1"
        if data := os.environ.get("FEDCORE_DATA"):
            variables["FEDCORE_DATA"] = str(Path(data).absolute())
        # `fedcore unpack` verifies the digest, and changes into the new folder
        if job.source == "hub":
            parts = folder / "archive"
            parts.mkdir()
            (parts / "part-0").write(self._store.archive(job.code_sha256).read_bytes())
            arguments = [
                "unpack",
                f"--parts={parts}",
                f"--sha256={job.code_sha256}",
                f"--into={folder / name}",
                "--",
                *arguments,
            ]
        if launcher:  # it may drop the environment, and its Python may be another than this one
            settings = [
                f"{key}={value}"
                for key, value in {**variables, "FEDCORE_TERMINATION_FILE": termination}.items()
            ]
            arguments = ["site", "tether", "--", *launcher, "env", *settings, "fedcore", *arguments]
            variables["PATH"] = (
                f"{Path(sys.executable).parent}{os.pathsep}{os.environ.get('PATH', os.defpath)}"
            )
        elif tether:
            arguments = ["site", "tether", "--", *COMMAND, *arguments]
        self.monitor.start(
            name,
            arguments,
            variables,
            log=folder / f"{name}.log",
            termination=termination,
            job=job.id,
        )
