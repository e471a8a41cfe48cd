"""The entrypoints of a Flower app's strategy.

Each exchange of messages between the ServerApp and its nodes is one round.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any, TypeAlias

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
    split_first_reply,
    to_record,
    to_weights,
    unpack_records,
)
from fedcore.integrations.flower.server_app import Exchange, Finished, ServerRun
from fedcore.integrations.flower.stock import custom_metrics_function
from fedcore.integrations.flower.versions import check_flwr_version
from fedcore.strategy import Done, Replies, Request, Strategy
from fedcore.tasks.seeds import seeded

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from fedcore.tasks.task import Weights

_Report: TypeAlias = "tuple[int, Mapping[str, float]]"
"""The number of examples and the flat metrics of one node, or of all together."""


class _ServerAppStrategy(Strategy):
    """Drives a `ServerRun`, which outlives the instances of this class."""

    run: ServerRun

    def finish(self, state: Any) -> Done:  # noqa: ARG002 - the signature of the method
        """Fail, because the strategy has not ended."""
        raise FlowerAppError(
            "the strategy sends messages more often than once for training and once for "
            "evaluation in each of its rounds"
        )

    def _begin(self, initial: Weights, evaluations: Mapping[int, Any]) -> Exchange | Finished:
        """Run the app from its beginning to its first exchange.

        ``evaluations`` has the server's evaluations from before a restart, by round.
        """
        context = self.context
        check_flwr_version()
        project = FlowerProject.find()
        with seeded("ServerApp", context.seed):
            run_config = project.run_config(context.task_parameters)
            self.run = ServerRun(project, run_config, context.clients, initial)
            self.run.server_evaluations.update(evaluations)
            settings = self.run.begin()  # the app runs until it starts its strategy
            summary = settings.summarize(context.clients, needs_each_reply=self.needs_each_reply)
            # The job recorded a summary of the settings when it was created from the app.
            if summary != context.parameters.get("settings"):
                raise FlowerAppError(
                    "the job does not match the ServerApp's strategy, rounds or samples; create "
                    "it from the app again"
                )
            return self._advance(replies=None)  # there is no exchange to answer yet

    def _advance(self, replies: list[Message] | None) -> Exchange | Finished:
        """Continue the app with the replies to its open exchange, if any; report its metrics."""
        has_trained = replies is not None and self._exchange.method == "train"
        event = self.run.advance(replies)
        will_evaluate = isinstance(event, Exchange) and event.method == "evaluate"
        self.context.metrics.clear()
        # Between a training and its evaluation by the nodes, leave the metrics in the run. The
        # server's metrics of the new model are then reported together with those of the nodes.
        if not (has_trained and will_evaluate):
            self.context.metrics.update(self.run.metrics)
            self.run.metrics.clear()
        return event

    def _adopt_current_run(self, answered_exchanges: int) -> bool:
        """Take over this process's run if it has got exactly that far; return whether it has."""
        run = ServerRun.current
        if run is None or run.answered_exchanges != answered_exchanges:
            return False
        self.run = run
        return True

    @property
    def _exchange(self) -> Exchange:
        assert self.run.open_exchange is not None
        return self.run.open_exchange


