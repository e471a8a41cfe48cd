"""The entrypoints of a Flower app's strategy.

Each exchange of messages between the ServerApp and its nodes is one round.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any, ClassVar, TypeAlias

import numpy as np
from flwr.app import ArrayRecord, Error, Message, MetricRecord, RecordDict

from fedcore._util.process.log import log_event
from fedcore._util.text import count
from fedcore.integrations.flower.errors import FlowerAppError
from fedcore.integrations.flower.legacy import WEIGHTED_BY, legacy_metrics, legacy_reply
from fedcore.integrations.flower.project import FIRST_NODE_ID, FlowerProject
from fedcore.integrations.flower.records import (
    EVALUATION_PREFIX,
    RecordPacker,
    decode_packed,
    nest_metrics,
    restore_training,
    to_record,
    to_weights,
    unpack_records,
)
from fedcore.integrations.flower.server_app import Exchange, Finished, ServerRun
from fedcore.integrations.flower.stock import own_function
from fedcore.integrations.flower.versions import check_flwr_version
from fedcore.strategy import Done, Replies, Request, Strategy
from fedcore.tasks.seeds import seeded

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from fedcore.integrations.flower.settings import ServerSettings
    from fedcore.tasks.task import Weights

_LENGTH_BYTES = 8
_Report: TypeAlias = "tuple[int, Mapping[str, float]]"
"""The number of examples and the flat metrics of one node, or of all together."""


class _ServerAppStrategy(Strategy):
    """Drives a `ServerRun`, which outlives the instances of this class, and so does the exchange
    that it waits for.
    """

    run: ServerRun
    pending: ClassVar[dict[str, Any]] = {}
    """The ``settings`` of the current run, and its open ``exchange``."""

    def finish(self, state: Any) -> Done:  # noqa: ARG002 - the signature of the method
        """Fail, because the strategy has not ended."""
        raise FlowerAppError(
            "the strategy sends messages more often than once for training and once for "
            "evaluation in each of its rounds"
        )

    def _begin(self, initial: Weights, tested: Mapping[int, Any]) -> Exchange | Finished:
        """Run the app from its beginning to its first exchange."""
        context = self.context
        check_flwr_version()
        project = FlowerProject.find()
        with seeded("ServerApp", context.seed):
            self.run = ServerRun(
                project, project.run_config(context.task_parameters), context.clients, initial
            )
            self.run.tested.update(tested)
            settings = self.pending["settings"] = self.run.begin()
            if context.parameters.get("settings") != settings.summarize(
                context.clients, needs_each_reply=self.needs_each_reply
            ):
                raise FlowerAppError(
                    "the job does not match the ServerApp's strategy, rounds or samples; create "
                    "it from the app again"
                )
            return self._advance(None)

    def _advance(self, replies: list[Message] | None) -> Exchange | Finished:
        """Continue the app.

        Its metrics are reported with the model that has been evaluated by both the server and the
        nodes.
        """
        was_training = replies is not None and self._exchange.method == "train"
        event = self.pending["exchange"] = self.run.advance(replies)
        self.context.metrics.clear()
        if not (was_training and isinstance(event, Exchange) and event.method == "evaluate"):
            self.context.metrics.update(self.run.metrics)
            self.run.metrics.clear()
        return event

    def _attach(self, exchanges: int) -> bool:
        """Return whether this process has a run that has got the replies to this many exchanges."""
        if ServerRun.current is None or ServerRun.current.exchanges != exchanges:
            return False
        self.run = ServerRun.current
        return True

    @property
    def _exchange(self) -> Exchange:
        exchange: Exchange = self.pending["exchange"]
        return exchange


class StockFedAvg(_ServerAppStrategy):
    """Runs a ServerApp with stock FedAvg.

    FedCore samples the nodes and takes the mean, which the app gets as the reply of one node.

    A function with which the app aggregates metrics gets those of each node instead, unless they
    are hidden from the coordinator. The state has the model and the metrics of all rounds. After a
    restart, the app runs again and gets those replies without any training.
    """

    def start(self, weights: Weights) -> Any:
        """Start the app.

        ``weights`` has a node's initial arrays of any shape and dtype, if the app needs them.
        """
        event = self._begin(weights, {})
        assert isinstance(event, Exchange)
        return {"model": to_weights(_model(event)), "history": [], "tested": self.run.tested}

    def request(self, state: Any, round: int) -> Request:  # noqa: A002, ARG002 - the signature of the method
        """Ask for the app's next training or evaluation."""
        self._catch_up(state)
        exchange, packer = self._exchange, RecordPacker()
        message = _pack(exchange.messages[0], packer, by_name=True)
        config = {
            "message": json.dumps(message),
            "weighted_by": getattr(self.run.strategy, "weighted_by_key", WEIGHTED_BY),
        }
        settings: ServerSettings = self.pending["settings"]
        train, evaluate = settings.sample_sizes(self.context.clients)
        if len(exchange.messages) != (planned := train if exchange.method == "train" else evaluate):
            raise FlowerAppError(
                f"the app's FedAvg now samples {count(len(exchange.messages), 'node')} to "
                f"{exchange.method}, but it started with {planned}; to change a fraction or a "
                "minimum during the run, use an empty subclass of FedAvg"
            )
        if exchange.method == "train":
            return Request(
                "train", state["model"], extra=packer.blobs, config=config, evaluate=False
            )
        reply = {"samples": np.zeros(1, np.int64)}
        return Request(
            "evaluate",
            state["model"],
            extra=packer.blobs,
            config=config,
            reply=reply,
            reduce="sum",
            partial=evaluate <= train,
        )

    def update(self, state: Any, replies: Replies) -> Any:
        """Give the app the mean of the replies."""
        model, history = state["model"], state["history"]
        self._catch_up(state)
        # A simulation would go on.
        if not self.pending["settings"].accepts_failures and replies.count < len(
            self._exchange.messages
        ):
            raise FlowerAppError(
                f"only {replies.count} of {len(self._exchange.messages)} nodes have replied, and "
                "accept_failures is False"
            )
        if self._exchange.method == "train":
            model, samples = {name: replies[name] for name in model}, replies.samples
        else:
            samples = int(replies["samples"][0])
        pooled, nodes = (
            (samples, self._restore_names(replies.metrics)),
            self._reports_of_nodes(replies),
        )
        if isinstance(self._answer(model, pooled, nodes), Finished):
            return Done(model, evaluate=False)
        return {"model": model, "history": [*history, (pooled, nodes)], "tested": self.run.tested}

    def _restore_names(self, reported: Mapping[str, float]) -> dict[str, float]:
        if self._exchange.method == "train":
            return restore_training(reported)
        return {name.removeprefix(EVALUATION_PREFIX): value for name, value in reported.items()}

    def _reports_of_nodes(self, replies: Replies) -> list[_Report]:
        """Return what each node has reported, if the app has a function for that and the
        coordinator knows it.
        """
        method = self._exchange.method
        if own_function(self.run.strategy, method) is None:
            return []
        if replies.client_samples is None or replies.client_metrics is None:
            log_event(
                "flower_metrics_pooled",
                at="warning",
                message=self.pending["settings"].hidden_replies_note,
            )
            return []
        reports = zip(replies.client_samples, replies.client_metrics, strict=True)
        # A node that is outside the sample of an evaluation, or has no examples, answers without
        # metrics.
        return [
            (samples, self._restore_names(metrics))
            for samples, metrics in reports
            if metrics or method == "train"
        ]

    def _catch_up(self, state: Any) -> None:
        """Run the app again up to this state, unless this process already has it there."""
        if not self._attach(len(state["history"])):
            self._begin(state["model"], state["tested"])
            for pooled, nodes in state["history"]:
                self._answer(state["model"], pooled, nodes)

    def _answer(
        self, model: Weights, pooled: _Report, nodes: Sequence[_Report]
    ) -> Exchange | Finished:
        """Continue the app with the result of its exchange."""
        if pooled[0] and (name := own_function(self.run.strategy, self._exchange.method)):
            self._redirect_function(name, nodes or [pooled])
        return self._advance(self._pooled(model, *pooled))

    def _redirect_function(self, name: str, reports: Sequence[_Report]) -> None:
        """Have the next call of the strategy's function for metrics get these reports, in place of
        the pooled reply.
        """
        strategy, arguments = self.run.strategy, tuple[Any, ...]()
        function = getattr(strategy, name)
        if hasattr(strategy, "weighted_by_key"):
            arguments = [self._records(*report) for report in reports], strategy.weighted_by_key
        else:
            arguments = (
                [
                    (samples, legacy_metrics(self._exchange.method, metrics))
                    for samples, metrics in reports
                ],
            )

        def call(*_: Any) -> Any:
            setattr(strategy, name, function)
            try:
                return function(*arguments)
            except KeyError as error:
                raise FlowerAppError(
                    f"{name} needs {error}, but with stock FedAvg it gets only the numbers that "
                    "the nodes reveal, in a record named "
                    '"metrics"; to get whole replies, use an empty subclass of FedAvg'
                ) from error

        setattr(strategy, name, call)

    def _records(self, samples: int, metrics: Mapping[str, float]) -> RecordDict:
        return RecordDict(
            {
                "metrics": MetricRecord(
                    nest_metrics(metrics) | {self.run.strategy.weighted_by_key: samples}
                )
            }
        )

    def _pooled(self, model: Weights, samples: int, metrics: Mapping[str, float]) -> list[Message]:
        exchange, strategy = self._exchange, self.run.strategy
        if not samples:
            return []
        if hasattr(strategy, "weighted_by_key"):
            content = self._records(samples, metrics)
            if exchange.method == "train":
                content["arrays"] = to_record(model)
        else:
            content = legacy_reply(exchange.method, model, samples, metrics)
        return [Message(content, reply_to=exchange.messages[0])]


