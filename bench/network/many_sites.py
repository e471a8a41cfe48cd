"""Time a round of many sites, each on a slow link of its own: ``python -m bench many-sites``.

The control is the links' limit: one download of the whole model, the training and one upload, at
the full rate of a site's link. With a tiny model and a long round trip, ``round_trips`` is the
number of sequential round trips in a round.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from bench.emulation.job import start_job
from bench.emulation.link_carrier import BYTES_PER_MBIT, LinkShape
from bench.emulation.long_links import LINKS_NEED, LongLinks, long_links
from bench.emulation.namespaces import enter_namespaces
from bench.emulation.packets import SEGMENT_HEADER_BYTES, SEGMENT_PAYLOAD_BYTES

if TYPE_CHECKING:
    from bench.emulation.comparison import Comparison, Figures
    from bench.emulation.workload import Workload

_PAYLOAD_SHARE = SEGMENT_PAYLOAD_BYTES / (SEGMENT_PAYLOAD_BYTES + SEGMENT_HEADER_BYTES)


def measure_many_sites(
    workload: Workload, link: LinkShape, comparison: Comparison
) -> dict[str, Any]:
    """Return the time of a round, and as ``ratio`` that time divided by the links' limit."""
    enter_namespaces(LINKS_NEED)
    with long_links(workload.sites, link) as links:
        figures = comparison.measure(lambda: _run(workload, link, links), compared=["round_s"])
    return workload._asdict() | link._asdict() | figures


def _run(workload: Workload, link: LinkShape, links: LongLinks) -> Figures:
    spec = workload.spec()
    # In a large model, for which this one stands, the exact tensors hardly count.
    if workload.kind == "masked":
        spec["transport"] = {"exactBytes": 0}
    with start_job(spec, links=links) as job:
        job.wait_for_commit(workload.last_round)

    # Masks and compression change the size of an upload.
    upload_bytes = max(update.bytes for update in job.updates(workload.last_round).values())
    download_seconds = _transfer_seconds(workload.model_bytes, link.down_mbit)
    upload_seconds = _transfer_seconds(upload_bytes, link.up_mbit)
    limit_seconds = download_seconds + workload.train_s + upload_seconds

    round_seconds = job.round_seconds(workload.measured_rounds)
    return {
        "round_s": round_seconds,
        "limit_s": limit_seconds,
        "ratio": round_seconds / limit_seconds,
        "round_trips": (round_seconds - limit_seconds) / (link.rtt_ms / 1000),
    }


def _transfer_seconds(size_bytes: float, mbit: float) -> float:
    return size_bytes / (mbit * BYTES_PER_MBIT * _PAYLOAD_SHARE)