class StockFedAvg(_ServerAppStrategy):
    """Runs a ServerApp with stock FedAvg.

    FedCore samples the nodes and takes the mean, which the app gets as the reply of one node.

    A function with which the app aggregates metrics gets those of each node instead, unless they
    are hidden from the coordinator.

    The state has the ``model``, the server's evaluations as ``tested``, and a ``history`` with the
    pooled report and the nodes' reports of each exchange. After a restart, the app runs again and
    gets those as replies, without any training.
    """

    def start(self, weights: Weights) -> Any:
        """Start the app.

        ``weights`` has a node's initial arrays, if the app needs them.
        """
        event = self._begin(weights, {})
        assert isinstance(event, Exchange)
        return self._state(to_weights(_model_arrays(event)), history=[])

    def request(self, state: Any, round: int) -> Request:  # noqa: A002, ARG002 - the signature of the method
        """Ask for the app's next training or evaluation."""
        self._replay_app_up_to(state)
        exchange = self._exchange
        # FedAvg sends the same to all nodes. Its arrays are the model, which they download anyway,
        # so only the names of the arrays are packed.
        packer = RecordPacker()
        message = _pack(exchange.messages[0], packer, by_name=True)
        config = {
            "message": json.dumps(message),
            "weighted_by": getattr(self.run.strategy, "weighted_by_key", WEIGHTED_BY),
        }

        # FedCore samples the nodes, with the sizes that the job was created with.
        train_size, evaluate_size = self.run.settings.sample_sizes(self.context.clients)
        planned_size = train_size if exchange.method == "train" else evaluate_size
        if len(exchange.messages) != planned_size:
            raise FlowerAppError(
                f"the app's FedAvg now samples {count(len(exchange.messages), 'node')} to "
                f"{exchange.method}, but it started with {planned_size}; to change a fraction or a "
                "minimum during the run, use an empty subclass of FedAvg"
            )

        model = state["model"]
        if exchange.method == "train":
            return Request("train", model, extra=packer.blobs, config=config, evaluate=False)
        return Request(
            "evaluate",
            model,
            extra=packer.blobs,
            config=config,
            # The form of a reply: each node returns its number of examples.
            reply={"samples": np.zeros(1, np.int64)},
            reduce="sum",
            # `partial` lets the round ask only the job's sample, which has the size for training.
            # If more nodes evaluate, all are asked.
            partial=evaluate_size <= train_size,
        )

    def update(self, state: Any, replies: Replies) -> Any:
        """Give the app the mean of the replies."""
        self._replay_app_up_to(state)
        # Enforce the app's accept_failures=False. The job's quorum is not enough for that in a
        # simulation, which goes on without rejected clients.
        asked = len(self._exchange.messages)
        if replies.count < asked and not self.run.settings.accepts_failures:
            raise FlowerAppError(
                f"only {replies.count} of {asked} nodes have replied, and accept_failures is False"
            )
        if self._exchange.method == "train":
            model = {name: replies[name] for name in state["model"]}
            samples = replies.samples
        else:
            model = state["model"]
            samples = int(replies["samples"][0])
        # A report is a number of samples and the metrics. The history keeps the reports, so that
        # the app can be replayed after a restart.
        pooled_report = (samples, self._with_app_metric_names(replies.metrics))
        node_reports = self._node_reports(replies)
        event = self._continue_app(model, pooled_report, node_reports)
        if isinstance(event, Finished):
            return Done(model, evaluate=False)
        return self._state(model, [*state["history"], (pooled_report, node_reports)])

    def _state(self, model: Weights, history: list[Any]) -> dict[str, Any]:
        return {"model": model, "history": history, "tested": self.run.server_evaluations}

    def _with_app_metric_names(self, reported: Mapping[str, float]) -> dict[str, float]:
        """Return metrics under the names that the ClientApp has given them."""
        if self._exchange.method == "train":
            return restore_training(reported)
        return {name.removeprefix(EVALUATION_PREFIX): value for name, value in reported.items()}

    def _node_reports(self, replies: Replies) -> list[_Report]:
        """Return each node's report, or none if the app does not need them or they are hidden."""
        method = self._exchange.method
        if custom_metrics_function(self.run.strategy, method) is None:
            return []
        if replies.client_samples is None or replies.client_metrics is None:
            note = self.run.settings.hidden_replies_note
            log_event("flower_metrics_pooled", at="warning", message=note)
            return []
        reports = zip(replies.client_samples, replies.client_metrics, strict=True)
        # A node that is outside the sample of an evaluation, or has no examples, answers without
        # metrics.
        return [
            (samples, self._with_app_metric_names(metrics))
            for samples, metrics in reports
            if metrics or method == "train"
        ]

    def _replay_app_up_to(self, state: Any) -> None:
        """Run the app again up to this state, unless this process already has it there."""
        if self._adopt_current_run(len(state["history"])):
            return
        self._begin(state["model"], state["tested"])
        # That function may remember the arrays of earlier rounds, or what ``evaluate_fn`` has
        # stored. A replay has neither, so it could stop after another round.
        if state["history"] and self.run.settings.has_should_stop:
            raise FlowerAppError(
                "an app with should_stop cannot resume after a restart; start a new run"
            )
        for pooled_report, node_reports in state["history"]:
            self._continue_app(state["model"], pooled_report, node_reports)

    def _continue_app(
        self, model: Weights, pooled_report: _Report, node_reports: Sequence[_Report]
    ) -> Exchange | Finished:
        """Continue the app with the result of its exchange, as the reply of one node."""
        samples, metrics = pooled_report
        if not samples:
            return self._advance([])
        function_name = custom_metrics_function(self.run.strategy, self._exchange.method)
        if function_name is not None:
            self._redirect_metrics_function(function_name, node_reports or [pooled_report])
        return self._advance([self._pooled_reply(model, samples, metrics)])

    def _redirect_metrics_function(self, name: str, reports: Sequence[_Report]) -> None:
        """Make the next call of the app's function for metrics get these reports.

        The strategy, which holds the function as the attribute ``name``, would pass it only the
        pooled reply.
        """
        strategy = self.run.strategy
        function = getattr(strategy, name)
        arguments: list[Any]
        if _uses_message_api(strategy):
            records = [self._metrics_record(samples, metrics) for samples, metrics in reports]
            arguments = [records, strategy.weighted_by_key]
        else:
            method = self._exchange.method
            results = [(samples, legacy_metrics(method, metrics)) for samples, metrics in reports]
            arguments = [results]

        def call_once_with_reports(*_: Any) -> Any:
            """Put the app's function back, and call it with the reports instead."""
            setattr(strategy, name, function)
            try:
                return function(*arguments)
            except KeyError as error:
                raise FlowerAppError(
                    f"{name} needs {error}, but with stock FedAvg it gets only the numbers that "
                    'the nodes reveal, in a record named "metrics"; to get whole replies, use an '
                    "empty subclass of FedAvg"
                ) from error

        setattr(strategy, name, call_once_with_reports)

    def _metrics_record(self, samples: int, metrics: Mapping[str, float]) -> RecordDict:
        values = nest_metrics(metrics) | {self.run.strategy.weighted_by_key: samples}
        return RecordDict({"metrics": MetricRecord(values)})

    def _pooled_reply(self, model: Weights, samples: int, metrics: Mapping[str, float]) -> Message:
        exchange = self._exchange
        if _uses_message_api(self.run.strategy):
            content = self._metrics_record(samples, metrics)
            if exchange.method == "train":
                content["arrays"] = to_record(model)
        else:
            content = legacy_reply(exchange.method, model, samples, metrics)
        return Message(content, reply_to=exchange.messages[0])