class AnyStrategy(_ServerAppStrategy):
    """Runs a ServerApp with any strategy, which selects the nodes and gets each reply.

    Its state is in its objects, so it cannot resume.
    """

    needs_each_reply = True

    def start(self, weights: Weights) -> Any:
        """Start the app.

        ``weights`` has a node's initial arrays of any shape and dtype, if the app needs them.
        """
        return self._state(self._begin(weights, {}))

    def request(self, state: Any, round: int) -> Request:  # noqa: A002, ARG002 - the signature of the method
        """Send the app's messages. Arrays that several of them have are sent once."""
        self._require_run(state)
        exchange, record = self._exchange, _model(self._exchange)
        model = to_weights(record)
        # They cannot be stored as a global model.
        if not all(np.isfinite(array).all() for array in model.values()):
            model, record = {}, ArrayRecord()
        packer = RecordPacker(record)
        messages: dict[int, list[Any]] = {}
        for message in exchange.messages:
            messages.setdefault(_index(message), []).append(_pack(message, packer))
        return Request(
            exchange.method,
            model,
            extra=packer.blobs,
            config={"messages": json.dumps(messages)},
            reply={"replies": np.zeros(0, np.uint8)},
            reduce="concat",
            clients=list(messages),
            evaluate=False,
        )

    def update(self, state: Any, replies: Replies) -> Any:
        """Give the app each reply, in the order of the nodes."""
        self._require_run(state)
        return self._state(self._advance(list(self._unpack(replies))))

    def _require_run(self, state: Any) -> None:
        if not self._attach(state["exchanges"]):
            raise FlowerAppError(
                "a Flower strategy other than stock FedAvg cannot resume after a restart; start a "
                "new run"
            )

    def _unpack(self, replies: Replies) -> Iterator[Message]:
        rest = replies["replies"]
        for index in replies.clients or ():
            end = _LENGTH_BYTES + int.from_bytes(rest[:_LENGTH_BYTES].tobytes(), "little")
            (answers, blobs), rest = decode_packed(rest[_LENGTH_BYTES:end]), rest[end:]
            sent = [message for message in self._exchange.messages if _index(message) == index]
            for message, answer in zip(sent, answers, strict=True):
                body = (
                    unpack_records(answer["content"], blobs, {})
                    if "content" in answer
                    else Error(answer["code"], answer["reason"])
                )
                yield Message(body, reply_to=message)
        if rest.size:  # so that no node can answer for the next one
            raise FlowerAppError("the reply of a node is malformed")

    def _state(self, event: Exchange | Finished) -> Any:
        return (
            Done(event.weights, evaluate=False)
            if isinstance(event, Finished)
            else {"exchanges": self.run.exchanges}
        )


def _model(exchange: Exchange) -> ArrayRecord:
    return next(iter(exchange.messages[0].content.array_records.values()), ArrayRecord())


def _index(message: Message) -> int:
    return int(message.metadata.dst_node_id) - FIRST_NODE_ID


def _pack(message: Message, packer: RecordPacker, *, by_name: bool = False) -> dict[str, Any]:
    content = packer.pack(message.content, by_name=by_name)
    return {
        "type": message.metadata.message_type,
        "group": message.metadata.group_id,
        "content": content,
    }
