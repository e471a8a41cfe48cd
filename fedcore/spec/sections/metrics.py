"""``spec.metrics``: the coordinator's Prometheus metrics."""

from __future__ import annotations

from typing import Literal

from pydantic import Field

from fedcore._util.files.strict_model import Model


class MetricsSpec(Model):
    """The coordinator's Prometheus metrics."""

    per_worker: Literal["auto", "always", "never"] = "auto"
    """Which workers have per-worker metrics. ``auto``: all in a job of up to 200 workers, otherwise
    50 of them."""
    linger_seconds: int = Field(45, ge=0, le=600)
    """Time that the coordinator waits for a last scrape after the job has ended."""
