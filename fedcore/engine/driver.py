"""The interface through which the coordinator's runtime drives an engine, whether of a job or of a relay."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, TypeVar

from fedcore.engine.missing import find_missing
from fedcore.engine.state import Stage
from fedcore.protocol.reasons import Phase

if TYPE_CHECKING:
    from fedcore.engine import messages as msg
    from fedcore.engine.dispatcher import Dispatcher
    from fedcore.engine.feature import Feature
    from fedcore.engine.membership import Members
    from fedcore.engine.quorum import QuorumMet
    from fedcore.engine.round import Round
    from fedcore.engine.state import SharedState
    from fedcore.protocol.progress import Missing
    from fedcore.spec import Spec

_FeatureT = TypeVar("_FeatureT", bound="Feature")


class Driver(ABC):
    """Owns a `Dispatcher`, and decides which stage comes next.

    The properties are read-only views of ``state``. All times are monotonic seconds.
    """

    state: SharedState
    dispatcher: Dispatcher

    @abstractmethod
    def start(self, now: float) -> list[msg.Effect]:
        """Return the first effects."""

    @abstractmethod
    def handle(self, event: msg.Input, now: float) -> list[msg.Effect]:
        """Handle an input and return its effects."""

    @abstractmethod
    def next_deadline(self) -> float | None:
        """Return when the next `Tick` is needed; None if only inputs can change anything."""

    @abstractmethod
    def serves(self, version: int) -> bool:
        """Return whether workers may download this global model, if it still exists."""

    def feature(self, kind: type[_FeatureT]) -> _FeatureT | None:
        """Return the feature or protocol of this class; None if it is not in use."""
        return next((feature for feature in self.dispatcher.features if isinstance(feature, kind)), None)

    @property
    def phase(self) -> Phase:
        """Phase of the job."""
        if self.end is not None:
            return self.end.phase
        if self.stage is Stage.STARTING:
            return Phase.STARTING
        return Phase.RUNNING if self.quorum.met else Phase.DEGRADED

    @property
    def spec(self) -> Spec:
        """The current spec."""
        return self.state.spec

    @property
    def run_id(self) -> str:
        """Identifier of the run; it stays the same after a restart."""
        return self.state.run_id

    @property
    def stage(self) -> Stage:
        """The current stage."""
        return self.state.stage

    @property
    def end(self) -> msg.JobEnd | None:
        """The result of the job; None while it runs."""
        return self.state.end

    @property
    def members(self) -> Members:
        """The registered workers."""
        return self.state.members

    @property
    def quorum(self) -> QuorumMet:
        """Whether there is a quorum."""
        return self.state.quorum

    @property
    def required(self) -> int:
        """Number of updates that a round needs."""
        return self.state.required

    @property
    def version(self) -> int | None:
        """Number of the newest global model; None before the initial weights exist."""
        return self.state.version

    @property
    def metrics(self) -> dict[str, float]:
        """The latest evaluation metrics."""
        return self.state.metrics

    @property
    def missing(self) -> list[Missing]:
        """The workers that are absent or owe an answer."""
        return find_missing(self.state, self.dispatcher)

    @property
    def round(self) -> Round | None:
        """The open round, or the last one."""
        return self.state.round

    @property
    def round_open(self) -> bool:
        """Whether a round is open."""
        return self.state.round_open

    @property
    def current_round(self) -> int:
        """Number of the open round, or of the last one; 0 before the first."""
        return self.state.current_round
