"""The number of requests in a round of a small model, and responses with a task that are lost or
damaged.
"""

from collections import Counter
from unittest.mock import patch

import pytest

from fedcore.coordinator.attachments import Attachments
from tests.reference.compare import check
from tests.reference.harness import WorkerProcess
from tests.reference.jobs import Faults, Scenario, expand

DELTAS = {"transport.compression": True}
SECURE = {"security.secureAggregation.mode": "required"}


def count_requests(options, rounds):
    """Run a job, compare it with the reference, and return its requests by kind, as a mean over the
    workers.
    """
    spec, counts = (
        expand(options) | {"task.parameters": {"traits": "", "odd": ""}, "rounds": rounds},
        Counter(),
    )

    def counting(name):
        send = getattr(WorkerProcess, name)

        def count(process, first, *rest, **more):
            counts[first if name == "call" else name] += 1
            return send(process, first, *rest, **more)

        return patch.object(WorkerProcess, name, count)

    with counting("call"), counting("download"), counting("upload_part"), counting("upload_offset"):
        check(Scenario(0, spec, Faults()))
    return Counter({kind: count / spec["workers.replicas"] for kind, count in counts.items()})


def requests_of_a_round(options):
    return count_requests(options, 3) - count_requests(options, 2)


@pytest.mark.long
@pytest.mark.parametrize(
    "options",
    [{}, DELTAS, DELTAS | {"strategy.entrypoint": "fedcore.strategy:FedAvg"}],
    ids=["weights", "deltas", "deltas of a strategy"],
)
def test_a_round_takes_one_request(options):
    assert requests_of_a_round(options) == pytest.approx({"upload_part": 1})


@pytest.mark.long
@pytest.mark.parametrize("strategy", ["Scheduled", "Steered"])
def test_a_request_with_arguments_is_downloaded_as_a_delta(strategy):
    options = DELTAS | {"strategy.entrypoint": f"tests.reference.strategies:{strategy}"}
    assert count_requests(options, 5)["download"] == count_requests(options, 1)["download"], (
        "an unusable delta would add a download"
    )


@pytest.mark.long
def test_a_secure_round_takes_one_request_for_each_step():
    assert requests_of_a_round(SECURE) == pytest.approx({"fedcore.submit": 3, "upload_part": 1})


def test_a_larger_model_is_downloaded():
    with patch("fedcore.coordinator.attachments.MAX_ATTACHED_BYTES", 10):
        assert requests_of_a_round({}) == pytest.approx({"upload_part": 1, "download": 1})


@pytest.mark.long
@pytest.mark.parametrize("options", [{}, {"workers.evaluators": 1}], ids=["trainers", "evaluator"])
def test_any_response_may_be_lost(options):
    spec = expand(options) | {"task.parameters": {"traits": "", "odd": ""}, "rounds": 1}
    for request in range(round(count_requests(options, 1).total() * spec["workers.replicas"])):
        check(Scenario(0, spec, Faults(lost_replies={request})))


@pytest.mark.long
@pytest.mark.parametrize(
    "options", [{}, {"transport.compression": True}], ids=["weights", "deltas"]
)
def test_a_damaged_model_is_downloaded_again(options):
    def damage(*arguments, find=Attachments.find):
        path, weights = find(*arguments)
        return path, weights and weights[:-1] + bytes([weights[-1] ^ 1])

    with patch.object(Attachments, "find", damage):
        assert requests_of_a_round(options) == pytest.approx({"upload_part": 1, "download": 1})
