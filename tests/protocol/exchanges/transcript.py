"""Run typical jobs, and write down what passes between each worker and the coordinator."""

import io
import json
from contextlib import redirect_stderr
from unittest.mock import patch

from safetensors import SafetensorError
from safetensors.numpy import load

from fedcore.protocol.messages import REPORT_HEADER
from tests.reference.compare import run
from tests.reference.harness import WorkerProcess
from tests.reference.jobs import Faults, Scenario

_BASE = {
    "rounds": 2,
    "workers.replicas": 2,
    "task.entrypoint": "tests.protocol.exchanges.task:PlainTask",
}
_BALANCED = {"workload.policy": "balanced", "workers.replicas": 3}
_SLOW = Faults(slow={(0, 1): 60.0, (0, 2): 60.0})
JOBS = {
    "plain": ({}, Faults()),
    "balanced": (_BALANCED, _SLOW),
    "balanced with equal weights": (_BALANCED | {"aggregation.weighting": "equal"}, _SLOW),
    "clipped": ({"aggregation.clipNorm": 1.0}, Faults()),
    "compressed": ({"transport.compression": True}, Faults()),
    "evaluator": ({"workers.replicas": 3, "workers.evaluators": 1}, Faults()),
    "simulation": ({"simulation.clients": 4}, Faults()),
    "strategy": ({"strategy.entrypoint": "fedcore.strategy:FedAvg"}, Faults()),
}
_INCIDENTAL = {"client", "instance", "run_id", "session", "id", "upload", "weights"}
"""Fields that differ between runs or builds, or that repeat a file."""
_OF_SUMS = {"sum_format", "totals"}
"""No job here has masks, whose format has its own version, or sums across sites."""


def transcribe(job):
    """Return a job's messages and its final model, as JSON values by label."""
    transcript = {}

    def note(worker, label, message):
        transcript[f"worker {worker._options.index}: {label}"] = _without_incidentals(message)

    def note_order(worker, order):
        if order and order["kind"] != "wait":
            note(worker, f"order to {order['kind']} {order.get('round', '')}".strip(), order)

    def call(worker, method, params, call=WorkerProcess.call, **timeouts):
        reply = call(worker, method, params, **timeouts)
        if method == "fedcore.register":
            note(worker, "hello", params[0])
            note(worker, "welcome", reply)
        elif method == "fedcore.next_task":
            note_order(worker, reply)
        elif method == "fedcore.submit":
            earlier = [label for label in transcript if f"{worker._options.index}: answer" in label]
            note(worker, f"answer {len(earlier) + 1}", params[2])
            note_order(worker, reply.get("task"))
        return reply

    def upload(worker, number, base_id, body, session, headers, upload=WorkerProcess.upload):
        reply = upload(worker, number, base_id, body, session, headers)
        note(worker, f"report {number}", json.loads(headers.get(REPORT_HEADER, "{}")))
        note(worker, f"update {number}", _read_file(bytes(body)))
        note_order(worker, json.loads(reply.model_dump_json(exclude_none=True)).get("task"))
        return reply

    options, faults = JOBS[job]
    with patch.multiple(WorkerProcess, call=call, upload=upload), redirect_stderr(io.StringIO()):
        record, _ = run(Scenario(0, _BASE | options, faults))
    transcript = dict(sorted(transcript.items(), key=lambda entry: entry[0].partition(":")[0]))
    transcript["model"] = {name: tensor.tolist() for name, tensor in record.model.items()}
    transcript["metrics"] = record.summary["metrics"]
    return json.loads(json.dumps(transcript))


def _read_file(body):
    """Return the tensors of a safetensors file, or the bytes of a compressed delta."""
    try:
        return {name: tensor.tolist() for name, tensor in sorted(load(body).items())}
    except SafetensorError:
        return {"hex": body.hex()}


def _without_incidentals(message):
    if not isinstance(message, dict):
        return message
    return {
        name: sorted(value) if name == "tasks" else _without_incidentals(value)
        for name, value in message.items()
        if not _is_incidental(name, value)
    }


def _is_incidental(name, value):
    is_time = name.endswith("seconds")
    is_checksum = name == "base" and isinstance(value, str)
    is_unused = value is False or value == ""
    return is_time or is_checksum or is_unused or name in _INCIDENTAL | _OF_SUMS
