"""A task that hands the messages of a request to a ClientApp, and returns its replies."""

from __future__ import annotations

import json
import time
from functools import lru_cache
from itertools import islice
from typing import TYPE_CHECKING, Any

import numpy as np
from flwr.app import ConfigRecord, Message, Metadata, RecordDict
from flwr.app import Context as FlowerContext

from fedcore.integrations.flower.project import (
    DEFAULT_WEIGHT_KEYS,
    EVALUATING_NODES,
    FIRST_NODE_ID,
    RUN_ID,
    SERVER_ID,
    WEIGHT_KEY,
    node_config,
)
from fedcore.integrations.flower.records import (
    EVALUATION_PREFIX,
    OWN_LOSS,
    RecordPacker,
    decode_packed,
    encode_packed,
    flatten_metrics,
    numbers,
    report_training,
    to_weights,
    unpack_records,
)
from fedcore.protocol.messages import MAX_SAMPLES
from fedcore.protocol.seeds import shuffled_indexes
from fedcore.tasks.client_methods import client_method
from fedcore.tasks.errors import DeclinedError, TaskSetupError
from fedcore.tasks.task import Trained

if TYPE_CHECKING:
    from collections.abc import Mapping

    from fedcore.tasks.task import Context, Weights, Work

_STATE = "flower"
_TTL_SECONDS = 7 * 86_400.0


class FlowerNode:
    """One node of a Flower app.

    A request for FedCore's mean has one ``message`` for all nodes, and the reply is the model. Any
    other has ``messages`` by index, and the reply is their encoded answers. A site cannot filter
    those, so it sends them only in a job that it has admitted as ``detailed``.
    """

    def __init__(self, app: Any, run_config: Mapping[str, Any], context: Context) -> None:
        self._app, self._run_config, self._context = app, run_config, context
        self._node_config = node_config(
            context.parameters, context.index, context.replicas, context.data_dir
        )

    def samples(self) -> None:
        """Return None, because a ClientApp reports its samples only with each reply."""

    def train(self, weights: Weights, work: Work) -> Trained:
        """Let the ClientApp train. The arrays have any shape and dtype."""
        if "messages" in work.config:
            return self._answer_each("train", weights, work)
        content, samples, metrics = self._answer("train", weights, work)
        if not samples:
            raise DeclinedError("the ClientApp trained on 0 examples")
        if len(content.array_records) != 1:
            raise TaskSetupError(
                "FedAvg needs one ArrayRecord in a reply, but the ClientApp returned "
                f"{len(content.array_records)}"
            )
        [record] = content.array_records.values()
        return Trained(to_weights(record), samples, metrics=report_training(metrics))

    @client_method
    def evaluate(self, weights: Weights, work: Work) -> Trained:
        """Let the ClientApp evaluate arrays of any shape and dtype, if this node is in
        the sample.
        """
        if "messages" in work.config:
            return self._answer_each("evaluate", weights, work)
        context, samples = self._context, 0
        metrics: dict[str, Any] = {}
        size = context.parameters.get(EVALUATING_NODES)
        if size is None or context.index in _sample(
            context.seed, work.round, context.replicas, int(size)
        ):
            _, samples, metrics = self._answer("evaluate", weights, work)
        reported = flatten_metrics(metrics, EVALUATION_PREFIX) if samples else {}
        return Trained({"samples": np.array([samples])}, max(samples, 1), metrics=reported)

    def _answer(
        self, method: str, weights: Weights, work: Work
    ) -> tuple[RecordDict, int, dict[str, Any]]:
        """Return the content of the reply to the one message of a request, its number of examples,
        and its other metrics.
        """
        key, approved = work.config["weighted_by"], self._context.parameters.get(WEIGHT_KEY)
        if self._context.dataset is not None and key not in (
            (approved,) if approved else DEFAULT_WEIGHT_KEYS
        ):
            # The weight leaves as the number of samples, whichever metrics the site reveals.
            raise DeclinedError(
                "the request weights the reply by a different metric than the job does (task "
                f"parameter {WEIGHT_KEY})"
            )
        reply = self._deliver(method, json.loads(work.config["message"]), weights, work)
        if reply.has_error():
            raise DeclinedError(f"the ClientApp replied with an error: {reply.error.reason}")
        for name, status in reply.content.config_records.items():
            if name in {"fitres.status", "evaluateres.status"} and status["code"]:
                raise DeclinedError(f"the client replied with an error: {status['message']}")
        metrics = _metrics(reply.content)
        samples = metrics.pop(key, None)
        if not isinstance(samples, int | float) or samples < 0 or not float(samples).is_integer():
            raise TaskSetupError(
                f'FedAvg needs "{key}" among the metrics of a reply, as a whole number that is '
                "not negative"
            )
        return reply.content, int(samples), metrics

    def _answer_each(self, method: str, weights: Weights, work: Work) -> Trained:
        if (rules := self._context.dataset) is not None and rules.disclosure != "detailed":
            raise DeclinedError(
                "whole replies need the disclosure level detailed, but the site admitted this "
                f"job as {rules.disclosure}"
            )
        packer, answers, metrics = RecordPacker(), [], {}
        for message in json.loads(work.config["messages"])[str(self._context.index)]:
            reply = self._deliver(method, message, weights, work)
            if reply.has_error():
                answers.append({"code": reply.error.code, "reason": reply.error.reason})
            else:
                answers.append({"content": packer.pack(reply.content)})
                metrics = numbers(_metrics(reply.content))
        encoded = encode_packed(answers, packer.blobs)
        framed = np.concatenate([np.array([encoded.size], "<u8").view(np.uint8), encoded])
        # Only for the run's report.
        samples = metrics.get("num-examples", metrics.get("num_examples", 1))
        loss = report_training(metrics).get("loss") if method == "train" else None
        return Trained(
            {"replies": framed}, int(samples) if 1 <= samples <= MAX_SAMPLES else 1, loss
        )

    def _deliver(
        self, method: str, packed: Mapping[str, Any], weights: Weights, work: Work
    ) -> Message:
        if packed["type"].partition(".")[0] != method:  # a site approves methods
            raise DeclinedError(f"{method}() does not take a message of this type")
        return self._call(
            packed["type"], unpack_records(packed["content"], work.extra, weights), packed["group"]
        )

    def _call(self, message_type: str, content: RecordDict, group: str = "") -> Message:
        stored, node_id = self._context.state, FIRST_NODE_ID + self._context.index
        state = (
            unpack_records(*decode_packed(stored[_STATE]), {}) if _STATE in stored else RecordDict()
        )
        context = FlowerContext(
            RUN_ID, node_id, dict(self._node_config), state, dict(self._run_config)
        )
        metadata = Metadata(
            RUN_ID, "", SERVER_ID, node_id, "", group, time.time(), _TTL_SECONDS, message_type
        )
        reply = self._app(Message(content=content, metadata=metadata), context)
        if not isinstance(reply, Message):
            raise TaskSetupError(f"the ClientApp returned a {type(reply).__name__}, not a Message")
        if context.state or stored:
            packer = RecordPacker()
            stored[_STATE] = encode_packed(packer.pack(context.state), packer.blobs)
        return reply


