"""``spec.failurePolicy``: the backoff of restarts."""

from __future__ import annotations

from pydantic import Field

from fedcore._util.files.strict_model import Model


class FailurePolicy(Model):
    """How failed processes are restarted."""

    restart_backoff_seconds: int = Field(10, ge=1, le=3600)
    """Delay after the second failure in a row; the first restart is immediate. It doubles with each
    further failure, up to 300 s. Evictions count in such a row, but the first three don't wait."""
