"""The coordinator's side of ``evaluation.baselines``: the last order asks each worker to train
alone and to compare.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from fedcore.engine.feature import Feature
from fedcore.protocol.events import BaselineMissing, SiteEvaluated
from fedcore.protocol.messages import Base, BaselineOrder, TaskKind
from fedcore.protocol.strategy import NOTES, RoundNotes

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from fedcore.engine.membership import Worker
    from fedcore.engine.round import Round
    from fedcore.engine.state import SharedState
    from fedcore.protocol.messages import ModelScore, TaskOrder, UpdateReport

_NOT_SENT = (
    "the site has not revealed it (reveal.comparison in its policy), or its worker cannot train "
    "alone"
)
_MAX_CONFIG_CHARS, _MARKUP_CHARS = 2**19, 80
"""Limit for the configs of all rounds, so that they fit into an order, and what XML-RPC adds to
each."""
_TOO_LONG = (
    f"the configs of the strategy's requests have more than {_MAX_CONFIG_CHARS // 1024} KiB "
    "together"
)


class BaselineComparison(Feature):
    """Retains the initial model and a strategy's configs, asks the workers to train the baselines,
    and records the scores they reveal.
    """

    def __init__(self, state: SharedState) -> None:
        super().__init__(state)
        self._start: Base | None = None
        self._configs: dict[str, str] | None = {}
        """See `BaselineOrder.configs`. None once they have become too long."""

    def on_written(self, saved: Mapping[str, Any]) -> None:
        """Note the config of the request that a strategy has made for the next round."""
        if NOTES not in saved or self._configs is None:
            return
        notes = RoundNotes(**saved[NOTES])
        if notes.done is None and notes.config != (
            self._configs[max(self._configs, key=int)] if self._configs else "{}"
        ):
            self._configs = self._configs | {str((self.state.version or 0) + 1): notes.config}
            if (
                sum(len(config) + _MARKUP_CHARS for config in self._configs.values())
                > _MAX_CONFIG_CHARS
            ):
                self._configs = None

    def on_open(self, current: Round, sampled: Sequence[Worker]) -> None:  # noqa: ARG002 - the signature of the hook
        """Restore the time limit, in case rounds were added during the baselines."""
        self.state.time_limit = None

    def retained(self) -> list[int]:
        """Return the initial model, once it exists."""
        return [] if self.state.model is None else [0]

    def on_final(self, kind: TaskKind) -> None:
        """Allow as much time for training alone as all rounds could have taken."""
        state = self.state
        state.time_limit = (
            state.spec.quorum.round_timeout_seconds * (state.current_round + 1)
            if kind is TaskKind.FINISH
            else None
        )
        for worker in state.members.live() if kind is TaskKind.FINISH else ():
            if worker.trains and TaskKind.FINISH not in worker.kinds:
                state.record(
                    BaselineMissing(
                        model="alone",
                        site=self._name(worker),
                        reason="its worker cannot train alone",
                    )
                )

    def on_order(self, worker: Worker, order: TaskOrder) -> TaskOrder:  # noqa: ARG002 - the signature of the hook
        """Add the `BaselineOrder` to the ``finish`` order."""
        # The initial model may already have reached the target.
        start = self._start if order.round else order.base
        if order.kind is not TaskKind.FINISH or start is None or self._configs is None:
            return order
        spec = self.state.spec
        main = spec.evaluation.model_dump(include={"metric", "mode"})
        baseline = BaselineOrder(
            start=start,
            rounds=order.round,
            epochs=spec.workload.epochs,
            configs=self._configs or None,
            **main,
        )
        return order.model_copy(update={"baseline": baseline})

    def on_finished(self, worker: Worker, report: UpdateReport) -> None:
        """Record a worker's scores.

        It can report only on its own data, unless it simulates clients.
        """
        state, name = self.state, self._name(worker)
        if self._configs is None:
            state.record(
                BaselineMissing(
                    model="alone", site=None if state.spec.simulation else name, reason=_TOO_LONG
                )
            )
            return
        if state.spec.simulation is None:
            own = {score.model: score for score in report.scores if score.model != "pooled"}
            for score in own.values():
                self._record(score, name if score.model == "alone" else None, name)
            if "alone" not in own:
                state.record(
                    BaselineMissing(
                        model="alone", site=name, reason=report.baseline_problem or _NOT_SENT
                    )
                )
            return
        for score in report.scores:
            self._record(
                score,
                *(
                    None if index is None else f"client-{index}"
                    for index in (score.trained_on, score.evaluated_on)
                ),
            )
        if report.baseline_problem:
            state.record(
                BaselineMissing(
                    model="pooled" if report.scores else "alone", reason=report.baseline_problem
                )
            )

    def _record(self, score: ModelScore, trained_on: str | None, site: str | None) -> None:
        fields = score.model_dump(include={"model", "samples", "metrics"})
        fields |= {"intervals": score.intervals or None, "differences": score.differences or None}
        self.state.record(
            SiteEvaluated(
                version=self.state.current_round, trained_on=trained_on, site=site, **fields
            )
        )

    def _name(self, worker: Worker) -> str:
        return self.state.spec.workers.display_name(worker.index, worker.name)

    def save(self) -> dict[str, Any]:
        """Save the description of the initial model, which workers download to train the baselines,
        and the configs.
        """
        if self.state.model is not None and self.state.version == 0:
            self._start = self.state.model.to_wire()
        return {
            "baseline_start": None if self._start is None else self._start.model_dump(mode="json"),
            "baseline_configs": self._configs,
        }

    def restore(self, saved: Mapping[str, Any]) -> None:
        """Restore the description of the initial model, and the configs."""
        if saved.get("baseline_start"):
            self._start = Base.model_validate(saved["baseline_start"])
        self._configs = saved.get("baseline_configs", {})
        self.on_written(saved)