class InitializingNode(FlowerNode):
    """A node of an app whose strategy has no initial parameters."""

    def initial_weights(self, seed: int) -> Weights:  # noqa: ARG002 - the global generators are seeded from it
        """Return the arrays of the client's ``get_parameters``, of any shape and dtype."""
        reply = self._call(
            "get_parameters", RecordDict({"getparametersins.config": ConfigRecord()})
        )
        weights = (
            {} if reply.has_error() else to_weights(reply.content["getparametersres.parameters"])
        )
        if not weights:
            raise TaskSetupError(
                "the strategy has no initial_parameters, and the client's get_parameters() "
                "returned none"
            )
        return weights


def _metrics(content: RecordDict) -> dict[str, Any]:
    """Return the metrics of a reply. Those of a ``NumPyClient`` are spread over several records."""
    own = [
        record
        for name, record in content.config_records.items()
        if name in {"fitres.metrics", "evaluateres.metrics"}
    ]
    metrics = {
        name: value
        for record in (*own, *content.metric_records.values())
        for name, value in record.items()
    }
    # Beside the loss that ``evaluate`` returns first.
    if "loss" in (evaluation := content.config_records.get("evaluateres.metrics", {})):
        metrics[OWN_LOSS] = evaluation["loss"]
    return metrics


@lru_cache(maxsize=1)
def _sample(seed: int, round_number: int, nodes: int, size: int) -> frozenset[int]:
    """Return the first nodes in the order in which the coordinator samples them, so that all of
    them are asked.
    """
    return frozenset(islice(shuffled_indexes(seed, round_number, nodes), size))
