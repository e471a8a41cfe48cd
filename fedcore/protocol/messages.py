"""The messages of the wire protocol as typed models, shared by coordinator and worker.

``message.to_wire()`` returns the XML-RPC struct, ``Message.model_validate(struct)`` parses it.
Integers of XML-RPC have 32 bits, so larger ones are sent as decimal strings, which the models
convert back.
"""

from __future__ import annotations

import json
import math
import operator
from enum import IntEnum, StrEnum
from typing import TYPE_CHECKING, Annotated, Any, Literal, Self, TypeAlias

from pydantic import (
    BeforeValidator,
    Field,
    StringConstraints,
    ValidationError,
    model_validator,
)

from fedcore.protocol import agreed_values
from fedcore.protocol.caveats import Caveat, CaveatKind, drop_unknown_kinds
from fedcore.protocol.cohort import Exponent, Hex, KeyOffer, SumCohort, hash_terms
from fedcore.protocol.groups import MAX_GROUP_SIZE
from fedcore.protocol.interval_types import Uncertainty
from fedcore.protocol.privacy_delta import DEFAULT_DELTA as DEFAULT_DELTA  # noqa: PLC0414 - exported
from fedcore.protocol.privacy_delta import MAX_DELTA as MAX_DELTA  # noqa: PLC0414 - exported
from fedcore.protocol.privacy_delta import MIN_DELTA as MIN_DELTA  # noqa: PLC0414 - exported
from fedcore.protocol.reasons import Rejection  # noqa: TC001 - pydantic reads the annotations
from fedcore.protocol.settings_files import SettingsDigests  # noqa: TC001 - pydantic reads it
from fedcore.protocol.wire import Message, accept_empty_array
from fedcore.protocol.work_terms import MAX_STEPS, WorkTerms

if TYPE_CHECKING:
    import builtins

PROTOCOL = "3"
"""Raise it whenever a message changes its meaning, also in examples/ruby. The stored exchanges in
tests/protocol/exchanges fail until then."""
RPC_PATH = "/RPC2"
HUB_PATH = "/site"
"""Path of a hub's calls, relative to its URL. Behind a gateway, a
bare ``/RPC2`` would be ambiguous."""
SITE_REPORT_PATH = "/report"
"""Path of a site's reports to a coordinator, relative to the job's URL. A hub passes it on, whereas
it answers a job's `HUB_PATH` itself."""
REPORT_HEADER = "Fedcore-Report"
"""Upload header that carries the `UpdateReport` as JSON, which makes a separate ``fedcore.submit``
call unnecessary."""
COMPRESSION_HEADER = "Fedcore-Compression"
"""Upload header that names the `Compression` of the body, if it has one."""
NEXT_HEADER = "Fedcore-Next"
"""Upload header that asks for the next order: a `NextRequest` as JSON, or ``1`` for the defaults.
It requires `REPORT_HEADER`."""
SUM64_HEADER = "Fedcore-Sum64"
"""Upload header with the checksum of the body (`fedcore.protocol.checksum`). The coordinator
refuses a body that does not match."""
DIGEST_HEADER = "Fedcore-Digest"
"""Upload header with the hex XXH3-128 of the body. It replaces `SUM64_HEADER`, and makes the upload
resumable."""
OFFSET_HEADER = "Upload-Offset"
"""As in tus 1.0: in a request, the offset at which a part begins; in a response, the number of
bytes received so far."""
LENGTH_HEADER = "Upload-Length"
"""As in tus 1.0: the length of the whole body."""
_MAX_HEADER_BYTES = 8000
"""Maximum length of a header value. nginx and Apache allow 8 KiB including the name."""
MAX_WAIT_SECONDS = 60.0
"""Maximum duration of a long poll. Proxies and load balancers often close a connection that is idle
for a minute."""
SLOWEST_BYTES_PER_SECOND = 64 * 1024
"""Minimum average transfer rate of a body."""
INLINE_LIMIT_BYTES = 8 * 2**20
"""Largest model that XML-RPC calls carry as base64; larger ones go through the HTTP paths below."""
MAX_STATISTICS_BYTES = 24 * 2**20
"""Room for the statistics in a report. Under masks, a mean average precision takes up to 16 MiB."""
MAX_SAMPLES = 2**29 - 1
"""Maximum sample count of one update. Up to this limit, ``samples * value`` is exact in float64 for
a float32 value (29 + 24 bits)."""
MAX_WORKERS = 100_000
MAX_TRAIN_SECONDS = 366 * 86_400.0
"""Maximum training time that a report may claim: one year. Dividing it by the smallest number of
epochs cannot overflow."""
MAX_METRICS = 32
"""Maximum number of metrics in one report."""
MAX_SUM_NAME_CHARS = 8192
"""Maximum length of the name of a masked metric, which includes the names of its classes."""
MAX_ANSWER_BYTES = 2 * 2**20
"""Maximum size of a response to a worker. The largest is the welcome, with up to 256 Ki characters
of parameters."""
MAX_ATTACHED_BYTES = 2**20
"""Largest global model that is sent along with its order. For a larger one, a request costs little
next to the transfer."""
MAX_MODEL_BYTES = 2**40
"""Largest model that a worker downloads."""
MAX_REASON_CHARS = 512
"""Maximum length of a reason for declining an order."""
BUDGET_SPENT = "privacy_budget_spent"
"""Reason for declining training that would exceed the worker's privacy budget."""
STATE_NOT_SAVED = "state_not_saved"
"""Reason for declining a round that the worker has answered, but whose client state it has lost."""
MAX_LOG_BYTES = 16 * 1024
"""How much of the end of a log ``fedcore.keep_log`` keeps."""
MAX_EPSILON = 50.0
"""Maximum privacy budget of a job."""


