"""One client's steps in a round: restore its state, train, clip and encode the update, and save the
new state.

A worker runs one `Client`, and a simulation process runs many. Since both share this code, a job
gives the same result however it is run.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, Self

import numpy as np

from fedcore._util.files.scratch import scratch_copy
from fedcore._util.process.log import log_event
from fedcore.aggregation.clipping import clip_update
from fedcore.aggregation.codecs.codec import PLAIN, SealedUpdate
from fedcore.aggregation.codecs.registry import make_codec
from fedcore.aggregation.tensors.update import ModelBytes, Update
from fedcore.aggregation.tensors.validation import Rejected
from fedcore.client.state import StateStore, read_array
from fedcore.protocol.messages import MAX_REASON_CHARS, TaskKind

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from fedcore.aggregation.codecs.codec import Codec
    from fedcore.aggregation.tensors.request import RequestFile
    from fedcore.aggregation.tensors.weights_file import WeightsFile
    from fedcore.client.activity import Abilities, Activity
    from fedcore.client.task_runner import TaskRunner
    from fedcore.protocol.messages import TaskOrder, UpdateReport, Welcome
    from fedcore.tasks.task import Task, Weights

_TASK, _UPLOAD = "task/", "upload/"
"""Prefixes of the tensor names in a snapshot: one for ``context.state``, and one for the state of
the codec."""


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


@dataclass(frozen=True, slots=True)
class UploadSettings:
    """How a trained model is clipped and encoded before it is uploaded.

    Attributes
    ----------
    clip_norm : float or None
        Maximum L2 norm of the update's delta.
    codec : Codec
    weight : callable (samples) -> int
        Returns the weight of an update, which is the sample count that the site reveals.
    """

    clip_norm: float | None = None
    codec: Codec = PLAIN
    weight: Callable[[int], int] = int

    @classmethod
    def of_job(
        cls,
        welcome: Welcome,
        own_clip_norm: float | None = None,
        weight: Callable[[int], int] = int,
    ) -> Self:
        """Return the pipeline of a job.

        The lower of the job's and the worker's own clip norm applies.
        """
        limits = [limit for limit in (welcome.clip_norm, own_clip_norm) if limit is not None]
        return cls(min(limits, default=None), make_codec(welcome.compression), weight)

    @property
    def needs_base(self) -> bool:
        """Whether the pipeline needs the global model.

        The task overwrites it, so the client then keeps a copy.
        """
        return self.codec is not PLAIN or self.clip_norm is not None


class Client:
    """Carries out a job's orders for one client, and keeps its state consistent with the updates
    that were aggregated.

    Parameters
    ----------
    runner : TaskRunner
        Runs the user's task. The current content of its ``context.state`` is taken as the initial
        state.
    pipeline : UploadSettings
        Clips and encodes its results.
    state_dir : Path
        Directory for the snapshots of the state. It persists across restarts.
    """

    def __init__(self, runner: TaskRunner, pipeline: UploadSettings, state_dir: Path) -> None:
        self._runner = runner
        self._pipeline = pipeline
        self._store = StateStore(state_dir)
        self._state = runner.state
        self._initial = {_TASK + name: np.array(value) for name, value in self._state.items()}
        self._has_snapshot = self._lost_state = False

    @property
    def abilities(self) -> Abilities:
        """What the worker registers with."""
        return self._runner.abilities

    @property
    def task(self) -> Task:
        """The user's task."""
        return self._runner.task

    def prepare(self, order: TaskOrder) -> None:
        """Restore the state that the task needs for this order, without carrying the order out."""
        self._restore(order)

    def initialize(self, order: TaskOrder) -> Contribution:
        """Create the initial weights."""
        file, report = self._runner.initialize(order)
        return Contribution(report, file.body)

    def train(
        self,
        order: TaskOrder,
        file: WeightsFile,
        activity: Activity,
        request: RequestFile | None = None,
    ) -> Contribution | None:
        """Train from the global model in ``file``, which is overwritten.

        Return None if the activity was superseded meanwhile.

        With a strategy's ``request``, the weights come from the request, and ``file`` is the blank
        reply to fill in.
        """
        carried = self._restore(order)
        base = ModelBytes(
            file.layout, scratch_copy(file.body) if self._pipeline.needs_base else memoryview(b"")
        )
        report = self._flag_lost_state(self._runner.train(order, file, activity, request))
        if report.declined:
            return Contribution(report)
        if activity.superseded.is_set():
            return None
        codec = self._pipeline.codec
        update = Update(
            ModelBytes(file.layout, file.body),
            base,
            self._pipeline.weight(report.samples),
            state=carried,
        )
        if (limit := self._pipeline.clip_norm) is not None:
            norm = clip_update(update.weights, update.base, limit)
            if limit < norm < math.inf:
                log_event("update_clipped", norm=float(f"{norm:.4g}"), to=limit)
        body = codec.encode(update)
        if isinstance(body, Rejected):
            return Contribution(
                report.model_copy(
                    update={"rejection": body.reason, "detail": body.detail[:MAX_REASON_CHARS]}
                )
            )
        snapshot = _prefixed(_TASK, self._state) | _prefixed(_UPLOAD, update.state)
        if snapshot or self._has_snapshot or self._initial or self._runner.wants_accepted:
            self._store.write(order.round, snapshot)
            report = report.model_copy(update={"has_state": True}) if snapshot else report
        if isinstance(body, SealedUpdate):
            return Contribution(report, sealed=body, weights=file.body)
        return Contribution(report, body, codec.name if codec.compresses else "", weights=file.body)

    def evaluate(self, order: TaskOrder, file: WeightsFile) -> UpdateReport:
        """Evaluate the global model in ``file``."""
        self._restore(order)
        return self._flag_lost_state(self._runner.evaluate(order, file))

    def finish(self, order: TaskOrder, file: WeightsFile) -> UpdateReport:
        """Hand over the final model in ``file``."""
        self._restore(order)
        return self._flag_lost_state(self._runner.finish(order, file))

    def _flag_lost_state(self, report: UpdateReport) -> UpdateReport:
        return report.model_copy(update={"lost_state": True}) if self._lost_state else report

    def _restore(self, order: TaskOrder) -> Weights:
        """Roll back to the state after the last aggregated update, and return the pipeline's part
        of that state.
        """
        snapshots = self._store.discard_after(last_counted(order), has_state=bool(order.has_state))
        self._has_snapshot, self._lost_state = (
            bool(snapshots),
            bool(order.has_state and not snapshots),
        )
        if not snapshots:
            return self._load(self._initial)
        for number, pending in snapshots:
            if pending:
                if self._runner.wants_accepted:
                    self._load(self._store.read(number, pending=True))
                    self._runner.accepted(number)
                self._store.commit(number)
        return self._load(self._store.read(snapshots[-1][0]))

    def _load(self, snapshot: Weights) -> Weights:
        self._state.clear()
        self._state.update(
            {name: read_array(value) for name, value in _with_prefix(_TASK, snapshot).items()}
        )
        return _with_prefix(_UPLOAD, snapshot)


def last_counted(order: TaskOrder) -> int:
    """Return the last round that may include an update from this worker.

    Snapshots of later rounds are obsolete.
    """
    return order.round - (order.kind is TaskKind.TRAIN) if order.counted is None else order.counted


def _prefixed(prefix: str, arrays: Weights) -> Weights:
    return {prefix + name: value for name, value in arrays.items()}


def _with_prefix(prefix: str, arrays: Weights) -> Weights:
    return {
        name.removeprefix(prefix): value
        for name, value in arrays.items()
        if name.startswith(prefix)
    }
