"""A coordinator's response to ``GET /progress``, which the operator and `fedcore run` read."""

from __future__ import annotations

from typing import Annotated, Any

from pydantic import BaseModel, ConfigDict, Field

from fedcore.protocol.idle_time import IdleTime  # noqa: TC001 - pydantic reads the annotations

MAX_MISSING = 16
"""Maximum number of different reasons for which workers are listed as missing."""
MAX_AWAITED = 20
"""Maximum number of workers that a `RoundOutlook` lists."""
MAX_SITE_REPORTS = 32
NOTE_CHARS = 300
"""How much of a site's note the progress has. The event log has all of it."""
BUCKET_UNAVAILABLE = "BucketUnavailable"
"""Reason of a coordinator that cannot reach its bucket. While it is starting, its `Progress` then
has only a message, and no figures."""

_Fraction = Annotated[float, Field(ge=0, le=1)]
_Seconds = Annotated[float, Field(ge=0, allow_inf_nan=False)]


class Missing(BaseModel):
    """Workers that are absent, or have yet to answer, for the same reason."""

    model_config = ConfigDict(frozen=True, extra="ignore")

    workers: str
    """Their names, or those of their sites, separated by commas."""
    reason: str
    """Why they are missing, worded for their number: "it is training", "each is training"."""

    @property
    def sentence(self) -> str:
        """The workers and the reason as a sentence, without a final period."""
        return f"Missing {self.workers}: {self.reason}"


class SiteStatement(BaseModel):
    """What a site has last said about the job; see `fedcore.protocol.events.SiteReported`."""

    model_config = ConfigDict(frozen=True, extra="ignore")

    site: str
    reason: str = ""
    note: str = ""


class WorkerProgress(BaseModel):
    """How far one participant of a round is."""

    model_config = ConfigDict(frozen=True, extra="ignore", defer_build=True)

    worker: str
    done: _Fraction
    """Fraction of its planned work, as last reported."""
    left_s: _Seconds | None = None
    """Estimated time until it has trained; None if that is unknown."""
    awaited: bool = True
    """Whether the round waits for it."""
    lost: bool = False


class RoundOutlook(BaseModel):
    """How far the open round is, and for whom it waits."""

    model_config = ConfigDict(frozen=True, extra="ignore", defer_build=True)

    open_s: _Seconds
    """For how long it has been open."""
    done: _Fraction
    """Mean of its participants' fractions."""
    left_s: _Seconds | None = None
    """Estimated time until it closes; None if that is unknown. A wait for lost workers is not
    included."""
    awaited: int
    """Number of workers that it waits for."""
    workers: list[WorkerProgress] = Field([], max_length=MAX_AWAITED)
    """The first of them: lost ones, and then those that are furthest behind."""


class Progress(BaseModel):
    """Progress of a job. New fields may be added; readers ignore unknown ones."""

    model_config = ConfigDict(frozen=True, extra="ignore")

    schema_: int = Field(1, alias="schema")
    uid: str = ""
    attempt: int = 1
    run_id: str
    generation: int = 0
    phase: str
    reason: str = ""
    message: str = ""
    round: int
    """Open round, or the last one if none is open."""
    rounds: int
    accepted: int
    required: int
    registered: int
    """Live workers."""
    sites: list[Annotated[int, Field(ge=0, le=999)]] = Field([], max_length=1000)
    """Indexes of the live workers that belong to sites."""
    missing: list[Missing] = Field([], max_length=MAX_MISSING)
    outlook: RoundOutlook | None = None
    """None unless a round is collecting updates."""
    run_left_s: _Seconds | None = None
    """Estimated time until the last round closes; None if that is unknown."""
    site_reports: list[SiteStatement] = Field([], max_length=MAX_SITE_REPORTS)
    quorum_met: bool
    quorum_lost_seconds: float
    loss_grace_seconds: float = Field(0.0, ge=0, le=2**30)
    """For how long the job may lack its quorum; 0 for no limit."""
    late: int
    """Late updates since the coordinator started."""
    workers_with_state: int = 0
    """Workers that have saved a client state."""
    workers_needing_disk: list[int] | None = Field(None, max_length=1000)
    """Indexes of the workers that could not go on without their state directories. None if that is
    unknown."""
    first_attempts: dict[int, int] = Field({}, max_length=1000)
    """By index, the attempt before which a worker is refused at its supervisor's request."""
    metrics: dict[str, float]
    metrics_version: int | None
    """Version of the global model that ``metrics`` refer to."""
    main_metric: str | None = None
    """Name of the metric that selects the best model."""
    best_version: int | None = None
    best_value: float | None = None
    idle: IdleTime | None = None
    """As in the event ``round_closed``."""
    recent_rounds: list[dict[str, Any]] = Field(max_length=5)
    slowest_workers: list[dict[str, Any]] = Field(max_length=3)
    checkpoint_version: int | None
    scraped: bool = False
    """Whether anyone has fetched the metrics of this process."""
    summary: dict[str, Any] | None = None
    """A `fedcore.spec.status.SummaryStatus`."""
