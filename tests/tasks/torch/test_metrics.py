"""The metrics of a TorchTask do not depend on its batches."""

from collections import OrderedDict
from functools import partial

import numpy as np
import pytest
import torch
import torchmetrics
from sklearn.metrics import f1_score, roc_auc_score
from torch import nn
from torch.nn import functional

from fedcore import metrics
from fedcore.client.metrics import read_evaluation
from fedcore.tasks import Evaluated, PrivateTorchTask, TorchTask
from fedcore.tasks.errors import TaskSetupError
from support.scored_task import predictions, tokens

LABELS, LOGITS = (torch.from_numpy(array) for array in predictions(2, scale=12.0))
DATA = LOGITS, LABELS.float()
AUC = roc_auc_score(LABELS, LOGITS)


def make(
    given,
    data=DATA,
    loss=functional.binary_cross_entropy_with_logits,
    batch_size=7,
    kind=TorchTask,
    **more,
):
    options = {
        "module": nn.Identity,
        "optimizer": None,
        "train_data": None,
        "eval_data": data,
        "eval_batch_size": batch_size,
    }
    return kind(**options, loss=loss, metrics=given, **more)


@pytest.mark.parametrize("batch_size", [3, 1000])
@pytest.mark.parametrize(
    ("given", "name", "pooled"),
    [
        (["roc_auc", "f1"], "roc_auc", True),
        ({"auc": metrics.roc_auc}, "auc", True),
        (
            {"auc": lambda output, target: metrics.roc_auc(target, output, from_logits=True)},
            "auc",
            True,
        ),
        (lambda output, target: {"auc": roc_auc_score(target, output)}, "auc", False),
        (
            lambda output, target: {"auc": metrics.roc_auc(target, output, from_logits=True)},
            "auc",
            True,
        ),
        (torchmetrics.AUROC("binary"), "BinaryAUROC", False),
        (torchmetrics.MetricCollection({"auc": torchmetrics.AUROC("binary")}), "auc", False),
    ],
)
def test_each_way_to_ask_for_an_auc(given, name, pooled, batch_size):
    task = make(given, batch_size=batch_size)
    for _ in range(2):
        evaluated = task.evaluate({})
        assert evaluated.metrics[name] == pytest.approx(AUC, abs=1e-3 if pooled else 1e-6)
        assert (name in evaluated.statistics) == pooled


def test_the_loss_says_whether_outputs_are_probabilities():
    data = LOGITS.sigmoid(), LABELS.float()
    assert make("f1", data, nn.BCELoss()).evaluate({}).metrics["f1"] == f1_score(LABELS, LOGITS > 0)
    with pytest.raises(TaskSetupError, match="lambda output, target") as error:
        make("f1", data, functional.mse_loss).evaluate({})
    assert "from_logits" in error.value.detail


def test_a_number_for_each_batch_is_refused():
    with pytest.raises(TaskSetupError, match="must return a statistic"):
        make({"auc": lambda output, _: output.mean()}).evaluate({})
    with pytest.raises(TaskSetupError, match="unknown name 'auroc'"):
        make(["auroc"])


def test_an_absent_class_is_no_auc_of_zero():
    assert (
        make({"auc": torchmetrics.AUROC("binary")}, (LOGITS, 0 * LABELS.float()))
        .evaluate({})
        .metrics["auc"]
        is None
    )


@pytest.mark.parametrize("batch_size", [1, 2, 100])
def test_loss_and_perplexity_are_weighted_by_tokens(batch_size):
    labels, logits = map(torch.from_numpy, tokens(2))
    data = logits.transpose(1, 2), labels
    loss = functional.cross_entropy(*data).item()
    found = make(["perplexity"], data, functional.cross_entropy, batch_size).evaluate({}).metrics
    assert found == pytest.approx({"loss": loss, "perplexity": np.exp(loss)})


def test_a_function_gets_only_its_own_padding_and_the_mean_of_scalars():
    def collate(texts):
        return nn.utils.rnn.pad_sequence(
            [torch.tensor(text) for text in texts], batch_first=True, padding_value=-100
        )

    def forward(_module, batch):
        return OrderedDict(loss=batch[:, 0].double().mean(), logits=batch.float()), {
            "labels": batch
        }

    def function(output, target):
        assert [text.tolist() for text in target["labels"]] == [[1, -100], [2, 3], [6, 7, 8]]
        return {"loss": output["loss"]}

    assert make(
        function, [[1], [2, 3], [6, 7, 8]], None, 2, collate_fn=collate, forward=forward
    ).evaluate({}).metrics == {"loss": 3.0}


