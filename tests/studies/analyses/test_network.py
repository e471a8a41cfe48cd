"""A table network takes the steps that PyTorch would, and its description survives a job."""

import json
from dataclasses import replace

import numpy as np
import polars as pl
import pytest

from fedcore.protocol.auth.keys import public_text
from fedcore.tasks import Context, DatasetRules, TaskSetupError, Work
from fedcore.tasks.errors import TaskRefusedError
from fedcore_studies.analyses.tables.encoding import ModelDescription
from support.table_models import CODEBOOK, TARGETS, draw_table, network
from tests.reference.harness import run_job
from tests.reference.jobs import Faults, Scenario, site_key


def with_table(context, table=None):
    (draw_table(context.index) if table is None else table).write_csv(
        file := context.state_dir / "table.csv"
    )
    return replace(context, data_dir=file)


@pytest.fixture
def context(tmp_path):
    return with_table(
        Context(0, 1, 0, {"target": "ill", "codebook": json.dumps(CODEBOOK)}, state_dir=tmp_path)
    )


@pytest.mark.parametrize("target", TARGETS.values())
def test_a_step_equals_that_of_pytorch(context, target):
    import torch
    from torch.nn import functional

    task, table = (
        network(context, target=target, batch_size=150, validation_fraction=0),
        draw_table(0),
    )
    weights = task.initial_weights(1)
    tensors = {
        name: torch.tensor(array, requires_grad=True)
        for name, array in weights.items()
        if name != "description"
    }
    age = (table["age"].fill_null(60) - 60) / 30
    weeks = (table["left"] - table["came"]).dt.total_days() / 7
    x = torch.tensor(
        np.column_stack([age, weeks, table.select("smoker", "dose", "ward").to_dummies()]),
        dtype=torch.float32,
    )
    for number in range(3):
        x = (x.tanh() if number else x) @ tensors[f"layer{number}.weight"] + tensors[
            f"layer{number}.bias"
        ]
    y = torch.tensor(table[target].to_list())
    if target == "score":
        loss = functional.mse_loss(x[:, 0], (y - 1) / 4) / 2
    else:
        loss = (
            functional.binary_cross_entropy_with_logits(x[:, 0], y.float())
            if target == "ill"
            else functional.cross_entropy(x, y)
        )
    loss.backward()
    trained = task.train(weights, Work(1, 0, 1))
    assert trained.loss == pytest.approx(loss.item() * (32 if target == "score" else 1), rel=1e-5)
    for name, tensor in tensors.items():
        np.testing.assert_allclose(
            trained.weights[name], (tensor - 0.1 * tensor.grad).detach().numpy(), atol=1e-6
        )
        update = trained.weights[name] - weights[name]
        np.testing.assert_allclose(update, -0.1 * tensor.grad.numpy(), atol=1e-6)


def with_variables(context, **variables):
    codebook = CODEBOOK | {"variables": CODEBOOK["variables"] | variables}
    if context.dataset is not None:
        codebook["rowsPerPerson"] = "many"
    return replace(context, parameters={"target": "ill", "codebook": json.dumps(codebook)})


def test_the_default_features_are_measured_and_leave_out_the_source_of_the_target(context):
    task = network(with_variables(context, years={"range": [0, 5]}), features=())
    description = ModelDescription.from_tensor(task.initial_weights(0)["description"])
    assert description.features == ("age", "dose", "grade", "smoker", "ward", "years")


def test_a_site_without_a_feature_trains_with_a_warning_but_does_not_validate(context, tmp_path):
    (tmp_path / "table.mapping.yaml").write_text("age: {absent: true}")
    lines = []
    assert network(replace(context, log=lines.append)).samples()
    assert lines == ["warning: age has no values"]
    with pytest.raises(TaskRefusedError, match="no values of age"):
        network(replace(context, replicas=0))


def test_only_eligible_rows_are_used(context):
    codebook = json.dumps(CODEBOOK | {"include": ["age >= 60"]})
    task = network(replace(context, parameters={"target": "ill", "codebook": codebook}))
    assert task.samples() + task.eval_samples() == (draw_table(0)["age"] >= 60).sum()


def test_all_rows_of_a_person_are_on_one_side(context):
    context = with_table(
        replace(context, dataset=DatasetRules(person="id")),
        draw_table(0).with_columns(pl.col("id") % 5),
    )
    assert network(with_variables(context)).eval_samples() in {30, 60, 90, 120}
    with pytest.raises(TaskSetupError, match="identifies a person"):
        network(with_variables(context, id={"range": [0, 5]}), features=["id"])


@pytest.mark.parametrize(
    ("variables", "changes", "text"),
    [
        ({"weight": {}}, {}, "no column weight"),
        ({"age": {}}, {}, "age needs a range"),
        ({"ward": {"categories": ["Zug", "a b"]}}, {}, "Genève"),
        ({}, {"features": ["came"]}, 'no number or categorical variable "came"'),
        ({"age": {"range": [0, 100]}}, {}, "other layers or variables"),
        ({}, {"hidden": [8, 5]}, "other layers or variables"),
    ],
)
def test_rejects_settings_that_do_not_fit(context, variables, changes, text):
    weights = network(context).initial_weights(0)
    with pytest.raises(TaskRefusedError, match=text):
        network(with_variables(context, **variables), **changes).evaluate(weights)


def site_task(context):
    return network(with_table(context))


SITES = [
    {"name": f"site-{index}", "indexes": str(index), "publicKey": public_text(site_key(index))}
    for index in range(3)
]


@pytest.mark.long
@pytest.mark.parametrize(
    "options",
    [
        {"workers.sites": SITES},
        {"aggregation.serverOptimizer": "fedadam", "transport.compression": True},
    ],
)
def test_the_description_survives_masks_compression_a_server_optimizer_and_crashes(
    context, tmp_path, options
):
    job = {
        "rounds": 3,
        "study.codebook": CODEBOOK,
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
