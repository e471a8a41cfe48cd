"""Scrapes of the operator."""

import asyncio
import gzip
import subprocess
from types import SimpleNamespace

import aiohttp
import pytest
from aiohttp import web
from prometheus_client import CollectorRegistry
from prometheus_client.openmetrics.parser import (
    text_string_to_metric_families as parse_open_metrics,
)
from prometheus_client.parser import text_string_to_metric_families as parse_text

from fedcore._util.process.metrics import Kind
from fedcore_operator.metrics import catalogue as metrics
from fedcore_operator.metrics.counters import OperatorCounters
from fedcore_operator.metrics.exposition import StateCollector, metrics_handler
from fedcore_operator.runtime.cache import JobCache, JobKey
from fedcore_operator.runtime.work_queue import WorkQueue
from support.cluster_model import Cluster
from support.limits import HANG_SECONDS
from support.programs import program

JOB = {"namespace": "ns", "federatedjob": "mnist"}


@pytest.fixture
def operator():
    """The parts of an operator that are scraped, with one job."""
    operator = SimpleNamespace(now=1000.0, is_leader=True, registry=CollectorRegistry())
    counters = OperatorCounters(operator.registry)
    operator.cache = JobCache(lambda: operator.now)
    operator.queue = WorkQueue(lambda: operator.now, counters.dequeued)
    operator.registry.register(
        StateCollector(operator.cache, operator.queue, lambda: operator.is_leader)
    )
    operator.value = lambda metric, **labels: operator.registry.get_sample_value(
        metric.name, labels
    )
    operator.cache.handle_job_event("ADDED", raw_job("mnist"))
    return operator


def raw_job(name, version="1", **changes):
    raw = Cluster({"rounds": 2, "task": {"entrypoint": "a:b"}, "workers": {"replicas": 2}}).job
    raw["metadata"] |= {"name": name, "uid": f"uid-{name}", "resourceVersion": version}
    return raw | changes


def scrape(registry, headers=None):
    """Return body and headers of a response, without decompression."""

    async def scenario():
        app = web.Application()
        app.router.add_get("/metrics", metrics_handler(registry))
        runner = web.AppRunner(app)
        await runner.setup()
        site = web.TCPSite(runner, "127.0.0.1", 0)
        await site.start()
        try:
            port = site._server.sockets[0].getsockname()[1]
            async with (
                aiohttp.ClientSession(
                    auto_decompress=False, skip_auto_headers=["Accept", "Accept-Encoding"]
                ) as session,
                session.get(f"http://127.0.0.1:{port}/metrics", headers=headers) as response,
            ):
                return await response.read(), response.headers
        finally:
            await runner.cleanup()

    return asyncio.run(scenario())


def test_every_metric_is_exposed_as_declared(operator):
    families = {family.name: family for family in operator.registry.collect()}
    for metric in metrics.CATALOGUE:
        family = families[metric.name.removesuffix("_total")]
        assert (family.type, family.documentation) == (str(metric.kind), metric.help)
        labels = set(metric.label_names) | ({"le"} if metric.kind is Kind.HISTOGRAM else set())
        assert all(set(sample.labels) <= labels for sample in family.samples)


def test_format_and_encoding_follow_the_request(operator):
    body, headers = scrape(operator.registry)
    assert headers["Content-Type"].startswith("text/plain")
    assert any(family.name == "fedcore_operator_job_phase" for family in parse_text(body.decode()))
    accept = {"Accept": "application/openmetrics-text; version=1.0.0", "Accept-Encoding": "gzip"}
    body, headers = scrape(operator.registry, accept)
    assert (headers["Content-Type"].split(";")[0], headers["Content-Encoding"]) == (
        "application/openmetrics-text",
        "gzip",
    )
    assert any(
        family.name == "fedcore_operator_job_phase"
        for family in parse_open_metrics(gzip.decompress(body).decode())
    )


@pytest.mark.long
def test_promtool_finds_no_problem(operator):
    body, _ = scrape(operator.registry)
    done = subprocess.run(
        [program("promtool"), "check", "metrics"],
        input=body,
        capture_output=True,
        timeout=HANG_SECONDS,
    )
    assert (done.returncode, done.stdout + done.stderr) == (0, b"")


def test_only_the_leader_exports_series_of_jobs(operator):
    def names():
        return {sample.name for family in operator.registry.collect() for sample in family.samples}

    leader = names()
    operator.is_leader = False
    assert operator.value(metrics.LEADER) == 0
    of_jobs = {metric.name for metric in (metrics.JOBS, *metrics.PER_JOB)}
    of_model = (
        metrics.JOB_ACCURACY,
        metrics.JOB_LOSS,
        metrics.JOB_MAIN_METRIC,
        metrics.JOB_BEST_METRIC,
        metrics.JOB_BEST_ROUND,
    )
    assert leader - names() == of_jobs - {
        metric.name for metric in (metrics.JOB_FINISHED, metrics.JOB_STALLED, *of_model)
    }


def test_series_follow_the_status_and_disappear_with_the_job(operator):
    assert operator.value(metrics.JOB_RESTARTS, **JOB, role="worker") == 0
    operator.cache.handle_job_event(
        "MODIFIED", raw_job("mnist", "2", status={"workers": {"restarts": 3}})
    )
    assert operator.value(metrics.JOB_RESTARTS, **JOB, role="worker") == 3
    operator.cache.handle_job_event("DELETED", raw_job("mnist", "3"))
    assert operator.value(metrics.JOB_RESTARTS, **JOB, role="worker") is None
    assert operator.value(metrics.JOBS, namespace="ns", phase="Pending") is None


def test_queue_depth_counts_due_keys(operator):
    for name, delay in (("a", 0.0), ("b", -3.0), ("c", 60.0)):
        operator.queue.add(JobKey("ns", name), delay)
    assert operator.value(metrics.QUEUE_DEPTH) == 2


def test_a_missed_event_counts_once_even_if_it_comes_later(operator):
    key = JobKey("ns", "mnist")
    operator.cache.store_read(key, raw_job("mnist"), ())
    operator.cache.store_read(key, raw_job("mnist", "9"), ())
    assert operator.value(metrics.MISSED_EVENTS, resource="federatedjobs") == 0
    operator.now += 121
    assert [operator.value(metrics.MISSED_EVENTS, resource="federatedjobs") for _ in range(2)] == [
        1,
        1,
    ]
    operator.cache.handle_job_event("MODIFIED", raw_job("mnist", "9"))
    assert operator.value(metrics.MISSED_EVENTS, resource="federatedjobs") == 1