def weights_path(version: int) -> str:
    """Return the path from which a global model is downloaded."""
    return f"/v1/weights/{version}"


STEP_SUFFIX = "/step"
"""Suffix of a model's path that selects its delta from the previous version."""


def uploads_path(round_number: int, digest: str = "") -> str:
    """Return the upload path for a round.

    With ``digest``, return the path for resuming that upload.
    """
    path = f"/v1/uploads/{round_number}"
    return f"{path}/{digest}" if digest else path


class FaultCode(IntEnum):
    """XML-RPC fault numbers.

    The fault string starts with the name in lower case, a colon, and the reason.
    """

    UNKNOWN_SESSION = 1  # register again, then resubmit the last update
    REPLACED = 2  # a later attempt of this worker has registered: exit 0
    NAME_IN_USE = 3  # another process has this name and attempt: exit 2
    UNAUTHORIZED = 4
    BAD_REQUEST = 5
    TOO_LARGE = 6
    BUSY = 7  # try again later
    FINISHED = 8  # the job is over


class OrderKind(StrEnum):
    """Kind of an order.

    A worker declares which of the first five it can do; every worker understands the last two.
    """

    INIT = "init"
    TRAIN = "train"
    EVALUATE = "evaluate"
    FINISH = "finish"
    SUM = "sum"
    WAIT = "wait"
    STOP = "stop"


Name = Annotated[str, StringConstraints(pattern=r"^[A-Za-z0-9]([A-Za-z0-9._-]{0,61}[A-Za-z0-9])?$")]


AgreedTexts: TypeAlias = Annotated[
    dict[str, Annotated[str, Field(max_length=agreed_values.MAX_VALUE_CHARS)]],
    Field(max_length=agreed_values.MAX_VALUES),
]
"""Agreed values as JSON, by name."""


OWN_CLIENT = "fedcore/"
"""Begins the `Hello.client` of FedCore's own worker, and is followed by its version."""


class Hello(Message):
    """Parameter of ``fedcore.register``: who the worker is, and what it can do."""

    protocol: str
    name: Name
    index: int | None = Field(None, ge=0, lt=MAX_WORKERS)
    attempt: int = Field(1, ge=1)
    instance: str = Field(min_length=1, max_length=128)
    """Random id of the process. It distinguishes a restart with the same attempt number from a
    reconnect."""
    samples: int = Field(ge=0, le=MAX_SAMPLES)
    """Number of local training samples. 0: not known yet, because loading the data needs the job's
    parameters; the worker takes part after it has registered again with the number. A worker that
    only evaluates registers again with ``eval_samples`` instead."""
    eval_samples: int = Field(0, ge=0, le=MAX_SAMPLES)
    samples_unknown: bool = False
    """Whether the worker learns its number of samples only by training. It then registers with 1,
    and each report has the true number."""
    eval_samples_unknown: bool = False
    """The same for ``eval_samples``."""
    partial_work: bool = False
    """Whether the worker can stop early; see `WorkOrder.fraction`."""
    algorithm_terms: bool = False
    """Whether the worker follows or refuses the `WorkTerms` and ``equal_weights`` in a `Welcome`.
    A job that depends on them admits no other worker."""
    client: str = Field("", max_length=128)
    token: str = Field("", max_length=4096, repr=False)
    tasks: frozenset[OrderKind] = frozenset({OrderKind.TRAIN})
    fingerprint: str = Field("", max_length=1024)
    """Hash of the parts of the model that are never sent but must be the same on all workers, such
    as a frozen backbone under trained adapters. If it is empty, it is not compared. Hashes of
    labels may follow; see `fedcore.protocol.fingerprints`.
    """
    agreed: AgreedTexts | None = None
    """Values behind the hashes of labels, to be stored in the model's file. If it is left out, the
    hashes are not stored there either."""
    private: bool = False
    """Whether the worker follows `Welcome.privacy`. A job with a privacy plan refuses workers that
    do not."""
    sum_format: int = 1
    """The version of secure aggregation that the worker implements
    (`fedcore.protocol.cohort.SUM_FORMAT`)."""
    code: str | None = Field(None, max_length=128)
    """A digest of the project's code, if the worker has a copy of the coordinator's project."""
    settings: SettingsDigests | None = None
    """The settings files that its script has read from that copy. They must be the same for all."""
    totals: str | None = None
    """The sums across sites that it has got so far (`fedcore.protocol.sums.dump_totals`), for a
    coordinator that was restarted before it could store them."""
    stalled: str | None = Field(None, max_length=MAX_REASON_CHARS)
    """What made no progress, if this process replaces one whose task had stalled. It is set only in
    the first registration."""


