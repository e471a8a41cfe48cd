"""Set up a federation in a folder, and start and kill its processes."""

from __future__ import annotations

import json
import os
import random
import subprocess
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import psutil

from fedcore.jobs.interface import RunRequest
from fedcore.jobs.messenger import TerminalMessenger
from fedcore.spec import API_VERSION, KIND
from fedcore.supervision.processes import COMMAND, child_environment
from fedcore_studies.federation.hub.directory import HubDirectory
from fedcore_studies.federation.site.joining import add_dataset, join_federation
from fedcore_studies.federation.site.steward import Steward
from fedcore_studies.federation.site.store.site_store import SiteStore
from fedcore_studies.jobs.hub.add_job import add_job

from .ports import free_port

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

    from fedcore_studies.federation.hub.jobs import HubJob
    from fedcore_studies.federation.site.records import JobRecord

HUB = "hub"
STEWARD = "Data Steward"


def write_project(folder: Path, spec: Mapping[str, Any], files: Mapping[str, str]) -> Path:
    """Write a project whose job is named after its folder, and return the job file."""
    defaults = {
        "study": {"purpose": "Try the hub.", "contact": "Study office"},
        "rounds": 1,
        "task": {"entrypoint": "task:task"},
    }
    job = {
        "apiVersion": API_VERSION,
        "kind": KIND,
        "metadata": {"name": folder.name},
        "spec": {**defaults, **spec},
    }
    for name, text in {"job.yaml": json.dumps(job), **files}.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    return folder / "job.yaml"


class LocalFederation:
    """A hub and its sites, each with a generated table. Nothing runs until it is started."""

    def __init__(self, folder: Path, sites: Sequence[str], host: str = "127.0.0.1") -> None:
        self.folder = folder
        self.sites = sites
        self.hub = HubDirectory(folder / HUB)
        self.invitation = self.hub.create(
            f"https://{host}:{free_port()}", sites, folder / "federation.invitation"
        )
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        for site in sites:
            (home := folder / site).mkdir()
            draw = random.Random(site)
            rows = [
                f"{age},{int(draw.random() < age / 110)}\n"
                for age in draw.choices(range(30, 80), k=120)
            ]
            (home / "table.csv").write_text("".join(["age,ill\n", *rows]))
            join_federation(self.invitation, site, home / "site.yaml", [STEWARD])
            add_dataset(home / "site.yaml", "default", home / "table.csv", {}, {})
        self.hub.admit([folder / site / f"{site}.reply" for site in sites])

    def set_launcher(self, site: str, command: Sequence[str], **settings: float) -> None:
        """Let a site start its training with a command such as ``srun``."""
        launcher = {"command": command, "folder": str(self.folder), **settings}
        with (self.folder / site / "site.yaml").open("a") as policy:
            policy.write(f"launcher: {json.dumps(launcher)}\n")

    def add_job(self, file: Path) -> HubJob:
        """Queue the job in a file."""
        return add_job(self.hub, RunRequest(file), TerminalMessenger())

    def start(self, name: str, prefix: Sequence[str] = ()) -> None:
        """Start the hub or a site, after the words of a prefix. Its output goes to NAME.log."""
        words, home = (
            (("hub", "serve", "--page-port=0"), "")
            if name == HUB
            else (("site", "run", "--console-port=0"), name)
        )
        with (self.folder / f"{name}.log").open("ab") as log:
            self.processes[name] = subprocess.Popen(
                [*prefix, *COMMAND, *words],
                cwd=self.folder / home,
                env=child_environment(os.environ, {}),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def kill(self, name: str, *, children: bool = True) -> None:
        """Send SIGKILL to the hub or a site, and by default to all that it has started."""
        process = self.processes.pop(name)
        others = []
        with suppress(psutil.Error):
            others = psutil.Process(process.pid).children(recursive=True) if children else []
        process.kill()
        for other in others:
            with suppress(psutil.Error):
                other.kill()
        process.wait()

    def close(self) -> None:
        for name in list(self.processes):
            self.kill(name)

    def steward(self, site: str) -> Steward:
        return Steward(self.folder / site / "site")

    def record(self, site: str, job: HubJob) -> JobRecord | None:
        """Return what a site knows about a job."""
        known = SiteStore(self.steward(site).state_dir).read_site()
        return next(
            (one for one in (known.jobs if known else ()) if one.offer.path.endswith(job.id)), None
        )

    def approve(self, site: str, job: HubJob, *, metrics: bool = True) -> bool:
        """Review and approve a job or its study. Return False if the site is not asking."""
        record = self.record(site, job)
        steward = self.steward(site)
        if record is None or "archive" in record.needs:
            return False
        if {"study", "approval"}.isdisjoint(record.needs):
            return False
        try:
            if "review" in record.needs:
                steward.review(record.id, record.version, STEWARD)
            steward.approve(record.id, record.version, STEWARD, metrics=metrics)
        except ValueError:  # the request has just changed
            return False
        return True

    def delivered(self, site: str, job: HubJob) -> Path | None:
        """Return a site's folder of a job, once the hub knows that it is done."""
        answer = job.current_status().answers.get(site)
        record = self.record(site, job)
        return (
            self.steward(site).state_dir / record.id
            if record and answer and answer.state == "done"
            else None
        )
