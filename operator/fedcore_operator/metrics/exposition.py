"""The ``/metrics`` endpoint."""

from __future__ import annotations

import asyncio
import gzip
from typing import TYPE_CHECKING, Any

from aiohttp import web
from prometheus_client.exposition import choose_encoder, gzip_accepted
from prometheus_client.registry import Collector

from fedcore._util.process.metrics import families
from fedcore_operator.api.job import StoredJob, parse_job
from fedcore_operator.metrics import catalogue as metrics
from fedcore_operator.metrics.job_series import Sample, job_samples, phase_samples

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator

    from prometheus_client import CollectorRegistry
    from prometheus_client.core import Metric as Family

    from fedcore_operator.runtime.cache import JobCache, JobKey
    from fedcore_operator.runtime.work_queue import WorkQueue


class StateCollector(Collector):
    """Computes metrics from the operator's state at each scrape.

    Only the leader exports series of jobs. Followers cache the same jobs, and every sum over two
    replicas would be doubled.

    Parameters
    ----------
    is_leader : callable
        Returns whether this process is the leader.
    """

    def __init__(self, cache: JobCache, queue: WorkQueue, is_leader: Callable[[], bool]) -> None:
        self._cache = cache
        self._queue = queue
        self._is_leader = is_leader
        self._parsed: dict[JobKey, tuple[dict[str, Any], StoredJob]] = {}
        """Jobs of the last scrape: parsing one takes 0.2 ms, and most have not changed since."""

    def describe(self) -> Iterator[Family]:
        """Yield the metrics without samples, to reserve their names."""
        yield from families(metrics.COMPUTED, ())

    def collect(self) -> Iterator[Family]:
        """Yield the metrics with their samples."""
        yield from families(metrics.COMPUTED, self._samples())

    def _samples(self) -> Iterator[Sample]:
        is_leader = self._is_leader()
        yield Sample(metrics.LEADER, (), is_leader)
        yield Sample(metrics.QUEUE_DEPTH, (), self._queue.depth())
        for resource, count in self._cache.missed_events().items():
            yield Sample(metrics.MISSED_EVENTS, (resource,), count)
        if not is_leader:
            return
        jobs = self._jobs()
        yield from phase_samples(jobs.values())
        for key, job in jobs.items():
            yield from job_samples(job, self._cache.pods(key))

    def _jobs(self) -> dict[JobKey, StoredJob]:
        """Return all jobs, and parse only those that have changed since the last scrape."""
        jobs = {}
        parsed = {}
        for key in self._cache.job_keys():
            raw = self._cache.job(key)
            if raw is None:
                continue
            earlier_raw, job = self._parsed.get(key, (None, None))
            # The cache never changes an object, it replaces it.
            if job is None or raw is not earlier_raw:
                job = parse_job(raw)
            jobs[key] = job
            parsed[key] = raw, job
        self._parsed = parsed
        return jobs


def metrics_handler(
    registry: CollectorRegistry,
) -> Callable[[web.Request], Awaitable[web.Response]]:
    """Return a handler that answers scrapes in the format and encoding that they accept."""

    async def handle(request: web.Request) -> web.Response:
        encode, content_type = choose_encoder(",".join(request.headers.getall("Accept", [])))
        headers = {"Content-Type": content_type}
        compress = gzip_accepted(request.headers.get("Accept-Encoding", ""))
        if compress:
            headers["Content-Encoding"] = "gzip"

        def render() -> bytes:
            body = encode(registry)
            return gzip.compress(body, compresslevel=1) if compress else body

        # In a thread, because it takes 0.1 s with hundreds of jobs and would hold up reconciles.
        # The cache may change meanwhile: the collector reads copies of its dictionaries.
        return web.Response(body=await asyncio.to_thread(render), headers=headers)

    return handle
