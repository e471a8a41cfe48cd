"""`fedcore.federate` with a function ``evaluate``, in the scripts of examples/scripts."""

import csv
import json

import numpy as np
import pytest
from safetensors.numpy import load_file
from sklearn.metrics import roc_auc_score

from tests.examples.test_trainers import KILL, run, script, train

pytestmark = [pytest.mark.examples, pytest.mark.filterwarnings("default")]

SITE = 'import os\nsite = int(os.environ["FEDCORE_WORKER_INDEX"])\n'
EVALUATE = """
import random, numpy as np

def evaluate(model):
    {predict}
    random.random(), np.random.random(), {draw}
    # Site 1 has no positives. Rounding keeps different scores out of one bin.
    labels = np.arange(20) % 2 * (1 - site)
    scores = np.round(np.asarray(logits, float).ravel()[:20], 1)
    np.save(f"predictions-{{site}}.npy", [labels, scores])
    return {{
        "samples": 20,
        "auc": fedcore.metrics.roc_auc(labels, scores, from_logits=True),
        "checksum": sum(np.abs(np.asarray(weight, float)).sum() for weight in {weights}),
    }}

import fedcore.metrics
fedcore.federate({trainer}, evaluate=evaluate)
"""
PARTS = {
    "transformers": {
        "predict": "assert not model.training; logits = trainer.predict(data[100:]).predictions",
        "draw": "torch.rand(1)",
        "weights": "[weight.data for weight in model.parameters()]",
        "trainer": "trainer",
    },
    "lightning": {
        "predict": "assert not model.training; logits = model.layers(next(iter(train))[0])",
        "draw": "torch.rand(1)",
        "weights": "model.state_dict().values()",
        "trainer": "trainer",
    },
    "keras": {
        "predict": "logits = model.predict(x[200:], verbose=0)",
        "draw": "keras.random.normal((1,)), model(x[:4], training=False)",
        "weights": "model.get_weights()",
        "trainer": "model",
    },
}


@pytest.fixture(autouse=True)
def _environment(monkeypatch):
    monkeypatch.setenv("KERAS_BACKEND", "jax")
    monkeypatch.setenv("OMP_NUM_THREADS", "1")


@pytest.mark.parametrize("name", PARTS)
def test_evaluate_pools_metrics_of_the_global_model_and_leaves_training_alone(tmp_path, name):
    parts = PARTS[name]
    plain = SITE + script(name, "(0)\n", "(site)\n")  # the seed, and so the data
    evaluating = plain.replace(f"fedcore.federate({parts['trainer']})", EVALUATE.format(**parts))
    # The first round ends amid an epoch, and a worker is killed in the second.
    job = {"rounds": 2, "epochs": 1.5, "workers": 2}
    train(tmp_path / "plain", plain, **job)
    folder = tmp_path / "evaluating"
    train(folder, KILL + evaluating, **job)
    assert (folder / "killed").exists()

    model = folder / "run/model.safetensors"
    assert model.read_bytes() == (tmp_path / "plain/run/model.safetensors").read_bytes()

    summary = json.loads((folder / "run/summary.json").read_text())
    labels, scores = np.hstack([np.load(folder / f"predictions-{site}.npy") for site in (0, 1)])
    assert summary["metrics_pooled"] == ["auc"]
    assert summary["metrics"]["auc"] == pytest.approx(roc_auc_score(labels, scores), abs=1e-9)

    # Both workers have evaluated the same model in each round, and the delivered one in the end.
    with (folder / "run/updates.csv").open() as file:
        seen = {(row["round"], row["eval_checksum"]) for row in csv.DictReader(file)}
    assert len(seen) == len({checksum for _, checksum in seen}) == 2
    delivered = load_file(model)
    delivered.pop("lm_head.weight", None)  # GPT-2 ties it to the embedding
    checksum = sum(np.abs(weight.astype(float)).sum() for weight in delivered.values())
    assert summary["metrics"]["checksum"] == pytest.approx(checksum, rel=1e-9)


def test_lightning_needs_no_validation_loop_for_it(tmp_path):
    option = 'fedcore.federate(trainer, evaluate=lambda: {"samples": 1, "answer": 42})'
    text = script("lightning", "fedcore.federate(trainer)", option)
    text = text.replace("fit(model, train, validation)", "fit(model, train)")
    [row], _ = train(tmp_path, text, rounds=1, epochs=1)
    assert float(row["answer"]) == 42


def test_it_cannot_run_lightnings_trainer_within_its_fit(tmp_path):
    option = "fedcore.federate(trainer, evaluate=lambda: trainer.validate(model, validation))"
    text = script("lightning", "fedcore.federate(trainer)", option)
    done, _ = run(tmp_path, text, rounds=1, epochs=1)
    assert done.returncode != 0
    assert "call the model on each batch" in " ".join((done.stdout + done.stderr).split())
