"""Run a ServerApp step by step.

It has a thread of its own, which waits whenever its strategy sends messages.
"""

from __future__ import annotations

import inspect
import sys
import threading
import traceback
from dataclasses import dataclass, replace
from functools import cache, wraps
from pathlib import Path
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any, ClassVar, NoReturn

from flwr.app import ArrayRecord, Context, MetricRecord, RecordDict
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import Strategy as FlowerStrategy
from flwr.serverapp.strategy import strategy_utils
from flwr.supercore.task_identity import TaskIdentity

from fedcore.integrations.flower.errors import FlowerAppError
from fedcore.integrations.flower.legacy import run_legacy_strategy
from fedcore.integrations.flower.project import FIRST_NODE_ID, RUN_ID, SERVER_ID
from fedcore.integrations.flower.records import numeric_metrics, to_weights
from fedcore.integrations.flower.stock import describe_strategy
from fedcore.spec.main_metric import TEST_PREFIX
from fedcore.tasks.errors import locate_frame

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from flwr.app import Message

    from fedcore.integrations.flower.project import FlowerProject
    from fedcore.integrations.flower.settings import ServerSettings
    from fedcore.tasks.task import Weights

_SUPPORTED = "a ServerApp must call strategy.start() once, or have a server_fn"
_STRATEGY_INSTEAD = "write other exchanges as a FedCore strategy (docs/guides/strategies.md)"


@dataclass(frozen=True, slots=True)
class Exchange:
    """Messages for which the strategy awaits replies."""

    method: str
    """``train`` or ``evaluate``."""
    messages: Sequence[Message]


@dataclass(frozen=True, slots=True)
class Finished:
    """The end of the ServerApp."""

    weights: Weights
    """The strategy's final arrays."""


class _Abandoned(BaseException):
    """Unwinds the ServerApp. It is no `Exception`, so that the app does not catch it."""


