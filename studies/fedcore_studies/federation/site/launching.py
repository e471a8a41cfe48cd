"""Start a site's workers and trials.

Shipped code runs from a fresh copy of the approved archive. Built-in code starts from a warm
process.
"""

from __future__ import annotations

import os
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING

from fedcore.supervision.monitor import ProcessMonitor
from fedcore_studies.federation.warm_start import SITE_MODULES, warm_launcher

if TYPE_CHECKING:
    from collections.abc import Sequence

    from fedcore._util.files.guarded_path import GuardedPath
    from fedcore._util.process.launcher import Launcher
    from fedcore_studies.federation.site.records import JobRecord
    from fedcore_studies.federation.site.store.site_store import SiteStore


class SiteProcesses:
    """Starts the processes of a site's jobs. They get no path in the site's private folder."""

    def __init__(self, store: SiteStore) -> None:
        self.monitor = ProcessMonitor()
        self._store = store

    @cached_property
    def _warm_launcher(self) -> Launcher:
        return warm_launcher(SITE_MODULES)

    def close(self) -> None:
        """Kill the remaining processes. The fork server ends with this process."""
        self.monitor.close()

    def start(
        self,
        job: JobRecord,
        name: str,
        arguments: Sequence[str],
        folder: GuardedPath,
        code_folder: GuardedPath,
        *,
        tether: bool = False,
    ) -> None:
        """Start ``fedcore ARGUMENTS`` with its files in ``folder``, or raise OSError.

        Shipped code is unpacked in ``code_folder``. ``tether`` makes the process end when the site
        does; a worker sees to that by itself.
        """
        termination = folder / f"{name}.end"
        variables = {"FEDCORE_JOB_ID": job.id, "FEDCORE_SITE_DIR": str(self._store.folder.parent)}
        # The file with the reason of its exit stays at the site, so it may have details.
        variables["FEDCORE_TERMINATION_DETAIL"] = "1"
        if data := os.environ.get("FEDCORE_DATA"):
            variables["FEDCORE_DATA"] = str(Path(data).absolute())
        if job.source == "hub":
            arguments = [*self._prepare_unpacking(job, folder, code_folder / name), *arguments]
        if tether:
            variables["FEDCORE_TETHER"] = "1"
        self.monitor.start(
            name,
            arguments,
            variables,
            log=folder / f"{name}.log",
            termination=termination,
            job=job.id,
            launcher=self._warm_launcher if job.source == "built-in" else None,
        )

    def _prepare_unpacking(
        self, job: JobRecord, folder: GuardedPath, target: GuardedPath
    ) -> list[str]:
        """Copy a job's archive into ``folder``, and return the arguments that unpack it.

        ``fedcore unpack`` verifies the digest, and then runs the arguments that follow.
        """
        sha256 = job.offer.code_sha256
        parts = folder / "archive"
        parts.mkdir()
        target.parent.mkdir()
        (parts / "part-0").write(self._store.archive(sha256).read_bytes())
        return ["unpack", f"--parts={parts}", f"--sha256={sha256}", f"--into={target}", "--"]
