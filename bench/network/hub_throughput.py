"""Measure download and upload between a hub and a site: ``python -m bench network-hub``.

The times are taken as in `bench.network.throughput`. The control is the same federation with
``FEDCORE_BBR=0``. The site runs without its sandbox, so that the task can write down its times.
"""

from __future__ import annotations

import os
import time
from contextlib import closing
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

from bench.emulation.comparison import time_limit
from bench.emulation.job import read_marks
from bench.emulation.long_links import LINKS_NEED, long_links
from bench.emulation.namespaces import enter_namespaces
from bench.emulation.system import WITHOUT_PRIVILEGES
from bench.emulation.workload import PROJECT
from bench.harness.figures import summarize, tell
from bench.harness.job import temporary_folder
from bench.network.throughput import mbit_per_second
from fedcore._util.congestion import SWITCH
from fedcore.protocol.events import RoundOpened, UpdateReceived
from fedcore.protocol.run_files import EVENTS
from fedcore.runs.event_reader import read_events
from tests.support.local_federation import HUB, LocalFederation, write_project

if TYPE_CHECKING:
    from pathlib import Path

    from bench.emulation.comparison import Figures
    from bench.emulation.link_carrier import LinkShape
    from bench.emulation.long_links import LongLinks
    from bench.emulation.workload import Workload

_SITE = "site"
_TASK_FILE = "sleeping_task.py"
_POLL_SECONDS = 0.2


def measure_hub_throughput(
    workload: Workload, link: LinkShape, repeats: int, timeout_seconds: int
) -> dict[str, Any]:
    """Return the Mbit/s of the transfers with BBR and without, and their ratios."""
    enter_namespaces(LINKS_NEED)
    runs: dict[str, list[Figures]] = {"1": [], "0": []}
    with long_links(workload.sites, link) as links:
        for _ in range(repeats):
            for switch, figures in runs.items():
                with patch.dict(os.environ, {SWITCH: switch}), time_limit(timeout_seconds):
                    figures.append(_run(workload, links))
                tell(f"{SWITCH}={switch}: {figures[-1]}")
    ratios = [
        {name: own[name] / control[name] for name in own}
        for own, control in zip(runs["1"], runs["0"], strict=True)
    ]
    comparison = {"control": summarize(runs["0"]), "versus_control": summarize(ratios)}
    return workload._asdict() | link._asdict() | summarize(runs["1"]) | comparison


def _run(workload: Workload, links: LongLinks) -> Figures:
    with temporary_folder() as folder:
        marks_file = folder / "marks"
        with patch.dict(os.environ, BENCH_MARKS=str(marks_file)):
            events_file = _run_job(workload, links, folder)
        opened = {event.round: event.time for event in read_events(events_file, RoundOpened)}
        uploaded = {event.round: event.time for event in read_events(events_file, UpdateReceived)}
        trainings = {mark.round: mark for mark in read_marks(marks_file, "train")}

    rounds = workload.measured_rounds
    downloads = [trainings[number].began - opened[number].timestamp() for number in rounds]
    uploads = [uploaded[number].timestamp() - trainings[number].ended for number in rounds]
    return {
        "download_mbit": mbit_per_second(workload, downloads),
        "upload_mbit": mbit_per_second(workload, uploads),
    }


def _run_job(workload: Workload, links: LongLinks, folder: Path) -> Path:
    """Run the job up to its last measured update, and return its event log."""
    (host,) = links.coordinator_addresses
    with closing(LocalFederation(folder, [_SITE], host)) as federation:
        with (folder / _SITE / "site.yaml").open("a") as policy:
            policy.write("sandbox: {enabled: false}\n")
        direct_job = workload.spec()
        spec = {"rounds": direct_job["rounds"], "task": direct_job["task"]}
        spec["security"] = {"secureAggregation": {"mode": "off"}}
        files = {_TASK_FILE: (PROJECT / _TASK_FILE).read_text("utf-8")}
        job = federation.add_job(write_project(folder / "job", spec, files))
        federation.start(HUB, WITHOUT_PRIVILEGES)
        federation.start(_SITE, [*links.at_sites, *WITHOUT_PRIVILEGES])

        while not federation.approve(_SITE, job):
            time.sleep(_POLL_SECONDS)
        events_file = job.path / EVENTS
        while not _has_update(events_file, workload.last_round):
            if (status := job.current_status()).has_ended:
                raise SystemExit(f"the job has ended early: {status}")
            time.sleep(_POLL_SECONDS)
    return events_file


def _has_update(events_file: Path, round_number: int) -> bool:
    if not events_file.exists():
        return False
    return any(event.round == round_number for event in read_events(events_file, UpdateReceived))
