"""What a ServerApp passes to its strategy, as far as it determines the job."""

from __future__ import annotations

from dataclasses import dataclass

from fedcore._util.text import count


@dataclass(frozen=True, slots=True)
class ServerSettings:
    """The arguments of a ServerApp's strategy, and of its ``start`` or ``ServerConfig``."""

    strategy: str
    """Name of the strategy's class."""
    rounds: int
    timeout_seconds: float | None
    min_nodes: int
    """Number of nodes without which the strategy would wait forever."""
    needs_each_reply: str = ""
    """Why FedCore's mean cannot stand in for the strategy. It is empty for stock FedAvg; only then
    do the samples below apply."""
    train: tuple[float, int] = (1.0, 0)
    """Fraction and minimum number of the nodes that train."""
    evaluate: tuple[float, int] = (1.0, 0)
    accepts_failures: bool = True
    weight_key: str | None = None
    """The ``weighted_by_key`` of stock FedAvg, if it has one."""
    own_functions: str = ""
    """Names of the arguments of stock FedAvg with which the app aggregates metrics itself."""
    node_initializes: bool = False
    """Whether a node may have to provide the initial arrays."""

    @property
    def hidden_replies_note(self) -> str:
        """What the user has to know if the app has its own functions, and the metrics of individual
        nodes are not available.
        """
        return (
            "secure aggregation and simulation hide the metrics of individual nodes, so "
            f"{self.own_functions} will get their weighted means as the reply of one node; a "
            "result that needs more, such as a maximum, differs from Flower's"
        )

    def sample_sizes(self, nodes: int) -> tuple[int, int]:
        """Return how many of these nodes train and evaluate in a round."""
        train, evaluate = (
            max(int(nodes * fraction), least) if fraction else 0
            for fraction, least in (self.train, self.evaluate)
        )
        return train, evaluate

    def summarize(self, nodes: int, *, needs_each_reply: bool) -> str:
        """Return what a job for this many nodes relies on, to check later that the app still has
        these settings.
        """
        if needs_each_reply or self.needs_each_reply:
            return f"{self.strategy}, {count(self.rounds, 'round')}, {count(nodes, 'node')}"
        train, evaluate = self.sample_sizes(nodes)
        return (
            f"{self.strategy}, {count(self.rounds, 'round')}, {count(nodes, 'node')}, of which "
            f"{count(train, 'trains', 'train')} and {count(evaluate, 'evaluates', 'evaluate')}"
        )
