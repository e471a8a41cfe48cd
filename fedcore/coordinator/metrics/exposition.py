"""The ``/metrics`` endpoint.

Values are read in the event loop's thread, so that they are consistent. The text is rendered in
another thread, because that is slow with a thousand workers.
"""

from __future__ import annotations

import asyncio
import gzip
import platform
import time
from typing import TYPE_CHECKING

from prometheus_client.exposition import choose_encoder, gzip_accepted
from prometheus_client.registry import Collector

from fedcore._util.process.metrics import BUILD_INFO, Kind, Labelled, families
from fedcore.coordinator.metrics import catalogue as m
from fedcore.coordinator.metrics.counters import READ_COUNTERS
from fedcore.coordinator.metrics.gauges import WorkerSelection, job_series, timed_series
from fedcore.coordinator.metrics.last_scrape import seconds_to_spare
from fedcore.http_server.bodies import send_response
from fedcore.runs.trackers import Trackers
from fedcore.version import build_version

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from aiohttp import web
    from prometheus_client.core import Metric as Family

    from fedcore.coordinator.metrics.gauges import Series
    from fedcore.coordinator.runtime import Runtime


_READ = tuple(
    metric for metric in m.CATALOGUE if metric.kind is Kind.GAUGE or metric in READ_COUNTERS
)
_GZIP_LEVEL = 1
"""Level 1 compresses the text 8-fold. Level 9 reaches 10-fold but takes 5 times as long."""


class MetricsPage:
    """The metrics of one job's coordinator.

    Parameters
    ----------
    runtime : Runtime
        The job.
    job : str
        Its name, for the label ``federatedjob``.
    tls : bool
        Whether the server uses TLS.
    trackers : Trackers
        The run's trackers, for their errors.
    """

    def __init__(
        self, runtime: Runtime, job: str, *, tls: bool, trackers: Trackers | None = None
    ) -> None:
        self._runtime = runtime
        self._job = {"federatedjob": job}
        self._tls = str(tls).lower()
        self._trackers = trackers or Trackers()
        self._selection = WorkerSelection()

    async def page(self, request: web.Request) -> web.StreamResponse:
        """Handle a scrape."""
        began = time.monotonic()
        scrapes = self._runtime.scrapes
        scrapes.begun()  # records that somebody scrapes this job
        is_final = self._runtime.engine.end is not None
        snapshot = self.snapshot()
        encode, content_type = _encoder(request.headers.get("Accept", ""))
        body = await asyncio.to_thread(encode, snapshot)
        headers = {}
        if gzip_accepted(request.headers.get("Accept-Encoding", "")):
            body = await asyncio.to_thread(gzip.compress, body, _GZIP_LEVEL)
            headers["Content-Encoding"] = "gzip"
        response = await send_response(request, body, content_type, headers=headers)
        # Report the scrape, because a job that has ended waits until its final values are fetched.
        if request.method == "GET":  # a HEAD has fetched no values
            timeout_left = seconds_to_spare(request.headers, time.monotonic() - began)
            scrapes.answered(final=is_final, spare_seconds=timeout_left)
        return response

    def snapshot(self) -> Collector:
        """Return the metrics as they are now."""
        return _Snapshot(list(self._series()), self._runtime.counters.registry, self._job)

    def _series(self) -> Iterator[Series]:
        """Yield the values that are read at each scrape."""
        runtime = self._runtime
        engine = runtime.engine
        history = runtime.counters.history
        spec = engine.spec

        yield BUILD_INFO, (build_version(), platform.python_version(), "coordinator"), 1
        run_labels = (
            engine.run_id,
            spec.task.worker_entrypoint,
            spec.workload.policy,
            spec.algorithm_name,
            self._tls,
        )
        yield m.RUN_INFO, run_labels, 1

        # After the end, the traffic stays at the figures in the event log.
        sent, received = history.final_bytes or (runtime.bytes_sent, runtime.bytes_received)
        yield m.PAYLOAD, ("sent",), sent
        yield m.PAYLOAD, ("received",), received
        for tracker, errors in self._trackers.errors.items():
            yield m.TRACKER_ERRORS, (tracker,), errors
        yield m.UPLOADS_IN_FLIGHT, (), runtime.uploads_in_flight
        yield from job_series(engine, history, resumes=runtime.event_log.resume)
        yield from timed_series(engine, history, self._selection, runtime.now(), time.time())


def _encoder(accept: str) -> tuple[Callable[[Collector], bytes], str]:
    """Choose the format; plain text if the client asks for an invalid version."""
    try:
        return choose_encoder(accept)
    except TypeError:
        return choose_encoder("")


class _Snapshot(Collector):
    """A collector of values that were read at a single moment, plus the live counters."""

    def __init__(self, series: list[Series], counters: Collector, job: dict[str, str]) -> None:
        self._series = series
        self._counters = counters
        self._job = job

    def collect(self) -> Iterator[Family]:
        yield from Labelled(self._counters, self._job).collect()
        yield from families(_READ, self._series, self._job)
