"""The engine's side of ``spec.strategy``.

It reports each round's replies to the strategy, and applies the `RoundNotes` that come back.
"""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from fedcore._util.text import count, first_names
from fedcore.engine.feature import Feature
from fedcore.engine.round import Answered
from fedcore.engine.state import EndRequest
from fedcore.protocol.causes import REDACTED_PERMANENT_DECLINE, DeclineCause
from fedcore.protocol.messages import OrderKind
from fedcore.protocol.reasons import EndReason
from fedcore.protocol.strategy import NOTES, ORDER, RoundNotes
from fedcore.spec.analyses import BUILT_IN_ANALYSES
from fedcore.spec.quorum import sample_size

if TYPE_CHECKING:
    from collections.abc import Mapping

    from fedcore.engine.membership import Worker
    from fedcore.engine.round import Round
    from fedcore.engine.state import SharedState
    from fedcore.protocol.messages import ReportContent
    from fedcore.spec import Spec

_MAX_LISTED = 10
_ALL_CLIENTS = ""
"""The key of the total sample count in a simulation, in place of a worker's index."""


class StrategyRounds(Feature):
    """Runs the requests of a strategy as rounds.

    It selects the workers that a request needs, fails the job if too many decline, and ends it when
    the strategy is done.
    """

    def __init__(self, state: SharedState) -> None:
        super().__init__(state)
        state.needs_initial_weights = False  # the strategy can create them
        self._notes = RoundNotes()
        self._simulated_replies = 0
        """Number of simulated clients that have contributed to the open round."""
        self._left_out = 0
        """Number of simulated clients that were left out of it."""
        self._lost_state: set[int] = set()
        """Indexes of the workers that have answered it without their client state."""
        self._first_sample_counts: dict[str, dict[str, int]] = {}
        """The sample count of each reply, by method and worker index, from the first round that
        needed all replies."""

    def restore(self, saved: Mapping[str, Any]) -> None:
        """Restore the sample counts, and apply the notes of the checkpoint."""
        self._first_sample_counts = saved.get("strategy_samples", {})
        self.on_committed(saved)

    def on_committed(self, saved: Mapping[str, Any]) -> None:
        """Apply the strategy's notes on a new version."""
        state = self.state
        notes = RoundNotes(**saved[NOTES])
        self._notes = notes
        state.is_model = notes.evaluate  # a version may also hold other data, such as statistics
        state.server_metrics = notes.metrics
        # The remaining notes describe the next round. If the request is outdated, they are skipped,
        # because the strategy will replace the request before that round opens.
        if state.is_request_outdated:
            return

        trainers = state.spec.workers.trainers
        # `needed` lists the workers that must all reply; with None, the job's quorum applies.
        state.requested_clients = notes.clients if state.spec.simulation is not None else None
        needs_all_workers = notes.needs_all or state.requested_clients
        state.needed = range(trainers) if needs_all_workers else notes.clients
        if notes.done is not None:
            state.early_success = EndRequest(EndReason.COMPLETED, notes.done)
            return

        job_samples_workers = sample_size(state.spec.quorum, trainers) < trainers
        if notes.needs_all and job_samples_workers and state.traits.has_fixed_sample:
            message = (
                f"{notes.method}() needs every worker, but with secure aggregation they insist on "
                "quorum.workersPerRound; remove that, or request with partial=True"
            )
            state.stop(EndRequest(EndReason.STRATEGY_FAILED, message))

    def on_open(self, current: Round) -> None:  # noqa: ARG002 - the signature of the hook
        """Reset the counts."""
        self._simulated_replies = 0
        self._left_out = 0
        self._lost_state = set()

    def on_accept(self, worker: Worker, kind: OrderKind, content: ReportContent) -> None:
        """Count the simulated clients behind an update, and note a lost client state."""
        if kind is OrderKind.TRAIN:
            self._simulated_replies += content.clients
            self._left_out += content.clients_rejected + content.clients_spent
            if content.lost_state:
                self._lost_state.add(worker.index)

    def check_open(self, current: Round) -> EndRequest | None:
        """Fail the job if so many workers have refused the request that it cannot be answered."""
        state = self.state
        refusals = self._find_refusals(current)
        # If the request needs particular workers, none may refuse. Otherwise a quorum suffices.
        tolerated = 0
        if state.needed is None:
            tolerated = state.spec.workers.trainers - state.required
        if len(refusals) <= tolerated:
            return None
        # Wait for the other answers first, so that one message names them all.
        if not current.deadlines_missed and self._expects_more_answers(current):
            return None

        entries = [
            f"{state.display_name(index)}: {reason}" for index, reason in sorted(refusals.items())
        ]
        listed = "; ".join(entries[:_MAX_LISTED])
        if len(entries) > _MAX_LISTED:
            listed += f"; and {len(entries) - _MAX_LISTED} more"
        needed = "every client" if self._notes.needs_all else count(state.required, "client")
        message = f"{self._notes.method}() in round {current.number} needs {needed}: {listed}"

        # A site keeps its reason to itself, but a built-in analysis knows the likely ones.
        analysis = state.spec.task.analysis
        advice = BUILT_IN_ANALYSES[analysis].decline_advice if analysis else ""
        if advice and REDACTED_PERMANENT_DECLINE in refusals.values():
            message += f". {advice}"
        return EndRequest(EndReason.STRATEGY_FAILED, message)

    def _find_refusals(self, current: Round) -> dict[int, str]:
        """Return why workers will never answer the round's request, by index."""
        declines = current.declined_for(DeclineCause.PERMANENT)
        refusals = {index: decline.text for index, decline in declines.items()}
        # If the round needs certain workers, nobody can replace one whose replies are rejected.
        if self.state.needed is not None:
            for index, participant in current.participants.items():
                if participant.answered is Answered.EXHAUSTED:
                    failure = self.state.failures.describe_last(index)
                    refusals[index] = f"its reply was rejected: {failure}"
        return refusals

    def _expects_more_answers(self, current: Round) -> bool:
        live = self.state.members.live_indexes()
        return any(
            participant.answered is None and index in live
            for index, participant in current.participants.items()
        )

    def check_close(self, current: Round) -> EndRequest | None:
        """Fail the job if a request to all clients has missed some, or their data has changed."""
        method = self._notes.method
        requested = self.state.requested_clients or ()
        if self._simulated_replies < len(requested):
            message = (
                f"{method}() in round {current.number} names {count(len(requested), 'client')}, "
                f"but has {self._simulated_replies} of their replies; see the workers' logs"
            )
            return EndRequest(EndReason.STRATEGY_FAILED, message)
        if not self._notes.needs_all:
            return None
        if self._left_out:
            message = (
                f"{method}() in round {current.number} needs every client, but the replies of "
                f"{count(self._left_out, 'simulated client')} are missing or were rejected; see "
                "the workers' logs"
            )
            return EndRequest(EndReason.STRATEGY_FAILED, message)
        if method in {"train", "evaluate"}:  # a task may use other samples for these in each round
            return None
        return self._check_same_samples(current, method)

    def _check_same_samples(self, current: Round, method: str) -> EndRequest | None:
        """Fail the job if a sample count differs from that of the first reply to this method."""
        if self.state.spec.simulation is None:
            counts = {str(index): current.results[index].samples for index in current.counted}
        else:
            counts = {_ALL_CLIENTS: current.samples}
        # The first round that calls this method stores its counts for the later ones.
        first_counts = self._first_sample_counts.setdefault(method, counts)

        for key, samples in counts.items():
            earlier = first_counts.get(key)
            if samples == earlier:
                continue
            who = "the clients" if key == _ALL_CLIENTS else self.state.display_name(int(key))
            message = (
                f"{who} answered {method}() with {count(samples, 'sample')}, but earlier with "
                f"{earlier}; restore the data, or start a new run"
            )
            return EndRequest(EndReason.STRATEGY_FAILED, message)
        return None

    def describe_shortage(self) -> str:
        """Name the workers that the round cannot do without."""
        state = self.state
        needed = state.needed or ()
        live = state.members.live_indexes()
        missing = [index for index in needed if index not in live]
        # If all needed workers are live, name those whose reply has not been counted.
        if not missing:
            counted = () if state.open_round is None else state.open_round.counted
            missing = [index for index in needed if index not in counted]
        if not missing:
            return ""
        distinct_names = list(dict.fromkeys(state.display_name(index) for index in missing))
        return f"{self._notes.method}() needs {first_names(distinct_names, _MAX_LISTED)}"

    def pin(self, changed: Spec) -> Spec:
        """Keep the number of workers, because the strategy has been told it."""
        workers = changed.workers.model_copy(update={"replicas": self.state.spec.workers.replicas})
        return changed.model_copy(update={"workers": workers})

    def save(self) -> dict[str, Any]:
        """Return the `StepOrder` for the strategy's next step, and the sample counts."""
        order = asdict(self.state.spec.step_order)
        if self.state.round is not None:
            order |= self._describe_replies(self.state.round)
        return {ORDER: order, "strategy_samples": self._first_sample_counts}

    def _describe_replies(self, current: Round) -> dict[str, Any]:
        """Return the fields of a `StepOrder` that summarize a round's replies."""
        spec = self.state.spec
        if spec.simulation is None:
            clients = sorted(current.counted)
            reply_count = len(clients)
            absent = self._find_absent(current)
        else:
            # The workers are only processes. The aggregator describes any single replies.
            clients = []
            absent = []
            reply_count = self._simulated_replies
        results = [current.results[index] for index in clients]
        # With secure aggregation, a worker's result has only the mean metrics of its group.
        client_metrics = []
        if not self.state.traits.sums_metrics:
            client_metrics = [result.values_or_nan for result in results]
        return {
            "samples": current.samples,
            "count": reply_count,
            "clients": tuple(clients),
            "absent": tuple(absent),
            "lost_state": tuple(index for index in clients if index in self._lost_state),
            "client_samples": tuple(result.samples for result in results),
            "client_metrics": tuple(client_metrics),
            "metrics": current.training.values_or_nan,
        }

    def _find_absent(self, current: Round) -> list[int]:
        """Return the workers without a reply, except the live ones that were not sampled."""
        trainers = set(range(self.state.spec.workers.trainers))
        not_sampled = self.state.members.live_indexes() - current.participants.keys()
        return sorted(trainers.difference(current.counted, not_sampled))
