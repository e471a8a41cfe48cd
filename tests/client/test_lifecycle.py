"""What a client guarantees to its task, whoever runs it."""

import numpy as np
import pytest
from safetensors.numpy import load

from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.client.errors import WorkerExitError
from fedcore.client.lifecycle import Client, UploadSettings
from fedcore.client.task_runner import TaskRunner
from fedcore.protocol.messages import Order
from fedcore.tasks import Evaluated, Trained
from support.clients import options, train, welcome

ZERO = {"w": np.zeros(1, np.float32)}


class Counting:
    """Sends the number of its trainings that have counted, including this one."""

    def __init__(self, context):
        self.state = context.state
        self.state["trainings"] = np.zeros(1, np.float32)

    def samples(self):
        return 10

    def train(self, weights, work):
        self.state["trainings"] += 1
        return Trained({"w": weights["w"] + self.state["trainings"]}, 10)


def start(task, folder, terms=None, **given):
    job = welcome(**terms or {})
    return Client(
        TaskRunner(task, job, options(folder, **given), folder), UploadSettings.of_job(job), folder
    )


def sent(contribution):
    return load(bytes(contribution.body))["w"].item()


@pytest.mark.parametrize(
    "restarts", [False, True], ids=["one process", "restarted before each order"]
)
def test_state_is_kept_only_if_the_update_has_counted(tmp_path, restarts):
    # Round and last counted round: 2 is rejected and repeated, 3 is missed, and the coordinator
    # returns to its checkpoint before 5.
    orders = [(1, 0), (2, 1), (2, 1), (3, 2), (4, 2), (5, 4), (6, 5), (5, 4)]
    client = start(Counting, tmp_path)
    counts = [
        sent(train(start(Counting, tmp_path) if restarts else client, ZERO, number, counted=last))
        for number, last in orders
    ]
    assert counts == [1, 2, 2, 3, 3, 4, 5, 4]


def test_accepted_is_called_for_the_updates_that_have_counted(tmp_path):
    calls = []

    class Tracking(Counting):
        def accepted(self, round):  # noqa: A002
            calls.append((round, self.state["trainings"].item()))

    client = start(Tracking, tmp_path)
    for number, last in [(1, 0), (2, 1), (3, 1)]:
        train(client, ZERO, number, counted=last)
    assert "finish" in client.abilities.tasks
    client.finish(Order(kind="finish", round=3, counted=3), WeightsFile.encode(ZERO))
    assert calls == [(1, 1), (3, 2)]


def test_the_rounding_residual_is_client_state(tmp_path):
    class Stepping(Counting):
        def train(self, weights, work):
            return Trained({"w": np.float32([0.1001, 0.3, 1])}, 10)

    def upload(number, counted):
        client = start(Stepping, tmp_path, {"compression": "int8"})
        return bytes(train(client, {"w": np.zeros(3, np.float32)}, number, counted=counted).body)

    assert upload(1, 0) == upload(2, 0) != upload(3, 2)


def test_evaluation_changes_neither_weights_nor_state(tmp_path):
    class Adapting(Counting):
        def eval_samples(self):
            return 5

        def evaluate(self, weights):
            weights["w"] += 100
            self.state["trainings"] += 100
            return Evaluated(5, {"loss": 1.0})

    contribution = train(start(Adapting, tmp_path), ZERO, evaluate=True)
    assert (sent(contribution), contribution.report.metrics) == (1, {"loss": 1.0})


def initial(weights, tmp_path, **order):
    class Task(Counting):
        def initial_weights(self, seed):
            if weights is None:
                raise NotImplementedError
            return weights

    return start(Task, tmp_path).initialize(Order(kind="init", **order))


@pytest.mark.parametrize("layout_only", [False, True])
def test_tensors_keep_the_order_of_the_task(tmp_path, layout_only):
    weights = {
        str(number): np.zeros(2, dtype)
        for number, dtype in enumerate([np.float16, np.float64, np.int8] * 4)
    }
    assert list(
        WeightsFile(bytearray(initial(weights, tmp_path, layout_only=layout_only).body)).tensors()
    ) == list(weights)


def test_a_task_may_rely_on_the_start_file(tmp_path):
    assert load(bytes(initial(None, tmp_path, layout_only=True).body)) == {}


def test_a_model_without_tensors_is_refused(tmp_path):
    with pytest.raises(WorkerExitError, match="returned no tensors"):
        initial({}, tmp_path)


def test_an_unsupported_dtype_is_reported_in_full(tmp_path):
    with pytest.raises(
        WorkerExitError,
        match=r'tensor "z" of shape \[3\] has the dtype complex128; supported: float32',
    ):
        initial({"z": np.zeros(3, complex)}, tmp_path)


def test_a_task_with_files_of_its_own_cannot_rejoin(tmp_path):
    class Stateless:
        def __init__(self, context):
            pass

        def samples(self):
            return 10

        def train(self, weights, work):
            return Trained(weights, 10)

    client = start(Stateless, tmp_path)
    assert train(client, ZERO).report.can_rejoin
    (tmp_path / "bias.npy").touch()
    assert not train(client, ZERO, 2).report.can_rejoin