class ServerRun:
    """One run of a ServerApp. A process can have only one at a time.

    The caller's thread and the app's take turns. The app puts an event in a queue and waits, and
    the caller continues it by putting replies in another.

    Parameters
    ----------
    project : FlowerProject
    run_config : mapping
    nodes : int
        Number of nodes.
    initial : dict of ndarray, optional
        A node's initial arrays, for a strategy that has none.
    """

    current: ClassVar[ServerRun | None] = None
    settings: ServerSettings
    """The result of `begin`."""

    def __init__(
        self,
        project: FlowerProject,
        run_config: Mapping[str, Any],
        nodes: int,
        initial: Weights | None = None,
    ) -> None:
        """End any earlier run, load the app, and create its thread, which `begin` starts."""
        if ServerRun.current is not None:
            ServerRun.current.abandon()
        ServerRun.current = self
        self.node_ids = range(FIRST_NODE_ID, FIRST_NODE_ID + nodes)
        self.initial = initial or {}
        self.strategy: Any = None
        self.answered_exchanges = 0
        self.open_exchange: Exchange | None = None
        """The messages whose replies the app waits for."""
        self.metrics: dict[str, float] = {}
        """Results of the evaluations by the nodes and by ``evaluate_fn``, until the caller clears
        them."""
        self.server_evaluations: dict[int, dict[str, Any] | None] = {}
        """Results of ``evaluate_fn`` by round. It is not called for a round that is here."""
        self.is_in_strategy = False
        self._final_weights: Weights = {}
        self._events: SimpleQueue[ServerSettings | Exchange | Finished | BaseException] = (
            SimpleQueue()
        )
        self._replies: SimpleQueue[Sequence[Message] | None] = SimpleQueue()
        """None tells the app to end."""
        _patch_flower_to_intercept_strategies()
        app = project.load("serverapp")
        if not isinstance(app, ServerApp):
            raise FlowerAppError(
                f'"{project.components["serverapp"]}" is a {type(app).__name__}, not a ServerApp'
            )
        context = Context(RUN_ID, SERVER_ID, {}, RecordDict(), dict(run_config))
        self._thread = threading.Thread(
            target=self._run, args=(app, context), name="ServerApp", daemon=True
        )

    def begin(self) -> ServerSettings:
        """Run the app until it starts its strategy. Errors of the app pass through."""
        self._thread.start()
        settings: ServerSettings = self._next_event()
        self.settings = settings
        return settings

    def advance(self, replies: Sequence[Message] | None = None) -> Exchange | Finished:
        """Continue the app after `begin`, or with the replies to its last exchange.

        Errors of the app pass through.
        """
        if replies is not None:
            self.answered_exchanges += 1
        self._replies.put(replies or ())
        event: Exchange | Finished = self._next_event()
        self.open_exchange = event if isinstance(event, Exchange) else None
        return event

    def abandon(self) -> None:
        """End the app where it waits. Its ``finally`` blocks and its lifespan run."""
        # There is no thread if the constructor has failed to load the app.
        if hasattr(self, "_thread") and self._thread.is_alive():
            self._replies.put(None)
            self._thread.join()
        ServerRun.current = None

    def _next_event(self) -> Any:
        event = self._events.get()
        if isinstance(event, BaseException):
            self.abandon()
            raise event
        return event

    # -- in the app's thread -----------------------------------------------------------------------

    def _run(self, app: ServerApp, context: Context) -> None:
        try:
            app(_StrategyGrid(self), context)
            if self.strategy is None:
                problem = f"the ServerApp ended without starting a strategy; {_SUPPORTED}"
                self._events.put(FlowerAppError(problem))
            else:
                self._events.put(Finished(self._final_weights))
        except BaseException as error:  # noqa: BLE001 - raised again in the caller's thread
            self._events.put(error)

    def _wait(self, event: ServerSettings | Exchange | FlowerAppError) -> Sequence[Message]:
        """Hand an event to the caller's thread, and return the replies with which it continues."""
        self._events.put(event)
        replies = self._replies.get()
        if replies is None:
            # None means that the run is abandoned. Put it back, so that an app that catches the
            # exception and waits again is ended again.
            self._replies.put(None)
            raise _Abandoned
        return replies

    def refuse(self, problem: str) -> NoReturn:
        """End the run with an error that the app cannot catch."""
        self._wait(FlowerAppError(problem))
        raise _Abandoned

    def exchange(self, messages: Iterable[Message]) -> list[Message]:
        """Send messages, and return their replies."""
        messages = list(messages)
        if not messages:
            return []
        # A type may name an action after the method, as in ``train.custom``.
        methods = sorted({message.metadata.message_type.partition(".")[0] for message in messages})
        if methods not in (["train"], ["evaluate"]):
            self.refuse(
                "a strategy can send either train or evaluate messages at a time, not "
                f"{' and '.join(methods)}"
            )
        for message in messages:
            node_id = message.metadata.dst_node_id
            if node_id not in self.node_ids:
                self.refuse(f"the strategy sent a message to node {node_id}, which does not exist")
        return list(self._wait(Exchange(methods[0], messages)))

    def announce(self, strategy: Any, rounds: int, timeout: float | None, **changes: Any) -> None:
        """Report that the app starts a strategy, and wait until it may.

        ``changes`` are fields of `ServerSettings`.
        """
        if self.strategy is not None:
            self.refuse(f"the ServerApp started a second strategy; {_SUPPORTED}")
        self.strategy = strategy
        settings = describe_strategy(strategy, rounds, timeout)
        self._wait(replace(settings, **changes))

    def evaluate_on_server(
        self, server_round: int, evaluate: Callable[[], Mapping[str, Any] | None]
    ) -> dict[str, Any] | None:
        """Return the server's evaluation of a round, and add it to the metrics.

        ``evaluate`` is not called if the result is known from before a restart.
        """
        if server_round not in self.server_evaluations:
            result = evaluate()
            self.server_evaluations[server_round] = None if result is None else dict(result)
        evaluation = self.server_evaluations[server_round]
        self.metrics |= numeric_metrics(evaluation, TEST_PREFIX)
        return evaluation

    def start_strategy(
        self, start: Callable[..., Any], strategy: Any, *arguments: Any, **keywords: Any
    ) -> Any:
        """Call ``start``, the original method of a strategy, in place of the app.

        Announce the strategy first, record its evaluations, and keep its final arrays.
        """
        if self.is_in_strategy:  # an overriding method calls the inherited one
            return start(strategy, *arguments, **keywords)
        # Read the arguments by name, however the app has passed them.
        call = inspect.signature(start).bind(strategy, *arguments, **keywords)
        call.apply_defaults()
        # If an overriding method takes ``**kwargs``, only `call.kwargs` has those by their names.
        by_name = call.arguments | call.kwargs
        if not isinstance(by_name.get("num_rounds"), int):
            self.refuse(
                f"{type(strategy).__name__}.start() needs the argument num_rounds; name it in the "
                "method's signature, or pass it by keyword"
            )
        self.announce(
            strategy,
            by_name["num_rounds"],
            by_name.get("timeout"),
            has_should_stop=by_name.get("should_stop") is not None,
        )

        # Wrap the server's evaluation and the aggregation of the nodes' evaluations, to record
        # their metrics.
        evaluate_fn = call.arguments.get("evaluate_fn")
        if evaluate_fn is not None:
            call.arguments["evaluate_fn"] = self._recording_server_evaluations(evaluate_fn)
        strategy.aggregate_evaluate = self._recording_node_evaluations(strategy.aggregate_evaluate)
        self.is_in_strategy = True
        try:
            result = start(*call.args, **call.kwargs)
        finally:
            del strategy.aggregate_evaluate  # remove the wrapper, which hides the class's method
            self.is_in_strategy = False

        if not isinstance(getattr(result, "arrays", None), ArrayRecord):
            self.refuse(
                f"{type(strategy).__name__}.start() must return a Result, whose arrays are the "
                "final model"
            )
        # The result has no arrays if no round has aggregated any.
        final_arrays = result.arrays or by_name.get("initial_arrays") or ArrayRecord()
        self._final_weights = to_weights(final_arrays)
        return result

    def _recording_server_evaluations(
        self, evaluate_fn: Callable[[int, ArrayRecord], Any]
    ) -> Callable[[int, ArrayRecord], Any]:
        """Wrap the app's ``evaluate_fn``, so that its results are recorded for a restart."""
        rounds_before_restart = set(self.server_evaluations)

        def evaluate(server_round: int, arrays: ArrayRecord) -> Any:
            # A strategy may call it more than once in a round, and must get a new result each time.
            if server_round not in rounds_before_restart:
                self.server_evaluations.pop(server_round, None)
            result = self.evaluate_on_server(
                server_round, lambda: evaluate_fn(server_round, arrays)
            )
            return None if result is None else MetricRecord(result)

        return evaluate

    def _recording_node_evaluations(self, aggregate: Callable[..., Any]) -> Callable[..., Any]:
        def aggregate_evaluate(*arguments: Any, **keywords: Any) -> Any:
            metrics = aggregate(*arguments, **keywords)
            self.metrics |= numeric_metrics(metrics)
            return metrics

        return aggregate_evaluate

    def start_legacy_strategy(self, **components: Any) -> None:
        """Run what a ``server_fn`` has returned."""
        components.pop("grid", None)  # the messages go through `exchange`
        self._final_weights = run_legacy_strategy(self, **components)