Compression: TypeAlias = Literal["int8"]
"""The format of a compressed delta; see `fedcore.aggregation.codecs.quantization`."""


class FixedPointEncoding(Message):
    """How updates become integers for secure aggregation
    (`fedcore.privacy.secure_aggregation.encoding`).
    """

    compressed_terms: int | None = Field(None, ge=1, le=MAX_GROUP_SIZE)
    """Set if trained tensors are compressed: the maximum number of updates in a sum, for which
    their words leave room."""
    exact_bytes: int = Field(4 * 2**20, ge=0, le=2**30)
    """Budget in bytes for the float tensors of an upload that are encoded exactly. The others are
    scaled and rounded."""
    max_norm: float | None = None
    """Maximum L2 norm of the delta across all trained tensors."""


class SecureAggregationTerms(Message):
    """The job's requirements for secure aggregation. A worker may be stricter."""

    format: int = 1
    """The coordinator's version of secure aggregation, as in `Hello.sum_format`."""
    entrypoint: str = ""
    min_epochs: float = Field(0.0, ge=0)
    max_epochs: float = Field(0.0, ge=0)
    """Workers refuse any amount of work outside this range. Otherwise the coordinator could order
    tiny updates from all but one worker, and the sum would reveal that worker's update.
    """
    minimum_cohort: int
    """Minimum number of organizations in a sum."""
    colluding: int
    """Number of organizations that may collude with the coordinator."""
    per_round: int | None = Field(None, ge=1)
    """Set if a round samples only this many workers. Groups are then formed at random
    (`fedcore.protocol.groups`)."""


class MetricBounds(Message):
    """A validation metric that workers send with noise, and the range to which they clip its value
    for each record.
    """

    name: str = Field(min_length=1, max_length=64)
    min: float = Field(ge=-1e12, le=1e12)
    max: float = Field(ge=-1e12, le=1e12)

    @model_validator(mode="after")
    def _ordered(self) -> Self:
        if self.min >= self.max:
            raise ValueError("min must be less than max")
        return self


class PrivacyPlan(Message):
    """The job's privacy budget (``spec.privacy``), and the work that it must cover."""

    epsilon: float = Field(gt=0, le=MAX_EPSILON)
    delta: float = Field(ge=MIN_DELTA, le=MAX_DELTA)
    clip: float = Field(ge=1e-6, le=1e6)
    rounds: int = Field(ge=1)
    epochs: float = Field(gt=0, le=1000)
    """Maximum number of epochs per round."""
    steps: int | None = Field(None, ge=1, le=MAX_STEPS)
    """If set, the number of steps per round, in place of ``epochs``."""
    unit: Literal["record", "patient"] = "record"
    metrics: tuple[MetricBounds, ...] = Field((), max_length=MAX_METRICS)


class ClientSums(Message):
    """How a worker adds the updates of simulated clients (``spec.simulation``)."""

    max_norm: float | None = None
    """``spec.aggregation.maxNorm``."""
    clients: str = ""
    """The clients of this worker, such as ``0-49``. A client stays with one worker throughout a
    run, and so does its state."""
    max_samples: int | None = None
    """``spec.workers.maxSamples``: the worker rejects a client that has more training or validation
    samples."""
    each: bool | None = None
    """True if the algorithm needs each update. The worker then sends a bundle instead of a sum, as
    for a request that is not additive (`fedcore.simulation.reply_bundle`)."""
    clip: float | None = Field(None, gt=0)
    """With client-level privacy: the worker sends the sum of deltas instead, each clipped to this
    L2 norm (docs/reference/protocol.md)."""


