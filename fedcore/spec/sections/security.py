"""``spec.security``: TLS and secure aggregation."""

from __future__ import annotations

from typing import Literal

from pydantic import Field

from fedcore._util.files.strict_model import Model


class SecureAggregation(Model):
    """Secure aggregation: updates are masked so that the coordinator learns only their sum."""

    mode: Literal["off", "required"] | None = None
    """``required``: every update is sent with secure aggregation. If unset, it is required in a job
    with sites."""
    colluding: int = Field(1, ge=0, le=100)
    """Number of organizations that may collude with the coordinator without learning an individual
    update. A higher value requires more members to respond before a sum can be unmasked. In a job
    without sites, each worker counts as one organization.
    """
    minimum_cohort: int = Field(3, ge=3, le=1000)
    """Minimum number of organizations in a sum, at least ``colluding`` + 2. In a sum of two, each
    could infer the other's update."""


class Security(Model):
    """Encryption between workers and coordinator, and secure aggregation."""

    tls: bool = True
    """Use TLS on a cluster. ``fedcore run`` uses it only if the job file sets this to true."""
    secure_aggregation: SecureAggregation = SecureAggregation()
    """Let the coordinator learn only the sum of the updates."""
