"""One client's steps in a round: restore its state, train, clip, encode, and save the new state.

A worker runs one `Client`, and a simulation process runs many. Since both share this code, a job
gives the same result however it is run.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Self

import numpy as np

from fedcore._util.files.scratch import scratch_copy
from fedcore._util.process.log import log_event
from fedcore.aggregation.clipping import clip_update
from fedcore.aggregation.codecs.codec import PLAIN, SealedUpdate
from fedcore.aggregation.codecs.quantization import Quantization
from fedcore.aggregation.tensors.update import ModelBytes, Update
from fedcore.aggregation.tensors.validation import Rejected
from fedcore.client.array_file import read_array
from fedcore.client.errors import WorkerExitError
from fedcore.client.exit_status import PublicCause
from fedcore.client.state import StateStore
from fedcore.client.task_profile import read_notes
from fedcore.protocol.messages import MAX_POSITION_COUNTS, MAX_REASON_CHARS, OrderKind
from fedcore.protocol.reasons import Rejection
from fedcore.protocol.weighting import UpdateWeighting
from fedcore.tasks.rejoining import REJOIN_AT, find_position

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from fedcore.aggregation.codecs.codec import Codec
    from fedcore.aggregation.tensors.request import RequestFile
    from fedcore.aggregation.tensors.weights_file import WeightsFile
    from fedcore.client.activity import Abilities, Activity
    from fedcore.client.task_runner import TaskRunner
    from fedcore.protocol.messages import Order, UpdateReport, Welcome
    from fedcore.tasks.task import Task, Weights

_TASK_PREFIX = "task/"
_CODEC_PREFIX = "upload/"
"""Prefixes of the tensor names in a snapshot: one for ``context.state``, and one for the state of
the codec."""
LARGE_UPDATE_BYTES = 16 * 2**20
"""From this size on, a worker saves its state during the upload. That takes a second request, which
would cost a smaller update more time than it saves."""


@dataclass(frozen=True, slots=True)
class Contribution:
    """A client's answer to an order."""

    report: UpdateReport
    body: memoryview | None = None
    """The bytes to upload, if any."""
    compression: str = ""
    """Name of the codec, if the coordinator has to decode the body."""
    sealed: SealedUpdate | None = None
    """Set instead of ``body`` if the update has to be masked before it leaves the worker."""
    weights: memoryview | None = None
    """The update as a safetensors file, before it was compressed or sealed. It is for the site's
    own records."""
    rows: int | None = None
    """See `fedcore.client.task_profile.ScriptNotes.rows`."""
    save_state: Callable[[], None] | None = None
    """Makes the client state of this update durable, if it is not yet. Until this has returned, the
    update must not be delivered, and the client must not be used."""

    @property
    def is_large(self) -> bool:
        """Whether this is an update that takes long to upload, and to write to a disk."""
        return self.weights is not None and self.weights.nbytes >= LARGE_UPDATE_BYTES


def _unchanged(report: UpdateReport) -> UpdateReport:
    return report


@dataclass(frozen=True, slots=True)
class UploadSettings:
    """How a trained model is clipped and encoded before it is uploaded.

    Attributes
    ----------
    clip_norm : float or None
        Maximum L2 norm of the update's delta.
    codec : Codec
    weighting : UpdateWeighting
    as_reported : callable (UpdateReport) -> UpdateReport
        Returns a report with the amount of work that the site reveals.
    has_own_clip_norm : bool
        Whether the worker insists on clipping, whatever the job says.
    """

    clip_norm: float | None = None
    codec: Codec = PLAIN
    weighting: UpdateWeighting = field(default_factory=UpdateWeighting)
    as_reported: Callable[[UpdateReport], UpdateReport] = _unchanged
    has_own_clip_norm: bool = False

    @classmethod
    def of_job(
        cls,
        welcome: Welcome,
        own_clip_norm: float | None = None,
        as_reported: Callable[[UpdateReport], UpdateReport] = _unchanged,
    ) -> Self:
        """Return the settings of a job.

        The lower of the job's and the worker's own clip norm applies.
        """
        limits = [limit for limit in (welcome.clip_norm, own_clip_norm) if limit is not None]
        codec = Quantization() if welcome.compression else PLAIN
        weighting = UpdateWeighting(bool(welcome.equal_weights), welcome.min_fraction or 1.0)
        return cls(
            min(limits, default=None),
            codec,
            weighting,
            as_reported,
            has_own_clip_norm=own_clip_norm is not None,
        )

    def weight(self, report: UpdateReport) -> int:
        """Return the weight that the coordinator will give the update of this report."""
        return self.weighting.weight(self.as_reported(report))

    @property
    def needs_base(self) -> bool:
        """Whether clipping or encoding needs the global model.

        The task overwrites it, so the client then keeps a copy.
        """
        return self.codec is not PLAIN or self.clip_norm is not None


