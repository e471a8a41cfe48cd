"""A metrics function gets what the model gave for each sample, whatever the batch size."""

from functools import partial
from typing import NamedTuple

import numpy as np
import pytest
import torch
import torchmetrics
from sklearn.metrics import roc_auc_score
from torch import nn

from fedcore.metrics import mean_average_precision
from fedcore.tasks import TorchTask
from fedcore.tasks.errors import TaskSetupError

SAMPLES = 12
ALL = torch.arange(SAMPLES)
batch_sizes = pytest.mark.parametrize("batch_size", [1, 2, 3, 4, 5, 11, 12, 100])


def evaluate(metrics, forward, batch_size):
    """Evaluate a model that is a function of the numbers of a batch's samples."""
    task = TorchTask(
        module=nn.Identity,
        optimizer=None,
        loss=lambda *_: torch.zeros(()),
        train_data=None,
        eval_data=(ALL,),
        batch_size=batch_size,
        forward=lambda _, batch: forward(batch[0]),
        metrics=metrics,
    )
    return task.evaluate({}).metrics


def joined(model, batch_size):
    """Return the output that a metrics function gets."""
    seen = []

    def function(output, _target):
        seen.append(output)
        return {}

    evaluate(function, lambda rows: (model(rows), None), batch_size)
    [output] = seen
    return output


def plain(value):
    if hasattr(value, "tolist"):
        return value.tolist()
    if isinstance(value, dict):
        return {name: plain(part) for name, part in value.items()}
    return [plain(part) for part in value] if isinstance(value, list | tuple) else value


class Heads(NamedTuple):
    first: torch.Tensor


def detections(rows, boxes=None):
    return [{"boxes": torch.full((boxes or row % 3, 4), row)} for row in rows.tolist()]


MODELS = {
    "a dict for each image": detections,
    "a tuple of them": lambda rows: tuple(detections(rows)),
    "as many boxes as images": lambda rows: detections(rows, boxes=2),
    "a tensor for each image": lambda rows: [torch.full((2, 2), row) for row in rows],
    "tokens for each text": lambda rows: [[row] * (row % 3) for row in rows.tolist()],
    "texts": lambda rows: [str(row) for row in rows.tolist()],
    "two heads": lambda rows: (rows, -rows),
    "a list of three heads": lambda rows: [rows, -rows, 2 * rows],
    "a named tuple": Heads,
    "scores and detections": lambda rows: (rows, detections(rows)),
    "a dict of lists": lambda rows: {"found": detections(rows), "scores": rows},
    "an array": lambda rows: np.outer(rows, [1, 2]),
    "squeezed scores": lambda rows: torch.outer(rows, torch.arange(3)).squeeze(),
    "a squeezed score": lambda rows: rows[:, None].squeeze(),
}


@batch_sizes
@pytest.mark.parametrize("name", MODELS)
def test_a_function_gets_what_one_batch_of_all_samples_would_give(name, batch_size):
    assert plain(joined(MODELS[name], batch_size)) == plain(MODELS[name](ALL))


@pytest.mark.parametrize("batch_size", [2, 3, 4, 5, 11])
@pytest.mark.parametrize(
    "model",
    [lambda rows: torch.outer(torch.arange(4), rows), lambda rows: rows.repeat_interleave(rows)],
    ids=["time first", "a row for each token"],
)
def test_the_first_axis_need_not_be_the_samples(model, batch_size):
    assert torch.equal(joined(model, batch_size), model(ALL))


@pytest.mark.parametrize("batch_size", [1, 2, 3])
def test_images_of_several_sizes_are_not_padded(batch_size):
    def model(rows):
        return rows.reshape(-1, 1, 1).expand(-1, 2, 3 if rows[0] < 6 else 5)

    expected = [model(row[None])[0] for row in ALL]
    assert plain(joined(model, batch_size)) == plain(expected)


@pytest.mark.parametrize(
    "model",
    [
        lambda rows: {"scores": rows} | ({"boxes": rows} if rows[0] else {}),
        lambda rows: {"boxes": rows if rows[0] else None},
        lambda rows: torch.zeros(7, 7 + rows[0]),
        lambda rows: [{"boxes": row} for row in rows if row % 5],
    ],
    ids=["keys", "None", "no axis of samples", "images are left out"],
)
def test_what_cannot_be_joined_is_refused(model):
    with pytest.raises(TaskSetupError, match="cannot be joined"):
        joined(model, 4)


@pytest.mark.parametrize("batch_size", [1, 2, 3])
def test_torchmetrics_gets_only_real_pixels_and_reads_all_logits_alike(batch_size):
    def forward(rows):
        # The logits of the first images look like probabilities.
        pixels, scale = (3, 1) if rows[0] < 6 else (5, 3)
        numbers = rows[:, None] * 5 + torch.arange(pixels)
        return scale * (numbers * 0.37 % 1), numbers % 2

    batches = [forward(row[None]) for row in ALL]
    logits, labels = (torch.cat(part, dim=1)[0] for part in zip(*batches, strict=True))
    found = evaluate({"auc": torchmetrics.AUROC("binary")}, forward, batch_size)
    assert found["auc"] == pytest.approx(roc_auc_score(labels, logits))


MAP = partial(mean_average_precision, labels={1: "nodule"})


@pytest.mark.parametrize("batch_size", [1, 2, 5])
@pytest.mark.parametrize(
    "metrics",
    [MAP, {"map": MAP}, lambda outputs, targets: {"map": MAP(targets, outputs)}],
    ids=["alone", "named", "in a function"],
)
@pytest.mark.parametrize(("shift", "expected"), [(0, 1), (2, 0)], ids=["perfect", "other images"])
def test_a_detector_is_judged_image_by_image(metrics, batch_size, shift, expected):
    def image(row):
        left = 20 * (int(row) % SAMPLES)
        return {"boxes": torch.tensor([[left, 0, left + 8, 8]]), "labels": torch.tensor([1])}

    def forward(rows):
        found = [image(row + shift) | {"scores": torch.tensor([0.9])} for row in rows]
        return found, tuple(map(image, rows))

    assert evaluate(metrics, forward, batch_size) == {"map": expected}


def test_a_detector_must_name_its_classes():
    with pytest.raises(TaskSetupError, match="must be told the classes"):
        evaluate(["mean_average_precision"], None, 1)