MAX_POSITION_COUNTS = 32
_PositionCount = Annotated[int, Field(ge=0, lt=2**31)]

_UNSIGNED = frozenset(
    {
        "session",
        "index",
        "heartbeat_seconds",
        "inline_limit_bytes",
        "resumable_uploads",
        "run_format",
        "planned_epochs",
    }
)
"""Members of a `Welcome` that may differ between the workers of a job, or change while it runs."""


class Welcome(WorkTerms):
    """Result of ``fedcore.register``: the session, and what the worker must know about the job.

    The `WorkTerms` are among its members, so that the struct is flat.
    """

    session: str = Field(repr=False)
    run_id: str
    index: int = Field(ge=0, lt=MAX_WORKERS)
    replicas: int = Field(ge=0, le=MAX_WORKERS)
    seed: int
    heartbeat_seconds: float = Field(ge=0.1, le=3600)
    inline_limit_bytes: int = INLINE_LIMIT_BYTES
    run_format: int | None = None
    """The stored format in which the run has begun, from 4 on. A run keeps the rules of its start,
    such as the one for seeds. Only FedCore's own workers are told."""
    resumable_uploads: bool | None = None
    """True if the coordinator can resume an upload, and takes it in parts; see `DIGEST_HEADER`."""
    parameters: dict[str, str]
    dataset: str | None = Field(None, max_length=63)
    """``task.dataset``, for a worker with a policy."""
    disclosure: Literal["aggregate", "detailed"] | None = None
    """``task.disclosure``."""
    clip_norm: float | None = Field(None, gt=0)
    """If set, the worker clips its delta to this L2 norm."""
    compression: Compression | None = None
    """Set if updates may be smaller than complete weights (docs/reference/protocol.md)."""
    steps: bool | None = None
    """True if the worker should keep each global model to download deltas; see `Base.step`."""
    encoding: FixedPointEncoding | None = None
    """With secure aggregation: the encoding of the updates."""
    masking: SecureAggregationTerms | None = None
    """Set if the job uses secure aggregation: the coordinator learns only the sum of updates
    (docs/explanation/secure-aggregation.md)."""
    privacy: PrivacyPlan | None = None
    """Set if workers train with differential privacy (docs/guides/differential-privacy.md)."""
    client_sums: ClientSums | None = None
    """Set if the worker trains simulated clients. It then sends the exact sum of their updates, see
    docs/reference/protocol.md."""
    evaluator: int | None = Field(None, ge=0)
    """Set if the worker only evaluates: its position among the evaluators, from 0. ``replicas``
    then counts only the workers that train."""
    trained_privately: bool | None = None
    """For a worker that only evaluates: True if the others get ``privacy``, so that its task can
    build the same model as theirs."""
    baselines: bool | None = None
    """True if the last order asks the worker to train alone; see `Order.baseline`."""
    methods: list[str] | None = Field(None, min_length=1, max_length=16)
    """Set if the job has a strategy: the task's methods that its requests may name
    (`fedcore.aggregation.tensors.request`)."""
    equal_weights: bool | None = None
    """True if weights ignore the samples. It matters to a worker that masks or sums updates."""
    min_fraction: float | None = Field(None, gt=0, le=1)
    """Set if the policy is ``balanced``: the least part of a round's work. The weight of an update
    depends on it, see `fedcore.protocol.weighting`."""

    @property
    def work_terms(self) -> WorkTerms:
        """The members that the training code is told."""
        return WorkTerms(**{name: getattr(self, name) for name in WorkTerms.model_fields})

    def with_work_terms(self, terms: WorkTerms) -> Self:
        """Return a copy that has these terms in place of its own."""
        return self.model_copy(update=dict(terms))

    @property
    def terms(self) -> dict[str, Any]:
        """The members that define the job.

        A worker refuses a later welcome in which one of them differs.
        """
        # The index differs between workers, but a worker keeps its own.
        changeable = _UNSIGNED - {"index"}
        # A plain job can be scaled, and begins a new run if its coordinator has no checkpoints.
        if self.masking is None:
            changeable |= {"replicas", "run_id"}
        excluded: dict[str, Any] = dict.fromkeys(changeable, True)
        excluded["privacy"] = {"rounds"}  # a job can be extended
        return self.model_dump(exclude=excluded)

    @property
    def signed_terms(self) -> str:
        """Hash of the terms that all members of a secure sum must have been told.

        Their keys are signed together with it.
        """
        struct = self.to_wire()
        if self.privacy is not None:
            del struct["privacy"]["rounds"]  # a job can be extended
        return hash_terms({name: value for name, value in struct.items() if name not in _UNSIGNED})


