"""What a ServerApp passes to its strategy, as far as it determines the job."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from fedcore._util.text import count

if TYPE_CHECKING:
    from collections.abc import Sequence


class NodeSampling(NamedTuple):
    """How many nodes FedAvg asks in a round: a fraction of them, but at least a minimum."""

    fraction: float
    minimum: int

    def size(self, nodes: int) -> int:
        """Return the size of the sample. A fraction of 0 turns the phase off."""
        if not self.fraction:
            return 0
        return max(int(nodes * self.fraction), self.minimum)


_ALL_NODES = NodeSampling(fraction=1.0, minimum=0)


@dataclass(frozen=True, slots=True)
class ServerSettings:
    """The arguments of a ServerApp's strategy, and of its ``start`` or ``ServerConfig``."""

    strategy: str
    """Name of the strategy's class."""
    rounds: int
    timeout_seconds: float | None
    min_nodes: int
    """Number of nodes without which the strategy would wait forever."""
    each_reply_reason: str = ""
    """Why FedCore's mean cannot stand in for the strategy, so that it needs each reply. It is empty
    for stock FedAvg; only then do ``train`` and ``evaluate`` apply."""
    train: NodeSampling = _ALL_NODES
    evaluate: NodeSampling = _ALL_NODES
    accepts_failures: bool = True
    weight_key: str | None = None
    """The ``weighted_by_key`` of stock FedAvg, if it has one."""
    metrics_functions: str = ""
    """Names of the arguments of stock FedAvg with which the app aggregates metrics itself."""
    node_initializes: bool = False
    """Whether a node may have to provide the initial arrays."""
    has_should_stop: bool = False
    """Whether the app has a function that decides after each round if the run goes on."""
    known_faults: Sequence[str] = ()
    """Descriptions from `fedcore.tasks.known_faults`."""

    @property
    def is_stock(self) -> bool:
        """Whether the strategy is stock FedAvg, for which FedCore's mean can stand in."""
        return not self.each_reply_reason

    @property
    def hidden_replies_note(self) -> str:
        """A note for the user, if ``metrics_functions`` cannot get the metrics of single nodes."""
        return (
            "secure aggregation and simulation hide the metrics of individual nodes, so "
            f"{self.metrics_functions} will get their weighted means as the reply of one node; a "
            "result that needs more, such as a maximum, differs from Flower's"
        )

    def sample_sizes(self, nodes: int) -> tuple[int, int]:
        """Return how many of these nodes train and evaluate in a round."""
        return self.train.size(nodes), self.evaluate.size(nodes)

    def summarize(self, nodes: int, *, needs_each_reply: bool) -> str:
        """Return the settings that a job relies on, to check later that the app still has them."""
        summary = f"{self.strategy}, {count(self.rounds, 'round')}, {count(nodes, 'node')}"
        if needs_each_reply or not self.is_stock:
            return summary
        train, evaluate = self.sample_sizes(nodes)
        return (
            f"{summary}, of which {count(train, 'trains', 'train')} and "
            f"{count(evaluate, 'evaluates', 'evaluate')}"
        )
