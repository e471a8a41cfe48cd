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

from fedcore._util.process.log import log_event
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
    APP_LOSS,
    EVALUATION_PREFIX,
    RecordPacker,
    decode_packed,
    encode_packed,
    flatten_metrics,
    frame_reply,
    numeric_metrics,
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

    from fedcore.tasks.context import Context
    from fedcore.tasks.task import Weights, Work

_STATE = "flower"
"""The key of the ClientApp's ``context.state`` in FedCore's client state."""
_TTL_SECONDS = 7 * 86_400.0


class FlowerNode:
    """One node of a Flower app.

    A request for FedCore's mean has one ``message`` for all nodes, and the reply is the model. Any
    other has ``messages`` by index, and the reply is their encoded answers. A site cannot filter
    those, so it sends them only in a job that it has admitted as ``detailed``.
    """

    def __init__(self, app: Any, run_config: Mapping[str, Any], context: Context) -> None:
        self._app = app
        self._run_config = run_config
        self._context = context
        self._node_config = node_config(
            context.parameters, context.index, context.replicas, context.data_dir
        )

    def samples(self) -> None:
        """Return None, because a ClientApp reports its samples only with each reply."""

    def train(self, weights: Weights, work: Work) -> Trained:
        """Let the ClientApp train."""
        if "messages" in work.config:
            return self._answer_with_whole_replies("train", weights, work)
        content, samples, metrics = self._answer_for_mean("train", weights, work)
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
        """Let the ClientApp evaluate a model, if this node is sampled."""
        if "messages" in work.config:
            return self._answer_with_whole_replies("evaluate", weights, work)
        samples = 0
        reported: dict[str, Any] = {}
        if self._is_sampled_to_evaluate(work.round):
            _, samples, metrics = self._answer_for_mean("evaluate", weights, work)
            if samples:
                reported = flatten_metrics(metrics, EVALUATION_PREFIX)
        # A reply needs a weight of at least 1, so the true number is sent as an array.
        return Trained({"samples": np.array([samples])}, max(samples, 1), metrics=reported)

    def _is_sampled_to_evaluate(self, round_number: int) -> bool:
        context = self._context
        size = context.parameters.get(EVALUATING_NODES)
        if size is None:
            return True
        return context.index in _sample(context.seed, round_number, context.replicas, int(size))

    def _answer_for_mean(
        self, method: str, weights: Weights, work: Work
    ) -> tuple[RecordDict, int, dict[str, Any]]:
        """Deliver the one message of a request for FedCore's mean.

        Return the content of the reply, its number of examples, and its other metrics.
        """
        weight_key = work.config["weighted_by"]
        self._check_weight_key(weight_key)
        reply = self._deliver(method, json.loads(work.config["message"]), weights, work)
        if reply.has_error():
            raise _decline_after_error(reply.error.reason)
        # A client of the legacy API reports an error in a record.
        for name, status in reply.content.config_records.items():
            if name in {"fitres.status", "evaluateres.status"} and status["code"]:
                raise _decline_after_error(status["message"])
        metrics = _metrics(reply.content)
        samples = metrics.pop(weight_key, None)
        if not isinstance(samples, int | float) or samples < 0 or not float(samples).is_integer():
            raise TaskSetupError(
                f'FedAvg needs "{weight_key}" among the metrics of a reply, as a whole number that '
                "is not negative"
            )
        return reply.content, int(samples), metrics

    def _check_weight_key(self, weight_key: str) -> None:
        """Decline, at a site, to weight the reply by a metric that the site has not approved.

        The weight leaves as the number of samples, whichever metrics the site reveals.
        """
        is_at_site = self._context.dataset is not None
        job_key = self._context.parameters.get(WEIGHT_KEY)
        approved_keys = (job_key,) if job_key else DEFAULT_WEIGHT_KEYS
        if is_at_site and weight_key not in approved_keys:
            raise DeclinedError(
                "the request weights the reply by a different metric than the job does (task "
                f"parameter {WEIGHT_KEY})"
            )

    def _answer_with_whole_replies(self, method: str, weights: Weights, work: Work) -> Trained:
        """Deliver this node's messages, and return all that the ClientApp replies as bytes."""
        site_rules = self._context.dataset
        if site_rules is not None and site_rules.disclosure != "detailed":
            raise DeclinedError(
                "whole replies need the disclosure level detailed, but the site admitted this "
                f"job as {site_rules.disclosure}"
            )
        messages = json.loads(work.config["messages"])[str(self._context.index)]
        packer = RecordPacker()
        answers = []
        metrics = {}
        for message in messages:
            reply = self._deliver(method, message, weights, work)
            if reply.has_error():
                answers.append({"code": reply.error.code, "reason": reply.error.reason})
            else:
                answers.append({"content": packer.pack(reply.content)})
                metrics = numeric_metrics(_metrics(reply.content))
        framed = frame_reply(encode_packed(answers, packer.blobs))

        # The strategy reads the replies itself. The samples and the loss are only for the report,
        # and come from the last reply that is not an error.
        samples = metrics.get("num-examples", metrics.get("num_examples", 1))
        if not 1 <= samples <= MAX_SAMPLES:
            samples = 1
        loss = report_training(metrics).get("loss") if method == "train" else None
        return Trained({"replies": framed}, int(samples), loss)

    def _deliver(
        self, method: str, packed: Mapping[str, Any], weights: Weights, work: Work
    ) -> Message:
        """Unpack a message of a request, and return the ClientApp's reply to it."""
        category, _, _ = packed["type"].partition(".")  # a type may be ``train.custom``
        # A site approves methods by name, so a message must not reach another handler of the app.
        if category != method:
            raise DeclinedError(f"{method}() does not take a message of this type")
        content = unpack_records(packed["content"], work.extra, weights)
        return self._call(packed["type"], content, packed["group"])

    def _call(self, message_type: str, content: RecordDict, group: str = "") -> Message:
        """Call the ClientApp with a message, and keep its ``context.state`` in the client state."""
        client_state = self._context.state
        app_state = RecordDict()
        if _STATE in client_state:
            packed, blobs = decode_packed(client_state[_STATE])
            app_state = unpack_records(packed, blobs, model={})
        node_id = FIRST_NODE_ID + self._context.index
        context = FlowerContext(
            RUN_ID, node_id, dict(self._node_config), app_state, dict(self._run_config)
        )
        metadata = Metadata(
            run_id=RUN_ID,
            message_id="",
            src_node_id=SERVER_ID,
            dst_node_id=node_id,
            reply_to_message_id="",
            group_id=group,
            created_at=time.time(),
            ttl=_TTL_SECONDS,
            message_type=message_type,
        )
        reply = self._app(Message(content=content, metadata=metadata), context)
        if not isinstance(reply, Message):
            raise TaskSetupError(f"the ClientApp returned a {type(reply).__name__}, not a Message")
        # Store the app's state. An empty one is stored only if the client had state before, which
        # it must replace.
        if context.state or client_state:
            packer = RecordPacker()
            packed = packer.pack(context.state)
            client_state[_STATE] = encode_packed(packed, packer.blobs)
        return reply


