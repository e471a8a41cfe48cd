"""Strategies that others build on."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, cast

from fedcore._util.text import count
from fedcore.strategy.errors import StrategyError
from fedcore.strategy.strategy import Done, Replies, Request, Strategy, StrategyContext

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from fedcore.tasks.task import Weights


class FedAvg(Strategy):
    """Federated averaging, with the same bytes as a job without a strategy. Its state is the model.

    References
    ----------
    McMahan, Moore, Ramage, Hampson and Arcas, Communication-Efficient Learning of Deep Networks
    from Decentralized Data, AISTATS 2017, arXiv:1602.05629.
    """

    def request(self, state: Any, round: int) -> Request:  # noqa: A002, ARG002 - the signature of the method
        """Ask the clients to train the model."""
        return Request("train", state)

    def update(self, state: Any, replies: Replies) -> Any:  # noqa: ARG002 - as above
        """Return the mean of their models."""
        return dict(replies)


def chain(*stages: Callable[[StrategyContext], Strategy]) -> Callable[[StrategyContext], Strategy]:
    """Run strategies in sequence. Each starts from the ``weights`` of the previous one's `Done`.

    ``spec.rounds`` limits their rounds together. The job fails if it is reached before the last
    strategy has begun.

    Parameters
    ----------
    *stages : callable (StrategyContext) -> Strategy
        Subclasses of `Strategy`, or functions that create one.

    Returns
    -------
    callable (StrategyContext) -> Strategy
        An entrypoint for ``spec.strategy.entrypoint``.

    Raises
    ------
    TypeError
        There is no stage.
    """
    if not stages:
        raise TypeError("chain() needs at least one strategy")
    return partial(Chain, stages=stages)


class Chain(Strategy):
    """What `chain` creates.

    Its state has the position of the current stage, and the round and state of that stage.
    """

    def __init__(
        self, context: StrategyContext, stages: Sequence[Callable[[StrategyContext], Strategy]]
    ) -> None:
        super().__init__(context)
        self._stages = [stage(context) for stage in stages]
        self.called: dict[str, Any] = {}
        """The stages' methods that were called last, as ``request`` and ``update``. An error names
        them rather than those of the chain."""
        self.needs_each_reply = any(stage.needs_each_reply for stage in self._stages)  # type: ignore[misc]  # it depends on the stages

    def start(self, weights: Weights) -> Any:
        """Start the first stage from arrays of any shape and dtype."""
        return self._continue(0, 1, self._call("update", self._stages[0].start, weights))

    def request(self, state: Any, round: int) -> Request:  # noqa: A002, ARG002 - the signature of the method
        """Return the request of the current stage."""
        return cast(
            "Request",
            self._call(
                "request", self._stages[state["stage"]].request, state["state"], state["round"]
            ),
        )

    def update(self, state: Any, replies: Replies) -> Any:
        """Update the current stage, and start the next one if it is done."""
        result = self._call("update", self._stages[state["stage"]].update, state["state"], replies)
        return self._continue(state["stage"], state["round"] + 1, result)

    def finish(self, state: Any) -> Done | None:
        """Finish the last stage, or fail in an earlier one."""
        stage: Strategy = self._stages[state["stage"]]
        done = stage.finish(state["state"])
        if stage is not self._stages[-1]:
            raise StrategyError(
                f"{type(stage).__name__} was not done after "
                f"{count(self.context.rounds, 'round')}; raise spec.rounds, or let it return Done"
            )
        return done

    def _call(self, role: str, method: Callable[..., Any], *arguments: Any) -> Any:
        self.called[role] = method
        return method(*arguments)

    def _continue(self, position: int, round_number: int, state: Any) -> Any:
        while isinstance(state, Done) and position + 1 < len(self._stages):
            position, round_number = position + 1, 1
            state = self._call("update", self._stages[position].start, dict(state.weights))
        return (
            state
            if state is None or isinstance(state, Done)
            else {"stage": position, "round": round_number, "state": state}
        )
