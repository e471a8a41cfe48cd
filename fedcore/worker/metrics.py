"""A worker's Prometheus metrics: catalogue, counters, and the port that serves them.

They are off by default, because the coordinator exports most of them for all workers; a site
enables them for its own Prometheus. This module is imported only then.
"""

from __future__ import annotations

import platform
from typing import TYPE_CHECKING

from prometheus_client import CollectorRegistry, start_http_server
from prometheus_client.registry import Collector

from fedcore._util.process.addresses import listen_host
from fedcore._util.process.metrics import (
    BUILD_INFO,
    ROUNDS,
    Kind,
    Label,
    Labelled,
    build,
    counter,
    families,
    gauge,
    histogram,
)
from fedcore.client.transport.observer import Observer
from fedcore.protocol.methods import METHOD_LABELS
from fedcore.version import build_version

if TYPE_CHECKING:
    from collections.abc import Iterator

    from prometheus_client.core import Metric as Family

    from fedcore._util.process.metrics import MetricDefinition


TRAIN = histogram(
    "fedcore_worker_train_seconds", "Duration of local training, per finished task", ROUNDS
)
LOCAL_EPOCHS = counter("fedcore_worker_local_epochs_total", "Epochs trained, including fractions")
TASKS = counter(
    "fedcore_worker_tasks_total",
    "Train tasks by result",
    Label("result", ("submitted", "superseded", "failed")),
)
RPC_ATTEMPTS = counter(
    "fedcore_worker_rpc_attempts_total",
    "Requests to the coordinator by result: answered, failed with a retry to follow, refused",
    Label("method", METHOD_LABELS),
    Label("result", ("ok", "retry", "failed"), initial=("ok",)),
)
PAYLOAD = counter(
    "fedcore_worker_payload_bytes_total",
    "Bytes of weights received and of updates sent completely",
    Label("direction", ("sent", "received")),
)
CONNECTED = gauge(
    "fedcore_worker_connected", "1 while the worker is registered with the coordinator, else 0"
)
TRAIN_LOSS = gauge("fedcore_worker_train_loss", "Training loss of the last finished task")

CATALOGUE = (BUILD_INFO, TRAIN, LOCAL_EPOCHS, TASKS, RPC_ATTEMPTS, PAYLOAD, CONNECTED, TRAIN_LOSS)


class WorkerMetrics(Observer):
    """Counts what a worker does.

    Parameters
    ----------
    job : str
        Name of the job, for the label ``federatedjob`` of every series.
    """

    def __init__(self, job: str) -> None:
        counters = CollectorRegistry()
        self._metrics = build(
            (metric for metric in CATALOGUE if metric.kind is not Kind.GAUGE), counters
        )
        counters.register(_Gauges(self))
        self.registry = CollectorRegistry()
        self.registry.register(Labelled(counters, {"federatedjob": job}))
        self.has_session = False
        self.train_loss: float | None = None

    def serve(self, host: str, port: int) -> int:
        """Serve ``/metrics`` from a thread and return the port, a free one for 0.

        Raises
        ------
        OSError
            The port is in use or not allowed.
        """
        server, _ = start_http_server(port, listen_host(host), registry=self.registry)
        return server.server_port

    def connected(self) -> None:
        """Record that the worker is registered."""
        self.has_session = True

    def disconnected(self) -> None:
        """Record that the worker has lost its session."""
        self.has_session = False

    def request_ended(self, method: str, result: str) -> None:
        """Count the attempt."""
        self._metrics.counter(RPC_ATTEMPTS).labels(method, result).inc()

    def transferred(self, direction: str, size_bytes: int) -> None:
        """Count the bytes."""
        self._metrics.counter(PAYLOAD).labels(direction).inc(size_bytes)

    def training_ended(
        self,
        result: str,
        *,
        epochs: float = 0.0,
        seconds: float | None = None,
        loss: float | None = None,
    ) -> None:
        """Count the order and its epochs; if it was finished, observe its duration and loss."""
        self._metrics.counter(LOCAL_EPOCHS).inc(epochs)
        if seconds is not None:
            self._metrics.histogram(TRAIN).observe(seconds)
            self.train_loss = loss
        self._metrics.counter(TASKS).labels(result).inc()


class _Gauges(Collector):
    """Current values. The training loss is missing until a training order has finished."""

    def __init__(self, metrics: WorkerMetrics) -> None:
        self._metrics = metrics

    def collect(self) -> Iterator[Family]:
        series: list[tuple[MetricDefinition, tuple[str, ...], float]] = [
            (BUILD_INFO, (build_version(), platform.python_version(), "worker"), 1),
            (CONNECTED, (), self._metrics.has_session),
        ]
        if self._metrics.train_loss is not None:
            series.append((TRAIN_LOSS, (), self._metrics.train_loss))
        yield from families((metric for metric in CATALOGUE if metric.kind is Kind.GAUGE), series)
