"""The coordinator's side of a simulation.

Each worker is a process that trains many clients and reports their sum.
"""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from pydantic import TypeAdapter, ValidationError

from fedcore._util.text import count
from fedcore.engine.feature import Feature
from fedcore.engine.state import EndRequest, Stage
from fedcore.privacy.rounds import out_of_budget
from fedcore.protocol.events import ClientResult, ClientsEvaluated
from fedcore.protocol.messages import ClientSums, OrderKind
from fedcore.protocol.reasons import EndReason
from fedcore.simulation.assignment import among, assigned_clients, sample_clients
from fedcore.spec.indexes import format_indexes

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from fedcore.engine.membership import Worker
    from fedcore.engine.round import Round
    from fedcore.engine.state import SharedState
    from fedcore.privacy.client_level.curator import Curator
    from fedcore.protocol.messages import Hello, Order, ReportContent, Welcome
    from fedcore.spec import Spec

_CLIENT_COUNTS = {"clients", "clients_empty", "clients_rejected", "clients_spent"}
"""The fields of a report that are added up for the ``round_closed`` event."""


class SimulatedRounds(Feature):
    """Samples the clients of each round, deals them to the processes, and counts them.

    ``workers.maxSamples`` applies to clients, so the processes enforce it.
    """

    def __init__(self, state: SharedState) -> None:
        super().__init__(state)
        self._sampled: Sequence[int] = ()
        self._counts: Counter[str] = Counter()

    def on_register(self, hello: Hello, welcome: Welcome) -> Welcome:  # noqa: ARG002 - the signature of the hook
        """Tell a worker which simulated clients it runs, and how to add up their updates."""
        spec = self.state.spec
        clip = None if spec.client_privacy is None else spec.client_privacy.clip
        sums = ClientSums(
            max_norm=spec.aggregation.max_norm,
            clients=format_indexes(assigned_clients(spec, welcome.index)),
            max_samples=spec.workers.max_samples,
            each=spec.aggregation.rule.needs_each_update or None,
            clip=clip,
        )
        return welcome.model_copy(update={"client_sums": sums})

    def on_open(self, current: Round) -> None:
        """Sample the round's clients, unless a strategy's request names some or needs all."""
        spec = self.state.spec
        if self.state.needed is None:
            self._sampled = sample_clients(spec, current.number)
        else:
            self._sampled = self.state.requested_clients or range(spec.clients)
        self._counts = Counter()

    def on_order(self, worker: Worker, order: Order) -> Order:
        """Name the process's sampled clients for training, and all of them for the final orders."""
        if order.kind not in {OrderKind.TRAIN, OrderKind.EVALUATE, OrderKind.FINISH}:
            return order
        assigned = assigned_clients(self.state.spec, worker.index)
        clients = among(self._sampled, assigned) if order.kind is OrderKind.TRAIN else assigned
        return order.model_copy(update={"clients": format_indexes(clients)})

    def on_report(self, worker: Worker, round_number: int, content: ReportContent) -> None:
        """Record the results by client in an evaluation of the final model."""
        state = self.state
        is_final = state.stage is Stage.EVALUATING and round_number == state.current_round
        if not is_final or not content.client_results:
            return
        with suppress(ValidationError):  # the summary then has no results by client
            results = TypeAdapter(list[ClientResult]).validate_json(content.client_results)
            state.record(
                ClientsEvaluated(version=round_number, worker=worker.name, results=results)
            )

    def on_accept(self, worker: Worker, kind: OrderKind, content: ReportContent) -> None:  # noqa: ARG002 - the signature of the hook
        """Count the clients behind an update."""
        if kind is OrderKind.TRAIN:
            self._counts.update(content.model_dump(include=_CLIENT_COUNTS))

    def check_open(self, current: Round) -> EndRequest | None:
        """Stop training if too few clients contribute, and some have spent their budget."""
        spent = self._counts["clients_spent"]
        if not spent or self._has_enough_clients(current) or not self._have_all_answered(current):
            return None
        others = "too few others contribute" if current.samples else "no other contributes"
        message = (
            f"round {current.number} would exceed the privacy budget of "
            f"{count(spent, 'simulated client')}, and {others}"
        )
        return out_of_budget(self.state, message)

    def needs_more_updates(self, current: Round) -> bool:
        """Wait for the other processes while too few clients have contributed."""
        return not self._has_enough_clients(current) and not self._have_all_answered(current)

    def check_close(self, current: Round) -> EndRequest | None:
        """Fail a round to which too few clients have contributed."""
        if self._has_enough_clients(current):
            return None
        needed = self._needed_clients
        who = "no simulated client" if needed == 1 else f"fewer than {needed} simulated clients"
        clients = (
            f"{self._counts['clients_rejected']} were rejected and "
            f"{self._counts['clients_empty']} have no training samples"
        )
        return EndRequest(
            EndReason.UPDATES_REJECTED,
            f"{who} contributed to round {current.number}: {clients}",
        )

    @property
    def _needed_clients(self) -> int:
        return self.state.spec.aggregation.rule.min_updates

    def _have_all_answered(self, current: Round) -> bool:
        return current.accepted >= self.state.spec.workers.trainers

    def _has_enough_clients(self, current: Round) -> bool:
        # Client-level privacy hides the number of clients, and needs only one.
        clients = max(self._counts["clients"], 1)
        return current.samples > 0 and clients >= self._needed_clients

    def summary(self) -> dict[str, Any]:
        """Return the client counts that are not zero."""
        return {name: number for name, number in self._counts.items() if number > 0}

    def pin(self, changed: Spec) -> Spec:
        """Keep ``spec.workers`` unchanged, because each client's state stays with one process."""
        return changed.model_copy(update={"workers": self.state.spec.workers})

    def save(self) -> dict[str, Any]:
        """Save the number of processes."""
        return {"replicas": self.state.spec.workers.trainers}

    def restore(self, saved: Mapping[str, Any]) -> None:
        """Forget which updates counted if the processes, and so their clients, have changed."""
        if saved.get("replicas") != self.state.spec.workers.trainers:
            self.state.counted = {}


class SecretlySampledRounds(SimulatedRounds):
    """A simulation with client-level privacy, in which a secret sample of clients trains.

    A separate, public sample evaluates, because the metrics of the secret one would reveal who is
    in it.
    """

    def __init__(self, state: SharedState, curator: Curator) -> None:
        super().__init__(state)
        self._curator = curator
        self._secret_sample: Sequence[int] = ()

    def on_open(self, current: Round) -> None:
        """Draw both samples."""
        super().on_open(current)
        self._secret_sample = self._curator.sample(current.number)

    def on_order(self, worker: Worker, order: Order) -> Order:
        """Name the process's part of both samples."""
        order = super().on_order(worker, order)
        if order.kind is not OrderKind.TRAIN:
            return order
        assigned = assigned_clients(self.state.spec, worker.index)
        training = format_indexes(among(self._secret_sample, assigned))
        return order.model_copy(update={"clients": training, "evaluators": order.clients})
