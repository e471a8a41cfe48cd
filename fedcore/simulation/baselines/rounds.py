"""The coordinator's side of ``evaluation.baselines``.

The last order asks each worker to train alone, and to compare the result with the global model.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from fedcore.engine.feature import RETAINED, Feature
from fedcore.protocol.events import BaselineMissing, SiteEvaluated
from fedcore.protocol.messages import Base, BaselineOrder, OrderKind
from fedcore.protocol.strategy import NOTES, RoundNotes

if TYPE_CHECKING:
    from collections.abc import Mapping

    from fedcore.engine.membership import Worker
    from fedcore.engine.round import Round
    from fedcore.engine.state import SharedState
    from fedcore.protocol.messages import ModelScore, Order, ReportContent

_NOT_SENT = (
    "the site has not revealed it (reveal.comparison in its policy), or its worker cannot train "
    "alone"
)
_MAX_CONFIG_CHARS = 2**19
"""Limit for the configs of all rounds, so that they fit into an order."""
_XMLRPC_CHARS_PER_CONFIG = 80
"""What XML-RPC adds to each config."""
_TOO_LONG = (
    f"the configs of the strategy's requests have more than {_MAX_CONFIG_CHARS // 1024} KiB "
    "together"
)


class BaselineComparison(Feature):
    """Asks the workers to train the baselines, and records the scores that they reveal.

    For that, it retains the initial model and the configs of a strategy's requests.
    """

    def __init__(self, state: SharedState) -> None:
        super().__init__(state)
        self._start: Base | None = None
        self._configs: dict[str, str] | None = {}
        """See `BaselineOrder.configs`. None once they have become too long."""

    def on_committed(self, saved: Mapping[str, Any]) -> None:
        """Note the config of a strategy's request for the next round, if it has changed.

        ``saved`` holds the entries of the new checkpoint, which include `NOTES` only in a job with
        a strategy. ``_configs`` maps the number of a round, as text, to its config in JSON, and is
        None once the configs have become too long.
        """
        if NOTES not in saved or self._configs is None:
            return
        notes = RoundNotes(**saved[NOTES])
        latest_config = "{}"
        if self._configs:
            latest_round = max(self._configs, key=int)
            latest_config = self._configs[latest_round]
        # There is nothing to note if the strategy has ended, or if its config is unchanged.
        if notes.done is not None or notes.config == latest_config:
            return

        next_round = (self.state.version or 0) + 1
        # Make a new dict, because a checkpoint may still refer to the old one.
        configs = self._configs | {str(next_round): notes.config}
        # All configs must fit into one order. None records that they have become too long.
        total_chars = sum(len(config) + _XMLRPC_CHARS_PER_CONFIG for config in configs.values())
        self._configs = configs if total_chars <= _MAX_CONFIG_CHARS else None

    def on_open(self, current: Round) -> None:  # noqa: ARG002 - the signature of the hook
        """Restore the time limit, in case rounds were added during the baselines."""
        self.state.time_limit = None

    def on_final(self, kind: OrderKind) -> None:
        """Set the time limit for training alone, and record the workers that cannot do that."""
        state = self.state
        if kind is not OrderKind.FINISH:
            state.time_limit = None
            return
        # Allow as much time as all rounds and the final evaluation could have taken.
        state.time_limit = state.spec.quorum.timeout_seconds * (state.current_round + 1)
        for worker in state.members.live():
            if worker.trains and OrderKind.FINISH not in worker.kinds:
                site = state.display_name(worker.index)
                self._record_missing(site, "its worker cannot train alone")

    def on_order(self, worker: Worker, order: Order) -> Order:  # noqa: ARG002 - the signature of the hook
        """Add the `BaselineOrder` to the ``finish`` order."""
        # The baselines start from the initial model. If the job ends in round 0, because that model
        # has already reached the target, it is the model of this very order.
        start = order.base if order.round == 0 else self._start
        if order.kind is not OrderKind.FINISH or start is None or self._configs is None:
            return order
        spec = self.state.spec
        baseline = BaselineOrder(
            start=start,
            rounds=order.round,
            epochs=spec.workload.epochs,
            configs=self._configs or None,
            metric=spec.evaluation.metric,
            mode=spec.evaluation.mode,
        )
        return order.model_copy(update={"baseline": baseline})

    def on_accept(self, worker: Worker, kind: OrderKind, content: ReportContent) -> None:
        """Record the scores in the report of a ``finish`` order."""
        if kind is not OrderKind.FINISH:
            return
        simulates = self.state.spec.simulation is not None
        site = None if simulates else self.state.display_name(worker.index)
        if self._configs is None:
            self._record_missing(site, _TOO_LONG)
        elif site is None:
            self._record_simulated_scores(content)
        else:
            self._record_site_scores(site, content)

    def _record_site_scores(self, site: str, content: ReportContent) -> None:
        # A site can report only on its own data: one score for each model, and no pooled one.
        scores = {score.model: score for score in content.scores if score.model != "pooled"}
        for score in scores.values():
            trained_on = site if score.model == "alone" else None
            self._record_score(score, trained_on, site)
        if "alone" not in scores:
            self._record_missing(site, content.baseline_problem or _NOT_SENT)

    def _record_simulated_scores(self, content: ReportContent) -> None:
        for score in content.scores:
            self._record_score(
                score, _client_name(score.trained_on), _client_name(score.evaluated_on)
            )
        if content.baseline_problem:
            # If there are scores, the clients have trained alone, and the pooled model is missing.
            model = "pooled" if content.scores else "alone"
            self.state.record(BaselineMissing(model=model, reason=content.baseline_problem))

    def _record_score(self, score: ModelScore, trained_on: str | None, site: str | None) -> None:
        self.state.record(
            SiteEvaluated(
                version=self.state.current_round,
                model=score.model,
                trained_on=trained_on,
                site=site,
                samples=score.samples,
                metrics=score.metrics,
                intervals=score.intervals or None,
                differences=score.differences or None,
            )
        )

    def _record_missing(self, site: str | None, reason: str) -> None:
        self.state.record(BaselineMissing(model="alone", site=site, reason=reason))

    def save(self) -> dict[str, Any]:
        """Save the configs, and retain and describe the initial model, which workers download."""
        model = self.state.model
        if model is not None and model.version == 0:
            self._start = model.to_wire()
        start = None if self._start is None else self._start.model_dump(mode="json")
        entries: dict[str, Any] = {"baseline_start": start, "baseline_configs": self._configs}
        if model is not None:
            entries[RETAINED] = [0]
        return entries

    def restore(self, saved: Mapping[str, Any]) -> None:
        """Restore the description of the initial model, and the configs."""
        if saved.get("baseline_start"):
            self._start = Base.model_validate(saved["baseline_start"])
        self._configs = saved.get("baseline_configs", {})
        self.on_committed(saved)


def _client_name(index: int | None) -> str | None:
    return None if index is None else f"client-{index}"
