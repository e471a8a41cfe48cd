"""The image with PyTorch on a monitored cluster: the example and a submitted project each lose a
worker, and reach 97 %.
"""

import time

import pytest
import yaml

from support.limits import HANG_SECONDS
from tests.cluster.places import REPOSITORY
from tests.e2e.fedjob import Fedjob
from tests.e2e.figures import record_figure
from tests.e2e.jobs import Job
from tests.e2e.scraping import monitored

pytestmark = [pytest.mark.e2e, pytest.mark.long]

EXAMPLE = REPOSITORY / "examples/mnist.yaml"
TASK = """
import torch
from torch import nn

from fedcore.tasks import TorchTask
from fedcore.tasks.mnist import load_mnist


def network():
    return nn.Sequential(
        *(nn.Conv2d(1, 16, 5), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Conv2d(16, 32, 5), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Flatten(), nn.Linear(512, 10)),
    )


def share(digits, context):
    own = slice(context.index, None, 3)
    return torch.tensor(digits.images[own]).unsqueeze(1) / 255, torch.tensor(digits.labels[own]).long()


def task(context):
    mnist = load_mnist()
    return TorchTask(
        module=network,
        optimizer=lambda weights: torch.optim.SGD(weights, lr=0.03, momentum=0.9),
        loss=nn.functional.cross_entropy,
        train_data=share(mnist.train, context),
        eval_data=share(mnist.test, context),
    )
"""  # noqa: E501


@pytest.fixture(scope="module")
def scraped(local_cluster, operator, prometheus_image, numpy_worker_image):
    with monitored(local_cluster, operator, (prometheus_image, numpy_worker_image)) as found:
        yield found


def train_and_lose_a_worker(job, prometheus):
    """Delete a worker of a new job, check the result and the series, and return a function that
    reads the last value of a series.
    """
    began = time.monotonic()
    job.wait_asked(2, seconds=2 * HANG_SECONDS)
    job.delete_pod("worker-0-1")
    assert job.wait_end(seconds=3 * HANG_SECONDS) == "Completed"
    status = job.status()
    record_figure(f"accuracy of {job.name}", 100 * float(status.progress.accuracy), "%")
    assert float(status.progress.accuracy) >= 0.97
    assert [(one.index, one.attempt) for one in status.worker_indexes] == [(0, 2)]
    assert (status.workers.disruptions, status.workers.restarts) == (1, 0)

    def last(metric, labels=""):
        span = int(time.monotonic() - began) + 60
        return prometheus.value(
            f'sum(last_over_time({metric}{{namespace="{job.namespace}", {labels}}}[{span}s]))'
        )

    rounds, required = status.result.rounds, status.quorum.required
    prometheus.wait_for("the last round", lambda _: last("fedcore_rounds_total") == rounds)
    assert last("fedcore_quorum_required_updates") == required
    assert last("fedcore_quorum_wait_seconds_count") == rounds
    assert last("fedcore_worker_round_trip_seconds_count") >= rounds * required
    return last


def test_the_example(scraped, local_cluster, namespace, torch_worker_image):
    manifest = yaml.safe_load(EXAMPLE.read_text())
    # The chart of the tests gives workers the small one.
    manifest["spec"]["workers"]["image"] = torch_worker_image
    local_cluster.apply(manifest, namespace=namespace)
    train_and_lose_a_worker(Job(local_cluster, namespace, "mnist"), scraped)


def test_a_submitted_project(scraped, local_cluster, namespace, torch_worker_image, tmp_path):
    folder = tmp_path / "digits"
    folder.mkdir()
    (folder / "task.py").write_text(TASK)
    (folder / "requirements.txt").write_text("torch\n")
    (folder / "job.yaml").write_text(EXAMPLE.read_text())
    changes = (
        "metadata.name=digits",
        "spec.task={entrypoint: 'task:task'}",
        "spec.workers.replicas=3",
        f"spec.workers.image={torch_worker_image}",
        "spec.quorum.percent=100",
    )
    options = ("--detach", *(f"--set={change}" for change in changes))
    Fedjob.installed(local_cluster, namespace, tmp_path)("submit", str(folder), *options)
    last = train_and_lose_a_worker(Job(local_cluster, namespace, "digits"), scraped)
    assert last("fedcore_worker_registrations_total", 'kind="restart"') == 1, (
        "no round ends without the new pod"
    )