def test_a_private_task_gives_means_and_the_scores_of_the_auc_for_each_record():
    values = make(
        ["roc_auc", "accuracy", "f1"], (LOGITS[:20], LABELS[:20].float()), kind=PrivateTorchTask
    ).evaluate_records({})
    assert values.keys() == {"roc_auc", "accuracy", "loss"}
    np.testing.assert_array_equal(values["roc_auc"], np.column_stack([LABELS[:20], LOGITS[:20]]))


def test_values_that_are_not_numbers_are_left_out_with_a_warning(capsys):
    odd = {"none": None, "text": "0.5", "vector": torch.ones(2), "": 1.0}
    good = {"tensor": torch.tensor([0.5]), "flag": np.True_}
    assert read_evaluation(Evaluated(3, odd | good))[1:4] == (
        {"tensor": 0.5, "flag": 1.0},
        None,
        {},
    )
    assert capsys.readouterr().err.count("metric_dropped") == len(odd)


def test_values_that_are_not_finite_have_failed():
    failed = {"diverged": metrics.mean([np.inf]), "inf": torch.tensor(np.inf), "nan": np.nan}
    evaluation = read_evaluation(
        Evaluated(3, failed | {"one class": metrics.roc_auc([0], [0.1], from_logits=True)})
    )
    assert (evaluation.failed, evaluation.metrics, [*evaluation.statistics]) == (
        tuple(failed),
        {},
        ["one class"],
    )


@pytest.mark.parametrize("given", [None, ["accuracy", "f1"]])
@pytest.mark.parametrize("ignored", [255, 0, -100])
@pytest.mark.parametrize(
    "wrap",
    [nn.CrossEntropyLoss, partial(partial, functional.cross_entropy)],
    ids=["module", "partial"],
)
def test_labels_that_the_loss_ignores_count_for_nothing(given, ignored, wrap):
    scores, labels = (
        torch.randn(20, 3, generator=torch.Generator().manual_seed(0)),
        torch.arange(20) % 2 + 1,
    )
    expected = make(given, (scores[9:], labels[9:]), nn.CrossEntropyLoss()).evaluate({}).metrics
    labels[:9] = ignored
    assert make(given, (scores, labels), wrap(ignore_index=ignored)).evaluate(
        {}
    ).metrics == pytest.approx(expected)
    assert "accuracy" in expected


@pytest.mark.parametrize(
    ("scores", "labels", "loss"),
    [
        (torch.tensor([[1.0, 0.0], [np.nan, 0.0]]), torch.tensor([0, 0]), functional.cross_entropy),
        (torch.tensor([-1.0, np.nan]), torch.zeros(2), functional.binary_cross_entropy_with_logits),
    ],
)
def test_a_prediction_of_nan_is_never_right(scores, labels, loss):
    assert read_evaluation(make(None, (scores, labels), loss).evaluate({})).failed == (
        "accuracy",
        "loss",
    )
    private = make(None, (scores, labels), loss, kind=PrivateTorchTask).evaluate_records({})
    assert (list(private["accuracy"]), private["loss"][1]) == ([1, -np.inf], np.inf)


def test_dice_must_be_told_what_the_masks_are():
    masks = torch.zeros(12, 2, 20, 20)
    masks[:, 0, 2:14, 2:14] = masks[:, 1, 7:9, 7:9] = 1
    # The model finds the whole tumor, and never its core.
    data = torch.where(masks * torch.tensor([1, 0])[:, None, None] > 0, 5.0, -5.0), masks
    for untold in (["dice"], {"overlap": metrics.dice}):
        with pytest.raises(TaskSetupError, match="channels="):
            make(untold, data)
    dice = partial(metrics.dice, channels=["whole", "core"])
    for told in (dice, [dice], {"dice": dice}):
        assert make(told, data).evaluate({}).metrics["dice"] == 0.5


def test_dice_of_label_maps_follows_the_ignored_label_of_the_loss():
    labels = torch.tensor([[[1, 1], [2, 255]]] * 5)
    logits = functional.one_hot(torch.tensor([[[1, 0], [2, 2]]] * 5)).movedim(-1, 1).float()
    dice = partial(metrics.dice, labels={1: "liver", 2: "tumor"})
    task = make(dice, (logits, labels), nn.CrossEntropyLoss(ignore_index=255), batch_size=2)
    assert task.evaluate({}).metrics["dice"] == pytest.approx((2 / 3 + 1) / 2)