class Base(Message):
    """The global model that an order starts from.

    ``id`` is the hex XXH3-128 of its file, and ``href`` its download path.
    """

    id: str
    version: int
    href: str
    bytes: int = Field(ge=0, le=MAX_MODEL_BYTES)
    step: Compression | None = None
    """Set if a worker that has the previous version may download just the delta
    (docs/reference/protocol.md)."""


class WorkOrder(Message):
    """Amount of work in an order: ``epochs`` over the local data, within ``deadline_seconds`` of
    the response.
    """

    epochs: float = Field(ge=0, le=1000)
    deadline_seconds: float
    fraction: float | None = Field(None, gt=0, le=1)
    """Set if the worker should stop early: after this fraction of ``epochs``, or at
    `HeartbeatReply.train_limit_seconds`. It then reports `ReportContent.fraction`. A worker that
    ignores all this is correct too."""
    min_fraction: float | None = Field(None, gt=0, le=1)
    """With ``fraction``: the worker never does less than this. If None, it does all the work."""

    @property
    def min_epochs(self) -> float:
        """The least that the worker trains, rounded up so that it can be compared with a floor."""
        if self.min_fraction is None:
            return self.epochs
        return min(math.nextafter(self.epochs * self.min_fraction, math.inf), self.epochs)


class BaselineOrder(Message):
    """The part of a ``finish`` order that asks a worker to train alone from the initial model, and
    to compare the result.
    """

    start: Base
    rounds: int = Field(ge=0, le=100_000)
    epochs: float = Field(gt=0, le=1000)
    configs: dict[str, str] | None = None
    """The config of a strategy's requests as JSON, for each round in which it has changed. The keys
    are the numbers of these rounds."""
    metric: str | None = None
    """The job's main metric, for the site's own report."""
    mode: str | None = None


_Count = Annotated[int, Field(ge=1, lt=2**53)]
_Values = Annotated[dict[str, float], BeforeValidator(accept_empty_array)]
_MetricName = Annotated[str, StringConstraints(max_length=MAX_SUM_NAME_CHARS)]


class SumStep(StrEnum):
    """The next step of the secure aggregation protocol for a member."""

    SHARE = "share"
    UPLOAD = "upload"
    AGREE = "agree"
    OPEN = "open"


class SumOrder(Message):
    """The part of a ``sum`` order that says what to do. Members that are empty are not sent."""

    step: SumStep
    cohort: SumCohort | None = None
    """For ``share``: the members. A worker keeps this list for the later steps."""
    encrypted_shares: dict[int, str] = Field(default_factory=dict, exclude_if=operator.not_)
    """For ``upload``, ``open``, and ``agree`` if all members are counted: the encrypted shares for
    this member, by sender."""
    counted: tuple[int, ...] = Field((), exclude_if=operator.not_)
    """For ``agree`` and ``open``: members whose updates are in the sum."""
    signatures: dict[int, str] = Field(default_factory=dict, exclude_if=operator.not_)
    """For ``open``: signatures of this list, by index."""
    holders: dict[str, tuple[int, ...]] = Field(default_factory=dict, exclude_if=operator.not_)
    """For ``share``: the members that add up each metric
    (`fedcore.privacy.secure_aggregation.metrics`)."""
    bins: dict[str, int] = Field(default_factory=dict, exclude_if=operator.not_)
    """For ``share``: the number of coarse bins of each histogram of scores
    (`fedcore.metrics.coarse`). Others keep their fine bins."""
    eval_samples: dict[int, _Count] = Field(default_factory=dict, exclude_if=operator.not_)
    """With ``bins``: the validation samples from which they were chosen, by index."""


class SumAnswer(Message):
    """The secure aggregation part of an `UpdateReport`."""

    offer: KeyOffer | None = None
    """Sent when the worker has trained, instead of weights, or has evaluated, instead of
    metrics."""
    metric_weights: dict[_MetricName, _Count] = Field(
        default_factory=dict, max_length=2 * MAX_METRICS + 1
    )
    """Sent with the offer: the samples behind each metric that the worker has, and behind its
    loss."""
    members: tuple[int, ...] = Field((), max_length=32)
    """Sent with the offer if the worker joins only a sum of exactly these members, all of which are
    then needed to unmask it."""
    coarse: bool | None = None
    """Sent with the offer: True if the worker adds up histograms of scores only in coarse bins."""
    metrics: dict[_MetricName, Hex] = Field(default_factory=dict, max_length=2 * MAX_METRICS + 1)
    """Sent with the encrypted shares: the masked metrics, as ring elements."""
    statistics: dict[_MetricName, str] = Field(default_factory=dict, max_length=MAX_METRICS)
    """Sent with the encrypted shares: the masked statistics, in base64."""
    cohort: str = ""
    """Sent with a masked upload: the digest of the members for whom it is masked."""
    exponents: tuple[Exponent, ...] = ()
    """Sent with a masked upload: the largest exponent among the members, for each scaled tensor."""
    complaints: dict[int, Hex] = Field(default_factory=dict, max_length=32)
    """Sent instead of a masked upload: the hashes of the encrypted shares that are invalid, by the
    index of their sender."""
    encrypted_shares: dict[int, str] | None = None
    shares_signature: str = ""
    signature: str | None = None
    shares: dict[int, Hex] | None = None
    unable: bool = False
    """The worker was restarted and has lost its protocol state."""