class AnyStrategy(_ServerAppStrategy):
    """Runs a ServerApp with any strategy, which selects the nodes and gets each reply.

    Its state is in its objects, so it cannot resume.
    """

    needs_each_reply = True

    def start(self, weights: Weights) -> Any:
        """Start the app.

        ``weights`` has a node's initial arrays, if the app needs them.
        """
        return self._state(self._begin(weights, {}))

    def request(self, state: Any, round: int) -> Request:  # noqa: A002, ARG002 - the signature of the method
        """Send the app's messages. Arrays that several of them have are sent once."""
        self._find_running_app_or_fail(state)
        exchange = self._exchange
        # The first arrays of the first message count as the global model, which all nodes download.
        # The packer refers to them instead of sending them again.
        record = _model_arrays(exchange)
        model = to_weights(record)
        # A global model must be finite. If these arrays are not, they travel as blobs instead.
        if not all(np.isfinite(array).all() for array in model.values()):
            record = ArrayRecord()
            model = {}
        packer = RecordPacker(record)
        messages: dict[int, list[Any]] = {}
        for message in exchange.messages:
            messages.setdefault(_worker_index(message), []).append(_pack(message, packer))
        return Request(
            exchange.method,
            model,
            extra=packer.blobs,
            config={"messages": json.dumps(messages)},
            # The form of a reply: each node returns bytes, of any length.
            reply={"replies": np.zeros(0, np.uint8)},
            reduce="concat",
            clients=list(messages),
            evaluate=False,
        )

    def update(self, state: Any, replies: Replies) -> Any:
        """Give the app each reply, in the order of the nodes."""
        self._find_running_app_or_fail(state)
        event = self._advance(self._unpack(replies))
        return self._state(event)

    def _find_running_app_or_fail(self, state: Any) -> None:
        if not self._adopt_current_run(state["exchanges"]):
            raise FlowerAppError(
                "a Flower strategy other than stock FedAvg cannot resume after a restart; start a "
                "new run"
            )

    def _unpack(self, replies: Replies) -> list[Message]:
        """Turn the concatenated bytes of all nodes into their replies to the open exchange."""
        unpacked = []
        rest = replies["replies"]
        for index in replies.clients or ():
            encoded, rest = split_first_reply(rest)
            answers, blobs = decode_packed(encoded)
            sent = [
                message for message in self._exchange.messages if _worker_index(message) == index
            ]
            for message, answer in zip(sent, answers, strict=True):
                if "content" in answer:
                    body = unpack_records(answer["content"], blobs, model={})
                else:
                    body = Error(answer["code"], answer["reason"])
                unpacked.append(Message(body, reply_to=message))
        # Bytes are left over if a node has appended a second reply, to pass it off as that of the
        # next node.
        if rest.size:
            raise FlowerAppError("the reply of a node is malformed")
        return unpacked

    def _state(self, event: Exchange | Finished) -> Any:
        if isinstance(event, Finished):
            return Done(event.weights, evaluate=False)
        return {"exchanges": self.run.answered_exchanges}


def _uses_message_api(fedavg: Any) -> bool:
    """Return whether a stock FedAvg is that of the Message API, rather than the legacy one."""
    return hasattr(fedavg, "weighted_by_key")


def _model_arrays(exchange: Exchange) -> ArrayRecord:
    """Return the first arrays of the first message, which count as the global model."""
    array_records = exchange.messages[0].content.array_records
    return next(iter(array_records.values()), ArrayRecord())


def _worker_index(message: Message) -> int:
    """Return the index of the worker that a message is for."""
    return int(message.metadata.dst_node_id) - FIRST_NODE_ID


def _pack(message: Message, packer: RecordPacker, *, by_name: bool = False) -> dict[str, Any]:
    content = packer.pack(message.content, by_name=by_name)
    return {
        "type": message.metadata.message_type,
        "group": message.metadata.group_id,
        "content": content,
    }
