"""Faulty metrics of torchmetrics are refused, for as long as they are faulty."""

import gc
from contextlib import nullcontext

import pytest

from fedcore.tasks import Context
from fedcore.tasks.context import creating_task
from fedcore.tasks.errors import TaskRefusedError

pytest.importorskip("torch")

import torch
from torchmetrics import segmentation

from fedcore.tasks import TorchTask
from tests.integrations.scripts.test_observations import run

pytestmark = [pytest.mark.integration, pytest.mark.fresh_process]

METRICS = {"HausdorffDistance": True, "GeneralizedDiceScore": True, "MeanIoU": False}
"""Whether each is faulty."""


@pytest.fixture(autouse=True)
def _without_earlier_metrics():
    gc.collect()


@pytest.mark.parametrize(("height", "is_right"), [(30, True), (8, False)])
def test_the_hausdorff_distance_is_wrong_for_a_wide_image(height, is_right):
    truth = torch.zeros(1, height, 30, dtype=torch.long)
    truth[0, 2:5, 15:20] = 1
    metric = segmentation.HausdorffDistance(2, input_format="index")
    assert (metric(truth.roll(5, dims=2), truth) == 5) == is_right


def test_the_generalized_dice_score_changes_with_the_order_of_a_batch():
    truth = torch.zeros(2, 8, 8, dtype=torch.long)
    truth[0, :4] = 1
    truth[1, 0, :2] = 2
    prediction = truth.clone()
    prediction[0, 7] = 2
    metric = segmentation.GeneralizedDiceScore(3, input_format="index")
    assert abs(metric(prediction, truth) - metric(prediction.flip(0), truth.flip(0))) > 0.01


@pytest.mark.parametrize("is_in_function", [False, True])
@pytest.mark.parametrize("name", METRICS)
def test_a_torch_task_is_refused(name, is_in_function):
    metric = getattr(segmentation, name)(2, input_format="index")
    masks = torch.eye(4, dtype=torch.long).expand(3, 4, 4)
    with creating_task(Context(0, 1, 0)):
        task = TorchTask(
            module=torch.nn.Identity,
            optimizer=None,
            loss=lambda *_: torch.zeros(()),
            train_data=None,
            eval_data=(masks, masks),
            metrics=(lambda *pair: {"score": metric(*pair)}) if is_in_function else {"a": metric},
        )
    with pytest.raises(TaskRefusedError, match=name) if METRICS[name] else nullcontext():
        task.evaluate({})


IMPORT = "from torchmetrics import segmentation\n"
IN_EVALUATE = """
def evaluate():
    metric = segmentation.{name}(2)
    return {{"samples": 1}}
options["evaluate"] = evaluate
"""


@pytest.mark.long
@pytest.mark.parametrize("name", METRICS)
@pytest.mark.parametrize(
    ("before", "end"),
    [
        pytest.param("metric = segmentation.{name}(2)", "", id="before the loop"),
        pytest.param("", "metric = segmentation.{name}(2)", id="in the loop"),
        pytest.param(IN_EVALUATE, "", id="in the evaluation"),
    ],
)
def test_a_script_is_refused(tmp_path, name, before, end):
    before = IMPORT + before.format(name=name)
    summary = run(tmp_path, before, end=end.format(name=name), replicas=1).record.summary
    expected = ("Failed", 0) if METRICS[name] else ("Succeeded", summary["rounds_target"])
    assert (summary["phase"], summary["rounds_completed"]) == expected
    assert (name in summary["message"]) == METRICS[name]