class Order(Message):
    """Result of ``fedcore.next_task``: what the worker has to do next.

    Names on the wire and in the event log call it a task.
    """

    kind: OrderKind
    round: int = 0
    """Round to train for; 0 for init; for evaluate and finish the version to use."""
    base: Base | None = None
    """Set for all but init, wait and stop."""
    work: WorkOrder | None = None
    """Set for init, train, evaluate and finish."""
    sum: SumOrder | None = None
    """Set for sum."""
    seed: int = 0
    evaluate: bool = False
    """Whether to evaluate the global model on local validation data, before any training."""
    clients: str = ""
    """The simulated clients that the order is for, such as ``3,17-19``; empty if there are none."""
    evaluators: str | None = None
    """For train, if the sample in ``clients`` is secret: a separate, public sample of simulated
    clients, which evaluate the global model.
    """
    counted: int | None = None
    """For train, evaluate and finish: which of this worker's updates are in the global model. Its
    last update up to this round was aggregated, and none from a later round was. The worker commits
    or discards its client state accordingly. If None, it assumes that all updates of earlier rounds
    were aggregated.
    """
    has_state: bool | None = None
    """True if the worker has stored a client state with its update of the round ``counted``; see
    `UpdateReport.has_state`."""
    position: tuple[_PositionCount, ...] | None = Field(None, max_length=MAX_POSITION_COUNTS)
    """The `UpdateReport.position` of that update, if it had one."""
    cannot_rejoin: bool | None = None
    """True if that update had a client state, and lacked `UpdateReport.can_rejoin`."""
    charged: int | None = None
    """With differential privacy: the last round for which the worker has reported an epsilon. A
    ledger without that round is not the one that the worker has used, or an old copy of it."""
    claimed_epsilon: float | None = None
    """The largest `UpdateReport.claimed_epsilon` of this worker. A ledger with less is not the one
    that the worker has used, or an old copy of it."""
    stall_seconds: int | None = Field(None, ge=1, lt=2**31)
    """For train, evaluate and finish: ``task.stallSeconds``, if the job sets it."""
    checkpoint_seconds: float | None = Field(None, gt=0, lt=2**31)
    """For train: ``task.checkpointSeconds``, if the job sets it."""
    may_sit_out: bool | None = None
    """For train: True if the round can reach its quorum without this worker."""
    layout_only: bool = False
    """For init: the values come from ``task.initialWeights``. Only names, order and roles are
    needed, so the tensors may be empty."""
    baseline: BaselineOrder | None = None
    """For finish, with ``evaluation.baselines``."""
    rollbacks: int | None = None
    """With secure aggregation: how often the run has gone back to an earlier global model, if ever.
    Rounds are then repeated."""
    reason: str = ""
    """For stop: an ``EndReason`` if the job has ended, ``Retired`` if the job continues with fewer
    workers."""


class HeartbeatReply(Message):
    """Result of ``fedcore.heartbeat``. ``superseded``: stop working, the round is over."""

    superseded: bool
    deadline_seconds: float
    train_limit_seconds: float | None = None
    """For an order with `WorkOrder.fraction`: when the training has taken this long, stop at the
    next batch and send the result, which counts."""


_Intervals: TypeAlias = Annotated[
    dict[str, Uncertainty], Field(max_length=MAX_METRICS), BeforeValidator(accept_empty_array)
]


class ModelScore(Message):
    """The metrics of a model in the answer to a `BaselineOrder`."""

    model: Literal["federated", "alone", "pooled"]
    trained_on: int | None = Field(None, ge=0)
    """For ``alone``: the index of the client that trained it."""
    evaluated_on: int | None = Field(None, ge=0)
    """The index of the client whose validation data was used; None for that of all simulated
    clients."""
    samples: int = Field(ge=0, lt=2**53)
    metrics: _Values = Field(default_factory=dict, max_length=MAX_METRICS)
    intervals: _Intervals = Field(default_factory=dict)
    """The 95% confidence interval of each metric, or why it has none."""
    differences: _Intervals = Field(default_factory=dict)
    """For a client's own model on its own data: the same for the global model's value minus this
    one."""


