"""A worker stops early, and sends what it has trained."""

import math

import numpy as np
import pytest

from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.client.activity import Activity
from fedcore.client.errors import WorkerExitError
from fedcore.client.lifecycle import Client, UploadSettings
from fedcore.client.task_runner import TaskRunner
from fedcore.protocol.messages import Order, WorkOrder
from fedcore.tasks import Trained
from support.clients import options, welcome


class Counting:
    """Each of its 16 batches adds 1 to every array."""

    batches = 16
    heeds = True

    def samples(self):
        return 1

    def train(self, weights, work):
        for batch in range(1, self.batches + 1):
            for array in weights.values():
                array += 1  # noqa: PLW2901 - in place
            work.report(batch / self.batches)
            if work.should_stop() and self.heeds:
                break
        return Trained(weights, 1)


def train(*arguments, **options):
    """Return the reported fraction, the trained weight, the statistic and the counter."""
    report, trained = answer(*arguments, **options)
    return report.fraction, *trained


def answer(folder, task, fraction, min_fraction=0.1, *, limit=math.inf, clip_norm=None):
    runner = TaskRunner(lambda _: task, welcome(min_fraction=min_fraction), options(folder), folder)
    client = Client(runner, UploadSettings(clip_norm), folder)
    weights = {"w": np.zeros(1), "mean": np.zeros(1), "count": np.zeros(1, int)}
    file = WeightsFile.encode(weights, {"mean": "statistic"})
    work = WorkOrder(epochs=1, deadline_seconds=0, fraction=fraction, min_fraction=min_fraction)
    activity = Activity(1, train_limit_seconds=limit)
    report = client.train(Order(kind="train", round=1, work=work), file, activity).report
    return report, [file.tensor(name).item() for name in weights]


@pytest.mark.parametrize("planned", [0.22, 0.25, 0.28])
def test_stops_at_the_nearest_batch_and_leaves_the_values_alone(tmp_path, planned):
    assert train(tmp_path, Counting(), planned) == (0.25, 4, 4, 4)


def test_the_time_limit_stops_nobody_below_the_floor(tmp_path):
    assert train(tmp_path, Counting(), 1, min_fraction=0.2, limit=0) == (0.25, 4, 4, 4)


def test_partial_work_is_clipped(tmp_path):
    assert train(tmp_path, Counting(), 0.25, clip_norm=3) == pytest.approx((0.25, 3, 4, 4), 1e-5)


def test_a_task_can_decline_partial_work(tmp_path):
    task = Counting()
    task.partial_work = False
    assert train(tmp_path, task, 0.25, limit=0) == (1, 16, 16, 16)


def test_a_fixed_job_counts_on_partial_work_only_if_the_task_declares_it(tmp_path):
    def offers(task):
        return TaskRunner(lambda _: task, welcome(), options(tmp_path), tmp_path).abilities

    task = Counting()
    assert not offers(task).partial_work
    task.partial_work = True
    assert offers(task).partial_work


@pytest.mark.parametrize(("batches", "heeds"), [(16, False), (1, True)])
def test_full_work_is_reported_whatever_the_plan_was(tmp_path, batches, heeds):
    task = Counting()
    task.batches, task.heeds = batches, heeds
    assert train(tmp_path, task, 0.25) == (1, batches, batches, batches)


@pytest.mark.parametrize(
    ("reports", "planned"),
    [
        pytest.param([1, 2, 3], 0.25, id="batches"),
        pytest.param([0.5, 1, 1.5, 2], 1, id="epochs"),
        pytest.param([0.5, 1, 0.5, 1], 1, id="the fraction of each epoch"),
    ],
)
def test_progress_in_another_unit_is_refused(tmp_path, reports, planned):
    class Miscounting(Counting):
        def train(self, weights, work):
            for done in reports:
                work.report(done)
                if work.should_stop():
                    break
            return Trained(weights, 1)

    with pytest.raises(WorkerExitError, match=r"work\.report must rise from 0 to 1"):
        train(tmp_path, Miscounting(), planned)


@pytest.mark.parametrize(("samples", "planned", "counted"), [(4, 0.25, 4), (4, 1, 1), (1, 0.25, 1)])
def test_partial_work_counts_all_samples(tmp_path, samples, planned, counted):
    task = Counting()
    task.samples = lambda: samples
    report, _ = answer(tmp_path, task, planned)
    assert report.samples == counted
