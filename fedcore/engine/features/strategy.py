"""The engine's side of ``spec.strategy``: report each round's replies to the strategy, and apply
the `RoundNotes` that it returns.
"""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from fedcore._util.text import count, first_names
from fedcore.engine.feature import Feature
from fedcore.engine.round import Answered
from fedcore.engine.state import EndRequest
from fedcore.protocol.reasons import EndReason
from fedcore.protocol.strategy import NOTES, ORDER, RoundNotes
from fedcore.spec.quorum import sample_size

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from fedcore.engine.membership import Worker
    from fedcore.engine.round import Round
    from fedcore.engine.state import SharedState
    from fedcore.protocol.messages import UpdateReport
    from fedcore.spec import Spec

_LISTED = 10


class StrategyRounds(Feature):
    """Selects the workers that a request needs, fails the job if too many decline, and ends it when
    the strategy is done.
    """

    def __init__(self, state: SharedState) -> None:
        super().__init__(state)
        state.needs_initial_weights = False  # the strategy can create them
        self._notes = RoundNotes()
        self._clients = self._left_out = 0
        """Numbers of simulated clients that have contributed to the open round, and that were left
        out of it."""
        self._samples: dict[str, dict[str, int]] = {}
        """The sample count of each reply, by method and worker index, from the first round that
        needed all replies."""

    def restore(self, saved: Mapping[str, Any]) -> None:
        """Restore the sample counts, and apply the notes of the checkpoint."""
        self._samples = saved.get("strategy_samples", {})
        self.on_written(saved)

    def on_written(self, saved: Mapping[str, Any]) -> None:
        """Apply the strategy's notes on a new version: which workers the next round needs, whether
        to evaluate, and whether to stop.
        """
        state, notes = self.state, RoundNotes(**saved[NOTES])
        self._notes, trainers = notes, state.spec.workers.trainers
        state.is_model, state.server_metrics = notes.evaluate, notes.metrics
        if state.is_request_outdated:
            return
        state.needed = range(trainers) if notes.needs_all else notes.clients
        if notes.done is not None:
            state.early_success = EndRequest(EndReason.COMPLETED, notes.done)
        elif (
            notes.needs_all
            and state.spec.masking is not None
            and sample_size(state.spec.quorum, trainers) < trainers
        ):
            problem = (
                f"{notes.method}() needs every worker, but with secure aggregation they insist on "
                "quorum.workersPerRound"
            )
            state.stop(
                EndReason.STRATEGY_FAILED, f"{problem}; remove that, or request with partial=True"
            )

    def on_open(self, current: Round, sampled: Sequence[Worker]) -> None:  # noqa: ARG002 - the signature of the hook
        """Reset the counts."""
        self._clients = self._left_out = 0

    def on_accept(self, report: UpdateReport) -> None:
        """Count simulated clients."""
        self._clients += report.clients
        self._left_out += report.clients_rejected + report.clients_spent

    def check_open(self, current: Round) -> EndRequest | None:
        """Fail the job if too many workers have declined.

        Wait for the other answers first, so that one message names them all.
        """
        state, answers = self.state, current.participants
        refused = {
            index: one.reason
            for index, one in answers.items()
            if one.answered is Answered.DECLINED and one.reason.startswith("declined")
        }
        if state.needed is not None:
            rejected = (
                index for index, one in answers.items() if one.answered is Answered.EXHAUSTED
            )
            refused |= {
                index: f"its reply was rejected: {state.failures.describe_last(index)}"
                for index in rejected
            }
        if len(refused) <= (
            0 if state.needed is not None else state.spec.workers.trainers - state.required
        ):
            return None
        if not current.deadlines_missed and any(
            answers[one.index].answered is None
            for one in state.members.live()
            if one.index in answers
        ):
            return None
        listed = "; ".join(
            f"{self._name(index)}: {reason}" for index, reason in sorted(refused.items())[:_LISTED]
        )
        more = f"; and {len(refused) - _LISTED} more" if len(refused) > _LISTED else ""
        needs = "every client" if self._notes.needs_all else count(state.required, "client")
        return EndRequest(
            EndReason.STRATEGY_FAILED,
            f"{self._notes.method}() in round {current.number} needs {needs}: {listed}{more}",
        )

    def check_close(self, current: Round) -> EndRequest | None:
        """Fail the job if a request to all clients missed some, or if a client's sample count
        differs from its earlier reply.
        """
        method = self._notes.method
        if not self._notes.needs_all:
            return None
        if self._left_out:
            problem = (
                "needs every client, but the replies of "
                f"{count(self._left_out, 'simulated client')} are missing or were rejected"
            )
            return EndRequest(
                EndReason.STRATEGY_FAILED,
                f"{method}() in round {current.number} {problem}; see the workers' logs",
            )
        if method in {"train", "evaluate"}:  # a task may use other samples for these in each round
            return None
        samples = {str(index): current.results[index].samples for index in current.counted}
        samples = samples if self.state.spec.simulation is None else {"": current.samples}
        first = self._samples.setdefault(method, samples)
        if changed := [key for key in samples if samples[key] != first.get(key)]:
            key = changed[0]
            problem = (
                f"{self._name(int(key)) if key else 'the clients'} answered {method}() with "
                f"{count(samples[key], 'sample')}"
            )
            return EndRequest(
                EndReason.STRATEGY_FAILED,
                (
                    f"{problem}, but earlier with {first.get(key)}; restore the data, or start a "
                    "new run"
                ),
            )
        return None

    def describe_shortage(self) -> str:
        """Name the workers that the round cannot do without."""
        state = self.state
        counted = state.round.counted if state.round is not None and state.round_open else ()
        live = {worker.index for worker in state.members.live()}
        missing = [index for index in state.needed or () if index not in live] or [
            one for one in state.needed or () if one not in counted
        ]
        return (
            f"{self._notes.method}() needs "
            f"{first_names(list(dict.fromkeys(map(self._name, missing))), _LISTED)}"
            if missing
            else ""
        )

    def pin(self, changed: Spec) -> Spec:
        """Keep the number of workers, because the strategy has been told it."""
        return changed.model_copy(
            update={
                "workers": changed.workers.model_copy(
                    update={"replicas": self.state.spec.workers.replicas}
                )
            }
        )

    def save(self) -> dict[str, Any]:
        """Return the `StepOrder` for the strategy's next step, and the sample counts."""
        spec, current, replies = self.state.spec, self.state.round, {}
        if current is not None:
            own = [] if spec.simulation else sorted(current.counted)
            replies = {
                "samples": current.samples,
                "count": self._clients if spec.simulation else len(own),
                "clients": tuple(own),
                "client_samples": tuple(current.results[index].samples for index in own),
                "client_metrics": tuple(
                    current.results[index].values_or_nan for index in own if spec.masking is None
                ),
                "metrics": current.training.values_or_nan,
            }
        return {ORDER: asdict(spec.step_order) | replies, "strategy_samples": self._samples}

    def _name(self, index: int) -> str:
        return self.state.spec.workers.display_name(index, self.state.members.names.get(index))