class ReportContent(Message):
    """What a worker has counted and measured: the part of an `UpdateReport` that every kind of
    report may have.
    """

    base: str
    samples: int = Field(0, ge=-(2**63), lt=2**63)
    """Weight of the update. The coordinator rejects an update with less than 1 or more than the
    registered number of samples."""
    metrics: _Values = Field(default_factory=dict)
    """Metrics of the global model on the worker's validation data, by name."""
    statistics: Annotated[dict[str, str], BeforeValidator(accept_empty_array)] = Field(
        default_factory=dict
    )
    """Additive statistics of the metrics that can be pooled (`fedcore.metrics.Statistic.to_text`),
    including those without a value in ``metrics``.
    """
    intervals: _Intervals = Field(default_factory=dict)
    """For each metric whose histogram of scores stays at the site: its 95% confidence interval, or
    why it has none."""
    failed_metrics: tuple[str, ...] = ()
    """Names of the metrics that were NaN or infinite. Unlike a metric that is left out, these get
    no value from other workers either."""
    eval_samples: int = Field(0, ge=0, lt=2**53)
    """Number of validation samples, up to the registered number. It is the weight of the
    metrics."""
    train_loss: float | None = None
    train_metrics: _Values = Field(default_factory=dict)
    """Other metrics of the training, as means over ``samples``."""
    train_failed_metrics: tuple[str, ...] = ()
    """Names of the metrics of the training that were NaN or infinite."""
    epsilon: float | None = Field(None, ge=0, le=MAX_EPSILON)
    """With a `PrivacyPlan`: how much of the job's budget this worker has spent, including this
    update and the reserve for metrics."""
    noise_multiplier: float | None = Field(None, gt=0, allow_inf_nan=False)
    """With a `PrivacyPlan`: that of the training. A site does not send it, because it depends on
    the exact number of samples."""
    claimed_epsilon: float | None = None
    """For a script that adds its own noise: the epsilon of all its steps so far, by its own
    accountant, at `fedcore.protocol.privacy_delta.DEFAULT_DELTA`."""
    seconds: float = Field(0.0, ge=0, le=MAX_TRAIN_SECONDS)
    """Duration of the training by the worker's clock, without transfers and evaluation."""
    fraction: float = Field(1.0, ge=0, le=1)
    """The fraction of the ordered epochs that the worker has trained; see `WorkOrder.fraction`."""
    whole_epochs: bool = False
    """Whether the worker can stop only between epochs, which a script shows only by training. The
    workload policy then plans whole numbers for it."""
    norm: float | None = Field(None, ge=0)
    """From a simulation: the median L2 norm of the clients' deltas. For any other update, the
    coordinator measures it."""
    client_results: str = Field("", max_length=INLINE_LIMIT_BYTES)
    """From a simulation, in the answer to ``evaluate``: a JSON array with the index, the validation
    samples and the metrics of each client. As XML, that would be many times larger."""
    clients: int = Field(0, ge=0, lt=2**31)
    """Number of simulated clients behind this report, in a job that has some. If it is 0, the
    worker uploads an empty sum."""
    clients_empty: int = Field(0, ge=0, lt=2**31)
    """Simulated clients that were sampled, but have no training samples."""
    clients_rejected: int = Field(0, ge=0, lt=2**31)
    """Simulated clients whose updates were rejected."""
    clients_spent: int = Field(0, ge=0, lt=2**31)
    """Simulated clients that declined the round because their privacy budget is spent."""
    eval_clients: int = Field(0, ge=0, lt=2**31)
    """Simulated clients behind ``metrics``."""
    metric_samples: dict[str, _Count] = Field(default_factory=dict, max_length=MAX_METRICS)
    """From a worker that combines several clients: the samples behind each metric that only some of
    them reported."""
    loss_samples: int | None = Field(None, ge=1, lt=2**53)
    """Likewise, the samples behind ``train_loss``, if fewer than ``samples``."""
    train_metric_samples: dict[str, _Count] = Field(default_factory=dict, max_length=MAX_METRICS)
    """Likewise for ``train_metrics``."""
    scores: tuple[ModelScore, ...] = Field((), max_length=1200)
    """The answer to `Order.baseline`."""
    baseline_problem: str = Field("", max_length=MAX_REASON_CHARS)
    """Why ``scores`` lacks a model."""
    caveats: Annotated[tuple[Caveat, ...], BeforeValidator(drop_unknown_kinds)] = Field(
        (), max_length=len(CaveatKind)
    )
    """What the worker has noticed so far."""
    has_state: bool = False
    """Whether the worker has stored a client state with this update, which it will need in later
    rounds."""
    can_rejoin: bool = False
    """Whether the worker could go on at the job's position if it lost its state directory."""
    position: tuple[_PositionCount, ...] = Field((), max_length=MAX_POSITION_COUNTS)
    """With ``can_rejoin``: the counts that it would then need, such as a script's epoch."""
    lost_state: bool = False
    """Whether the worker had lost the client state that the order refers to, and used its initial
    state instead."""