class _StrategyGrid(Grid):  # type: ignore[misc]  # Flower is not installed where types are checked
    """A grid that only a running strategy can use, and only to list nodes and exchange messages."""

    def __init__(self, run: ServerRun) -> None:
        self._server = run

    def get_node_ids(self) -> list[int]:
        if not self._server.is_in_strategy:
            self._refuse("get_node_ids()")
        return list(self._server.node_ids)

    def send_and_receive(
        self,
        messages: Iterable[Message],
        *,
        timeout: float | None = None,  # noqa: ARG002 - that of start()
    ) -> list[Message]:
        if not self._server.is_in_strategy:
            self._refuse("send_and_receive()")
        return self._server.exchange(messages)

    @property
    def run(self) -> NoReturn:
        self._refuse("run")

    def set_run(self, *_: Any, **__: Any) -> NoReturn:
        self._refuse("set_run()")

    def create_message(self, *_: Any, **__: Any) -> NoReturn:
        self._refuse("create_message()")

    def push_messages(self, *_: Any, **__: Any) -> NoReturn:
        self._refuse("push_messages()")

    def pull_messages(self, *_: Any, **__: Any) -> NoReturn:
        self._refuse("pull_messages()")

    def _refuse(self, used: str) -> NoReturn:
        frame = locate_frame(traceback.extract_stack())
        where = "" if frame is None else f" at {Path(frame.filename).name}:{frame.lineno}"
        self._server.refuse(
            f"the ServerApp uses Grid.{used} directly{where}; {_SUPPORTED}; {_STRATEGY_INSTEAD}"
        )


def _current() -> ServerRun:
    if ServerRun.current is None:
        raise FlowerAppError(f"a strategy was started outside of the ServerApp; {_SUPPORTED}")
    return ServerRun.current


def _intercept_start(kind: type[Any], /, **_: Any) -> None:
    """Route ``start`` of a class of strategies and of its subclasses to the current run."""
    start = vars(kind).get("start")
    if start is not None:

        @wraps(start)
        def start_in_current_run(*arguments: Any, **keywords: Any) -> Any:
            return _current().start_strategy(start, *arguments, **keywords)

        kind.start = start_in_current_run
    for subclass in kind.__subclasses__():
        _intercept_start(subclass)


def _start_legacy_strategy(**components: Any) -> None:
    _current().start_legacy_strategy(**components)


def _send_and_receive(grid: Grid, messages: Iterable[Message], timeout: float) -> list[Message]:
    return list(grid.send_and_receive(messages, timeout=timeout))


@cache
def _patch_flower_to_intercept_strategies() -> None:
    """Patch Flower, once, so that it starts strategies in the current run."""
    # The Message API: the strategies that exist, and those that the app will define.
    _intercept_start(FlowerStrategy)
    FlowerStrategy.__init_subclass__ = classmethod(_intercept_start)
    # In Flower 1.47, strategies call a function that polls until each node has replied. It would
    # wait in vain, because an exchange ends with the round, and may have a single pooled reply.
    for module in (strategy_utils, sys.modules[FlowerStrategy.__module__]):
        vars(module)["send_and_receive"] = _send_and_receive
    # The legacy API: a ServerApp passes the result of its ``server_fn`` to ``start_grid``.
    server_app_module = sys.modules[ServerApp.__module__]
    vars(server_app_module)["start_grid"] = _start_legacy_strategy
    # A message cannot be created without the identity of its sender.
    TaskIdentity.task_id = 1
    TaskIdentity.run_id = RUN_ID
    TaskIdentity.node_id = SERVER_ID
