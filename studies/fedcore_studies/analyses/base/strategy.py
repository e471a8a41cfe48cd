"""The organizer's side of every analysis. Its whole state is the totals of all rounds so far."""

from __future__ import annotations

from copy import deepcopy
from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore._util.text import count
from fedcore.strategy import Request, Strategy, StrategyError
from fedcore_studies.analyses.base.result import AnalysisResult

if TYPE_CHECKING:
    from fedcore.strategy import Replies, StrategyContext
    from fedcore.tasks.task import Weights


class AnalysisStrategy(Strategy):
    """Runs a `fedcore_studies.analyses.base.analysis.Analysis` up to its next sum in each round."""

    def __init__(self, analysis: Any, context: StrategyContext) -> None:
        super().__init__(context)
        if context.parameters:
            raise StrategyError("move spec.strategy.parameters to spec.task.parameters")
        self._analysis = analysis
        self._next_step: Any = None

    def start(self, weights: Weights) -> Any:  # noqa: ARG002 - the signature of the method
        """Start without totals. ``weights`` is ignored."""
        return []

    def request(self, state: Any, round: int) -> Request:  # noqa: A002, ARG002 - as above
        """Ask all sites for the next sum."""
        name, arguments, zeros = self._next_step or self._replay(state)
        reply = zeros() | self._analysis.no_rows()
        return Request("sums", arguments, config={"sum": name}, reply=reply, reduce="sum")

    def update(self, state: Any, replies: Replies) -> Any:
        """Check that the totals cover the same rows as before, and pass them to the analysis."""
        state.append(dict(replies))
        for name in self._analysis.no_rows():
            if not np.array_equal(replies[name], state[0][name]):
                raise StrategyError(
                    "the sites or their tables changed during the analysis; start a new run"
                )
        self._next_step = self._replay(state)
        if isinstance(self._next_step, AnalysisResult):
            return self._analysis.publish(self._next_step, self.context.files)
        return state

    def finish(self, state: Any) -> None:
        """Fail, because there is no result yet."""
        raise StrategyError(
            f"the analysis has no result after {count(len(state), 'round')}; raise spec.rounds, or "
            "simplify the model"
        )

    def _replay(self, history: list[Weights]) -> Any:
        """Return the request or the result that follows these totals."""
        steps = self._analysis.run()
        try:
            request = next(steps)
            if history:
                self._analysis.read_rows(history[0])
            for totals in deepcopy(history):  # the analysis may change them
                request = steps.send(totals)
        except StopIteration as end:
            return end.value
        return request
