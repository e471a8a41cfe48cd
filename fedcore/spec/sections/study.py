"""``spec.study``: what the sites are told about a job."""

# ruff: noqa: TC001 - pydantic reads the annotations

from __future__ import annotations

from pydantic import Field

from fedcore._util.files.strict_model import Model
from fedcore.spec.field_types import Name


class Study(Model):
    """What the sites' data stewards are told about a job. Their approvals cover it."""

    title: str = Field("", max_length=200)
    """Title of the request. If empty, the job's name."""
    purpose: str = Field("", max_length=2000)
    """Why the data is needed, in plain language."""
    contact: str = Field("", max_length=300)
    """Who is asking, and how to reach them."""
    ethics_reference: str = Field("", max_length=200)
    """Reference number of the ethics approval."""
    metrics: tuple[Name, ...] = Field(("loss", "accuracy", "roc_auc"), max_length=64, strict=False)
    """Metrics that the sites are asked to share if the task reports them, in addition to
    ``evaluation.metric``."""