class InitializingNode(FlowerNode):
    """A node of an app whose strategy has no initial parameters."""

    def initial_weights(self, seed: int) -> Weights:  # noqa: ARG002 - the global generators are seeded from it
        """Return the arrays of the client's ``get_parameters``."""
        content = RecordDict({"getparametersins.config": ConfigRecord()})
        reply = self._call("get_parameters", content)
        weights: Weights = {}
        if not reply.has_error():
            weights = to_weights(reply.content["getparametersres.parameters"])
        if not weights:
            raise TaskSetupError(
                "the strategy has no initial_parameters, and the client's get_parameters() "
                "returned none"
            )
        return weights


def _metrics(content: RecordDict) -> dict[str, Any]:
    """Return the metrics of a reply. Those of a ``NumPyClient`` are spread over several records."""
    metrics: dict[str, Any] = {}
    for name, record in content.config_records.items():
        if name in {"fitres.metrics", "evaluateres.metrics"}:
            metrics.update(record.items())
    for record in content.metric_records.values():
        metrics.update(record.items())
    # A ``NumPyClient`` may have a metric ``loss`` beside the loss that ``evaluate`` returns first.
    evaluation_metrics = content.config_records.get("evaluateres.metrics", {})
    if "loss" in evaluation_metrics:
        metrics[APP_LOSS] = evaluation_metrics["loss"]
    return metrics


@lru_cache(maxsize=1)
def _sample(seed: int, round_number: int, nodes: int, size: int) -> frozenset[int]:
    """Return the indexes of the nodes that evaluate in a round.

    They come first in the order in which the coordinator samples, so that all of them are asked.
    """
    return frozenset(islice(shuffled_indexes(seed, round_number, nodes), size))


def _decline_after_error(text: object) -> DeclinedError:
    """Log the text of an error in a reply, which may quote the data, and return one without it."""
    log_event("client_app_error", at="warning", error=text)
    return DeclinedError("the ClientApp replied with an error; see the worker's log")
