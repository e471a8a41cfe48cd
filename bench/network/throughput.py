"""Measure download and upload over one long link that loses packets: ``python -m bench network``.

FedCore uses TLS. A download lasts from the opening of a round until the training begins, and an
upload from the end of the training until the update is accepted. So both include their requests
and TCP's slow start. The control is plain TCP with the route's congestion control.
"""

from __future__ import annotations

import subprocess
import sys
from contextlib import closing
from functools import partial
from statistics import mean
from typing import TYPE_CHECKING, Any, NamedTuple

from bench.emulation.comparison import Comparison, Figures, time_limit
from bench.emulation.job import start_job
from bench.emulation.link_carrier import BYTES_PER_MBIT, LinkShape
from bench.emulation.long_links import LINKS_NEED, SITES_ADDRESS, LongLinks, Route, long_links
from bench.emulation.namespaces import enter_namespaces
from bench.emulation.system import WITHOUT_PRIVILEGES, running
from bench.emulation.workload import WARM_UP_ROUNDS, Workload
from bench.harness.figures import summarize
from bench.harness.job import temporary_folder
from bench.network import plain_tcp
from bench.rounds.flower import FlowerJob

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

_TRAIN_SECONDS = 1
"""Long enough for a connection to fall idle, as it does in a real round."""


class Peers(NamedTuple):
    """What else to run over the link."""

    streams: int
    """One plain TCP stream and so many; 0 for neither."""
    flower: Path | None
    """A Python that has flwr."""


def one_site(megabytes: float, rounds: int) -> Workload:
    """Return the job that measures a link."""
    return Workload(kind="plain", sites=1, mb=megabytes, train_s=_TRAIN_SECONDS, rounds=rounds)


def measure_throughput(
    workload: Workload, link: LinkShape, route: Route, peers: Peers, comparison: Comparison
) -> dict[str, Any]:
    """Return the Mbit/s of FedCore's transfers and of plain TCP streams, and Flower's round."""
    enter_namespaces(LINKS_NEED)
    result = workload._asdict() | link._asdict() | route._asdict()
    with long_links(workload.sites, link, route) as links:
        stream_counts = sorted({1, peers.streams}) if peers.streams else []
        controls = [partial(_run_plain_tcp, workload, links, count) for count in stream_counts]
        if peers.flower is not None:
            controls.append(partial(_run_flower, workload, links, peers.flower))
        for control in controls:
            runs = []
            for _ in range(comparison.repeats):
                with time_limit(comparison.timeout_seconds):
                    runs.append(control())
            result |= summarize(runs)
        compared = ["download_mbit", "upload_mbit", "round_s"]
        return result | comparison.measure(lambda: _run_fedcore(workload, links), compared)


def _run_flower(workload: Workload, links: LongLinks, python: Path) -> Figures:
    """Time the faster of Flower's runtimes, without TLS. Add the training that its clients skip."""
    (host,) = links.coordinator_addresses
    with temporary_folder() as folder, closing(FlowerJob(python, folder, workload.mb, host)) as job:
        seconds = job.time_legacy(workload.sites, workload.rounds, links.at_sites)
    return {"flower_round_s": seconds + workload.train_s}


def _run_plain_tcp(workload: Workload, links: LongLinks, streams: int) -> Figures:
    command = [*links.at_sites, *WITHOUT_PRIVILEGES, sys.executable, "-P", plain_tcp.__file__]
    with running(command, stdout=subprocess.PIPE) as sender:
        assert sender.stdout is not None
        sender.stdout.readline()  # now it listens
        seconds = plain_tcp.time_transfers(
            SITES_ADDRESS,
            total_bytes=int(workload.model_bytes),
            streams=streams,
            transfers=workload.last_round,
            pause_seconds=workload.train_s,
        )
    return {f"tcp_{streams}_mbit": mbit_per_second(workload, seconds[WARM_UP_ROUNDS:])}


def _run_fedcore(workload: Workload, links: LongLinks) -> Figures:
    download_seconds = []
    upload_seconds = []
    with start_job(workload.spec(), links=links) as job:
        job.wait_for_commit(workload.last_round)
        (site,) = job.sites
        for number in workload.measured_rounds:
            (training,) = site.training(number)
            download_seconds.append(training.began - job.opened_at(number))
            upload_seconds.append(job.uploaded_at(number, site) - training.ended)
        warnings = site.log_file.read_text("utf-8", "replace").count("lossy_link")
    return {
        "download_mbit": mbit_per_second(workload, download_seconds),
        "upload_mbit": mbit_per_second(workload, upload_seconds),
        "round_s": job.round_seconds(workload.measured_rounds),
        "worker_warnings": warnings,
    }


def mbit_per_second(workload: Workload, transfer_seconds: Sequence[float]) -> float:
    """Return the rate of transfers that have each moved the model."""
    return workload.model_bytes / BYTES_PER_MBIT / mean(transfer_seconds)