class UpdateReport(ReportContent):
    """Parameter of ``fedcore.submit``: an update, or the result of an evaluate or finish order.

    The fields below determine the kind of the report; see `fedcore.engine.report_kinds`.
    """

    upload: str = ""
    """Id of the uploaded weights, unless they are sent inline as the struct's member
    ``weights``."""
    declined: str = Field("", max_length=MAX_REASON_CHARS)
    """Why the worker skips the round, or could not finish; see `fedcore.protocol.causes`."""
    rejection: Rejection | None = None
    """With secure aggregation: the check that the update has failed at the worker, which then sends
    no weights."""
    detail: str = Field("", max_length=MAX_REASON_CHARS)
    """Details of ``rejection``."""
    sum: SumAnswer | None = None
    """Set for every secure aggregation step except the upload."""

    def to_header(self) -> str:
        """Return the value of `REPORT_HEADER`, or an empty string if it would be too long for a
        header.
        """
        text = json.dumps(
            self.model_dump(mode="json", exclude_defaults=True), separators=(",", ":")
        )
        return text if len(text) <= _MAX_HEADER_BYTES else ""


class StatusReply(Message):
    """Result of ``fedcore.status``: counts only.

    Messages, metrics and sums of samples would leak other workers' data.
    """

    phase: str
    reason: str
    """Why the job has ended; empty before."""
    round: int
    """Open round, or the last one if none is open."""
    rounds: int
    accepted: int
    """Updates in the open round."""
    required: int
    registered: int
    """Live workers."""


class NextRequest(Message):
    """Asks for the worker's next order in the response to an upload or to ``fedcore.submit``, which
    saves a request.
    """

    wait_seconds: float = Field(0.1, ge=0)
    """How long the coordinator may hold the response while it waits for an order; at most one
    heartbeat interval."""
    model: bool = False
    """Whether to attach the order's global model if it is small, which saves the request for the
    download."""
    kept: int | None = None
    """The version that the worker has kept, if the job sends deltas."""

    @classmethod
    def parse(cls, value: Any) -> Self:
        """Parse a struct or its JSON, and return the defaults if it is invalid."""
        try:
            if isinstance(value, str):
                return cls.model_validate_json(value)
            return cls.model_validate(value)
        except ValidationError:
            # An error would mislead the worker, because its update has already been accepted.
            return cls()


class NextReply(Message):
    """The part of a response that answers a `NextRequest`."""

    task: Order | None = None
    waited_seconds: float | None = None
    """How long the response was delayed."""
    attached: str | None = None
    """The path from which ``weights`` would otherwise be downloaded."""
    weights: bytes = Field(b"", exclude=True, repr=False)
    """The global model or its delta. In XML-RPC it is a base64 member; in an upload's response it
    follows the JSON and a line feed."""


class SubmitReply(NextReply):
    """Result of ``fedcore.submit``: accepted, duplicate, stale or rejected, with the reason if the
    update does not count.
    """

    result: str
    reason: str = ""


class UploadReply(NextReply):
    """JSON body of the responses to ``PUT /v1/uploads/{round}``."""

    upload: str = ""
    """Id for the report in ``fedcore.submit``. Empty if the upload was refused or had its report in
    `REPORT_HEADER`."""
    bytes: int = 0
    sum64: str | None = None
    """Checksum of the received body (`fedcore.protocol.checksum`), for the sender to compare."""
    result: str = ""
    """As in `SubmitReply`, or ``refused``; empty if ``upload`` is set."""
    reason: str = ""

    def to_body(self) -> builtins.bytes:
        """Return the body of the response."""
        text = self.model_dump_json(exclude_none=True).encode()
        return b"\n".join((text, self.weights)) if self.attached else text

    @classmethod
    def from_body(cls, body: builtins.bytes) -> Self:
        """Parse the body of a response.

        Raises
        ------
        ValidationError
            It is something else.
        """
        text, _, weights = body.partition(b"\n")
        reply = cls.model_validate_json(text)
        return reply.model_copy(update={"weights": weights}) if reply.attached else reply
