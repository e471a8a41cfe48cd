"""The final model's results for each client of a simulation."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from fedcore.protocol.events import ClientsEvaluated, RoundOpened

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from fedcore.protocol.events import Event


class ClientResults:
    """Folds the events of a run into the samples and metrics of each client."""

    def __init__(self) -> None:
        self.by_client: dict[int, tuple[int, Mapping[str, float]]] = {}

    def feed(self, event: Event) -> None:
        """Add the next event."""
        if isinstance(event, RoundOpened):  # the run continues, so those results are outdated
            self.by_client = {}
        if isinstance(event, ClientsEvaluated):
            for client, samples, metrics in event.results:
                self.by_client[client] = samples, metrics

    def describe(self, metric: str, mode: str | None) -> dict[str, float]:
        """Return a metric's unweighted ``mean``, and its ``worst`` value if ``mode`` is known.

        ``mode`` is ``max`` if higher values are better. If only some clients have a value, the
        result also has their ``count``.
        """
        values = [metrics[metric] for _, metrics in self.by_client.values() if metric in metrics]
        if not values:
            return {}
        described = {"mean": math.fsum(values) / len(values)}
        if mode is not None:
            described["worst"] = min(values) if mode == "max" else max(values)
        if len(values) < len(self.by_client):
            described["count"] = len(values)
        return described

    def rows(self) -> Iterator[list[object]]:
        """Yield the header and the rows of clients.csv."""
        names = sorted(set().union(*(metrics for _, metrics in self.by_client.values())))
        yield ["client", "samples", *(f"eval_{name}" for name in names)]
        for client, (samples, metrics) in sorted(self.by_client.items()):
            yield [client, samples, *map(metrics.get, names)]