class Client:
    """Carries out orders for one client, and keeps its state in step with the aggregated updates.

    Parameters
    ----------
    runner : TaskRunner
        Runs the user's task. The current content of its ``context.state`` is taken as the initial
        state.
    upload : UploadSettings
        How its results are clipped and encoded.
    state_dir : Path
        Directory for the snapshots of the state. It persists across restarts.
    may_defer_saving : callable (Order) -> bool
        Whether to leave the state of a large update to the caller; see `Contribution.save_state`.
    """

    def __init__(
        self,
        runner: TaskRunner,
        upload: UploadSettings,
        state_dir: Path,
        may_defer_saving: Callable[[Order], bool] = lambda _order: False,
    ) -> None:
        self._runner = runner
        self._may_defer_saving = may_defer_saving
        self._upload = upload
        self._state_dir = state_dir
        self._store = StateStore(state_dir, runner.run_id)
        self._state = runner.state
        self._initial = {
            _TASK_PREFIX + name: np.array(value) for name, value in self._state.items()
        }
        self._has_snapshot = False
        self._lost_state = False
        """Whether the coordinator has counted an update whose snapshot is gone."""

    @property
    def abilities(self) -> Abilities:
        """What the worker registers with."""
        return self._runner.abilities

    @property
    def task(self) -> Task:
        """The user's task."""
        return self._runner.task

    @property
    def run_id(self) -> str:
        """The run that the client's state belongs to."""
        return self._store.run_id

    def begin_run(self, run_id: str) -> None:
        """Drop the client's state, because the coordinator has begun a new run."""
        self._store.discard_after(0)
        self._store.run_id = run_id

    def initialize(self, order: Order) -> Contribution:
        """Create the initial weights."""
        file, report = self._runner.initialize(order)
        return Contribution(report, file.body)

    def train(
        self,
        order: Order,
        file: WeightsFile,
        activity: Activity,
        request: RequestFile | None = None,
    ) -> Contribution | None:
        """Train from the global model in ``file``, which is overwritten.

        Return None if the activity was superseded meanwhile.

        With a strategy's ``request``, the weights come from the request, and ``file`` is the blank
        reply to fill in.
        """
        # A reply inherits its roles from the downloaded model.
        downloaded = file if request is None else request.file
        self._runner.check_roles(downloaded.layout)
        # Roll the client's state back to its last aggregated update. The task's part is restored in
        # place, and the codec's part is returned.
        codec_state = self._restore(order)
        # The task overwrites the global model in `file`, so keep a copy if clipping or encoding
        # needs the original.
        base = scratch_copy(file.body) if self._upload.needs_base else memoryview(b"")
        base_model = ModelBytes(file.layout, base)

        report = self._runner.train(order, file, activity, request)
        report = self._annotate(report, file)
        if report.declined:
            return Contribution(report)
        if activity.superseded.is_set():
            return None

        weight = self._upload.weight(report)
        update = Update(ModelBytes(file.layout, file.body), base_model, weight, state=codec_state)
        unclippable = self._clip(update)
        codec = self._upload.codec
        encoded = unclippable or codec.encode(update)
        if isinstance(encoded, Rejected):
            rejection = {"rejection": encoded.reason, "detail": encoded.detail[:MAX_REASON_CHARS]}
            return Contribution(report.model_copy(update=rejection))

        rows = read_notes(self.task).rows
        # `weights` is the update before encoding, which the site needs for its own records.
        if isinstance(encoded, SealedUpdate):
            answer = Contribution(report, sealed=encoded, weights=file.body, rows=rows)
        else:
            answer = Contribution(report, encoded, codec.compression, weights=file.body, rows=rows)
        return self._attach_state(order, update.state, answer)

    def _clip(self, update: Update) -> Rejected | None:
        """Clip an update in place. Return a rejection if it must not leave."""
        limit = self._upload.clip_norm
        if limit is None:
            return None
        norm = clip_update(update.weights, update.base, limit)
        if limit < norm < math.inf:
            log_event("update_clipped", norm=float(f"{norm:.4g}"), to=limit)
        # One huge value in the global model can make the norm overflow, so that nothing is clipped.
        if self._upload.has_own_clip_norm and not math.isfinite(norm):
            return Rejected(Rejection.NON_FINITE, "its norm is not finite, so it cannot be clipped")
        return None

    def _attach_state(
        self, order: Order, codec_state: Weights, answer: Contribution
    ) -> Contribution:
        """Save the state after training, or leave that to the caller, and note it in the answer."""
        if not self._runner.is_simulated:  # no report of a single simulated client is sent
            answer = replace(answer, report=self._offer_to_rejoin(answer.report))
        snapshot = _add_prefix(_TASK_PREFIX, self._state) | _add_prefix(_CODEC_PREFIX, codec_state)
        if not snapshot:
            # An empty snapshot is needed to replace an earlier state, or to call ``accepted``.
            if self._has_snapshot or self._initial or self._runner.wants_accepted:
                self._store.write(order.round, snapshot)
            return answer

        answer = replace(answer, report=answer.report.model_copy(update={"has_state": True}))
        if answer.is_large and self._may_defer_saving(order):
            return replace(answer, save_state=partial(self._save_state, order.round, snapshot))
        self._save_state(order.round, snapshot)
        return answer

    def _offer_to_rejoin(self, report: UpdateReport) -> UpdateReport:
        """Say in a report whether the client could go on from it without its state directory."""
        position = find_position(self._state)
        # A task that waits for `accepted` keeps files of its own.
        needs_files = self._runner.wants_accepted or self.abilities.private
        if position is None or len(position) > MAX_POSITION_COUNTS or needs_files:
            return report
        # A task may keep anything in its folder, such as personal weights. A script, which has a
        # position, has a copy of its project there.
        has_own_files = any(not path.name.startswith(".") for path in self._state_dir.glob("*"))
        if has_own_files and not position:
            return report
        return report.model_copy(update={"can_rejoin": True, "position": position})

    def _save_state(self, round_number: int, snapshot: Weights) -> None:
        """Write a pending snapshot. It comes last, so that it proves the whole state durable."""
        self._runner.save_state()
        self._store.write(round_number, snapshot)

    def confirm_state(self, round_number: int) -> bool:
        """Return whether the state after the training of a round is durable."""
        return self._store.confirm(round_number)

    def evaluate(self, order: Order, file: WeightsFile) -> UpdateReport:
        """Evaluate the global model in ``file``."""
        self._restore(order)
        return self._annotate(self._runner.evaluate(order, file), file)

    def finish(self, order: Order, file: WeightsFile) -> UpdateReport:
        """Hand over the final model in ``file``."""
        self._restore(order)
        return self._annotate(self._runner.finish(order, file), file)

    def _annotate(self, report: UpdateReport, file: WeightsFile) -> UpdateReport:
        """Add any gap in the client state, and what a script notes and claims."""
        report = self._runner.annotate(report, file.layout)
        if self._lost_state:
            report = report.model_copy(update={"lost_state": True})
        if self._claimed_epsilon:
            report = report.model_copy(update={"claimed_epsilon": self._claimed_epsilon})
        return report

    @property
    def _claimed_epsilon(self) -> float:
        """The epsilon in the ledger of a script that trains with Opacus; 0 for all other tasks."""
        return getattr(self.task, "claimed_epsilon", 0.0)

    def _restore(self, order: Order) -> Weights:
        """Roll back to the state after the last aggregated update; return the codec's part."""
        # An update that has not counted has spent its epsilon too.
        if self._claimed_epsilon < (order.claimed_epsilon or 0.0):
            raise WorkerExitError.invalid(
                "the privacy ledger lacks steps that this worker has reported; restore its state "
                "directory, or start a new run with persistent storage"
            )
        snapshots = self._store.discard_after(last_counted(order), has_state=bool(order.has_state))
        self._has_snapshot = bool(snapshots)
        self._lost_state = bool(order.has_state) and not snapshots
        if self._lost_state:
            return self._rejoin(order)
        if not snapshots:
            return self._load(self._initial)
        # The pending snapshots that are left belong to updates that were aggregated.
        for snapshot in snapshots:
            if snapshot.is_pending:
                self._commit(snapshot.round)
        return self._load(self._store.read(snapshots[-1].round))

    def _rejoin(self, order: Order) -> Weights:
        """Go on without the client state, or raise `WorkerExitError` if training needs it."""
        if order.cannot_rejoin:
            raise WorkerExitError.invalid(
                f"its state of round {order.counted} is gone, and it cannot go on without what "
                "only that had, such as personal layers, control variates, context.state, or a "
                "learning rate that is set by hand or follows a metric; restore its state "
                "directory, or start a new run from the last model with task.initialWeights",
                PublicCause.STATE,
            )
        position = {_TASK_PREFIX + REJOIN_AT: np.array(order.position)} if order.position else {}
        return self._load(self._initial | position)

    def _commit(self, round_number: int) -> None:
        # The task is told first, so that a crash repeats the call instead of losing it.
        if self._runner.wants_accepted:
            self._load(self._store.read(round_number, pending=True))
            self._runner.accepted(round_number)
        self._store.commit(round_number)

    def _load(self, snapshot: Weights) -> Weights:
        """Give the task a copy of its part of a snapshot, and return the codec's part."""
        self._state.clear()
        for name, value in _select_prefix(_TASK_PREFIX, snapshot).items():
            self._state[name] = read_array(value)
        return _select_prefix(_CODEC_PREFIX, snapshot)


def last_counted(order: Order) -> int:
    """Return the last round that may include an update from this worker.

    Snapshots of later rounds are obsolete.
    """
    if order.counted is not None:
        return order.counted
    # The round that is about to be trained cannot have counted yet.
    if order.kind is OrderKind.TRAIN:
        return order.round - 1
    return order.round


def _add_prefix(prefix: str, arrays: Weights) -> Weights:
    return {prefix + name: value for name, value in arrays.items()}


def _select_prefix(prefix: str, arrays: Weights) -> Weights:
    """Return the arrays whose names have this prefix, without it."""
    return {
        name.removeprefix(prefix): value
        for name, value in arrays.items()
        if name.startswith(prefix)
    }
