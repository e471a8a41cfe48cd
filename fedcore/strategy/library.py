"""`FedAvg` and `chain`: the strategies that others build on."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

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
    """Runs strategies in sequence. `chain` creates it.

    Its state is a dict: ``stage`` is the position of the current stage, and ``round`` and ``state``
    are those of that stage.
    """

    def __init__(
        self, context: StrategyContext, stages: Sequence[Callable[[StrategyContext], Strategy]]
    ) -> None:
        super().__init__(context)
        self._stages = [stage(context) for stage in stages]
        self.last_called: dict[str, Any] = {}
        """The methods of stages that have made the latest ``request`` and the latest ``update`` of
        the state. An error names them rather than the methods of the chain."""
        self.needs_each_reply = any(stage.needs_each_reply for stage in self._stages)  # type: ignore[misc]  # it depends on the stages

    def start(self, weights: Weights) -> Any:
        """Start the first stage from these arrays."""
        stage_state = self._call("update", self._stages[0].start, weights)
        return self._next_state(position=0, round_number=1, stage_state=stage_state)

    def request(self, state: Any, round: int) -> Request:  # noqa: A002, ARG002 - the signature of the method
        """Return the request of the current stage."""
        stage = self._stages[state["stage"]]
        request: Request = self._call("request", stage.request, state["state"], state["round"])
        return request

    def update(self, state: Any, replies: Replies) -> Any:
        """Update the current stage, and start the next one if it is done."""
        stage = self._stages[state["stage"]]
        stage_state = self._call("update", stage.update, state["state"], replies)
        return self._next_state(state["stage"], state["round"] + 1, stage_state)

    def finish(self, state: Any) -> Done | None:
        """Finish the last stage, or fail in an earlier one."""
        stage: Strategy = self._stages[state["stage"]]
        done = stage.finish(state["state"])  # first, because it may raise a more specific error
        if stage is not self._stages[-1]:
            raise StrategyError(
                f"{type(stage).__name__} was not done after "
                f"{count(self.context.rounds, 'round')}; raise spec.rounds, or let it return Done"
            )
        return done

    def _call(self, role: str, method: Callable[..., Any], *arguments: Any) -> Any:
        self.last_called[role] = method
        return method(*arguments)

    def _next_state(self, position: int, round_number: int, stage_state: Any) -> Any:
        """Return the state of the chain, given what the stage at ``position`` has returned."""
        # A stage may be done as soon as it starts, so this can pass several stages.
        while isinstance(stage_state, Done) and position + 1 < len(self._stages):
            position += 1
            round_number = 1
            weights = dict(stage_state.weights)
            stage_state = self._call("update", self._stages[position].start, weights)
        # None is a mistake of the stage, which the step reports.
        if stage_state is None or isinstance(stage_state, Done):
            return stage_state
        return {"stage": position, "round": round_number, "state": stage_state}
