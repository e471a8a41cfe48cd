"""A table network takes the steps that PyTorch would, and its description survives a job."""

from dataclasses import replace

import numpy as np
import polars as pl
import pytest

from fedcore.analyses import Schema
from fedcore.analyses.statistics.summary import summarize
from fedcore.analyses.tables.encoding import ModelDescription
from fedcore.protocol.auth.keys import public_text
from fedcore.tasks import Context, DatasetRules, TaskSetupError, Work
from fedcore.tasks.errors import TaskRefusedError
from support.table_models import TARGETS, draw_table, network
from tests.reference.harness import run_job
from tests.reference.jobs import Faults, Scenario, site_key


def with_table(context, table=None):
    (draw_table(context.index) if table is None else table).write_csv(
        file := context.state_dir / "table.csv"
    )
    return replace(context, data_dir=file)


@pytest.fixture
def context(tmp_path):
    return with_table(Context(0, 1, 0, {"target": "ill"}, state_dir=tmp_path))


@pytest.mark.torch
@pytest.mark.parametrize("target", TARGETS.values())
def test_a_step_equals_that_of_pytorch(context, target):
    import torch
    from torch.nn import functional

    task, table = (
        network(
            replace(context, parameters={"target": target}), batch_size=150, validation_fraction=0
        ),
        draw_table(0),
    )
    weights = task.initial_weights(1)
    tensors = {
        name: torch.tensor(array, requires_grad=True)
        for name, array in weights.items()
        if name != "description"
    }
    age = (table["age"].fill_null(60) - 60) / 17
    x = torch.tensor(
        np.column_stack([age, table.select("smoker", "dose", "ward").to_dummies()]),
        dtype=torch.float32,
    )
    for number in range(3):
        x = (x.tanh() if number else x) @ tensors[f"layer{number}.weight"] + tensors[
            f"layer{number}.bias"
        ]
    y = torch.tensor(table[target].to_list())
    if target == "score":
        loss = functional.mse_loss(x[:, 0], (y - 1) / 2) / 2
    else:
        loss = (
            functional.binary_cross_entropy_with_logits(x[:, 0], y.float())
            if target == "ill"
            else functional.cross_entropy(x, y)
        )
    loss.backward()
    trained = task.train(weights, Work(1, 0, 1))
    assert trained.loss == pytest.approx(loss.item() * (8 if target == "score" else 1), rel=1e-5)
    for name, tensor in tensors.items():
        np.testing.assert_allclose(
            trained.weights[name], (tensor - 0.1 * tensor.grad).detach().numpy(), atol=1e-6
        )


def test_a_schema_gives_the_features_without_the_columns_of_the_target(context):
    schema = Schema.combine([summarize(draw_table(0).select("age", "came", "ward", "score"))])
    task = network(
        context,
        schema=schema,
        numbers=None,
        categories=None,
        target=(pl.col("score") > 1).alias("high"),
        classes=[False, True],
    )
    description = ModelDescription.from_tensor(task.initial_weights(0)["description"])
    np.testing.assert_array_equal(
        description.one_hot(draw_table(1)), schema.encode(draw_table(1), "score")
    )


def test_all_rows_of_a_person_are_on_one_side(context):
    context = with_table(
        replace(context, dataset=DatasetRules(person="id")),
        draw_table(0).with_columns(pl.col("id") % 5),
    )
    assert network(context).eval_samples() in {30, 60, 90, 120}
    with pytest.raises(TaskSetupError, match="id identifies a person"):
        network(context, numbers={"id": (0, 1)})


@pytest.mark.parametrize(
    ("changes", "text"),
    [
        ({"numbers": {"weight": (70, 10)}}, 'no column "weight"'),
        ({"numbers": {"age": (60, 0)}}, "positive scale"),
        ({"categories": {"ward": ["Zug", "a b"]}}, "Genève"),
        ({"categories": {"dose": [1, 1.0]}}, "distinct"),
        ({"classes": [1, 2]}, 'column "ill"'),
        ({"classes": None}, "give the classes of ill"),
        ({"numbers": {"age": (61, 17)}}, "different layers, columns, categories or scales"),
        ({"hidden": [8, 5]}, "different layers, columns, categories or scales"),
    ],
)
def test_what_does_not_fit_is_refused(context, changes, text):
    with pytest.raises(TaskRefusedError, match=text):
        network(context, **changes).evaluate(network(context).initial_weights(0))


def test_unknown_categories_can_count_as_missing(context):
    context = replace(
        context, replicas=0, parameters={"target": "ill", "unknownCategories": "missing"}
    )
    assert network(context, categories={"ward": ["Zug", "a b"]}).eval_samples() == 150
    with pytest.raises(TaskRefusedError, match="no treatment applies to an outcome"):
        network(context, classes=[1, 2])


def site_task(context):
    return network(with_table(context))


SITES = [
    {"name": f"site-{index}", "indexes": str(index), "publicKey": public_text(site_key(index))}
    for index in range(3)
]


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {"workers.sites": SITES},
        {"aggregation.serverOptimizer": "fedadam", "transport.upload": "int8"},
    ],
)
def test_the_description_survives_masks_compression_a_server_optimizer_and_crashes(
    context, tmp_path, options
):
    job = {
        "rounds": 3,
        "task.entrypoint": f"{__name__}:site_task",
        "task.parameters": {"target": "ill"},
        "workers.replicas": 3,
    }
    record = run_job(
        Scenario(0, job | options, Faults(worker_crashes={10}, coordinator_crashes={18})), tmp_path
    )
    assert record.summary["phase"] == "Succeeded", record.events[-1]
    assert (bool(record.cohorts), record.summary["coordinator_restarts"]) == (
        "workers.sites" in options,
        1,
    )
    assert (
        record.model["description"].tobytes()
        == network(context).initial_weights(0)["description"].tobytes()
    )
