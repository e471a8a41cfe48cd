"""`fedcore.federate` with the trainers of Hugging Face, Lightning and Keras, in the scripts of
examples/scripts.
"""

import csv
import json
import re
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

import fedcore

pytestmark = [pytest.mark.examples, pytest.mark.filterwarnings("default")]

SCRIPTS = Path(__file__).parents[2] / "examples/scripts"
SAMPLES = {"transformers": 100, "lightning": 200, "keras": 200}
KILL = """
import os, signal
from pathlib import Path
from fedcore.integrations.scripts.script_side.batch_loop import BatchLoop

def note_step(self, note_step=BatchLoop.note_step):
    position = self._position
    if position.rounds == 1 and position.epoch == 2 and position.batch > 3 and not Path("killed").exists():
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    note_step(self)

BatchLoop.note_step = note_step
"""  # noqa: E501
TWO_SITES = """
import os, lightning, torch, fedcore
from torch.utils.data import DataLoader

site = int(os.environ["FEDCORE_WORKER_INDEX"])

class Mean(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.mean = torch.nn.Parameter(torch.ones(1))

    def training_step(self, batch, _index):
        return (self.mean - batch).square().mean()

    def validation_step(self, batch, _index, dataloader_idx):
        self.log("val_site", float(site))

    def test_step(self, batch, _index):
        self.log("test_loss", (self.mean - batch).square().mean())

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.5)  # one step leads to the site's own mean

loader = DataLoader(torch.full((4,), 10.0 * site), batch_size=4)
checkpoint = lightning.pytorch.callbacks.ModelCheckpoint(save_last=True)
trainer = fedcore.federate(lightning.Trainer(max_epochs=1, logger=False, callbacks=checkpoint))
trainer.fit(Mean(), loader, [DataLoader(torch.zeros(size), batch_size=4) for size in [(9, 1), (1, 9)][site]])
print("final loss:", trainer.test(dataloaders=loader)[0]["test_loss"])
for name in ("best", "last"):
    print("final loss:", trainer.test(dataloaders=loader, ckpt_path=name)[0]["test_loss"])
"""  # noqa: E501
PREPROCESSING = """
import os, keras, numpy as np, fedcore

site = int(os.environ["FEDCORE_WORKER_INDEX"])
x = np.arange(8, dtype="float32")[:, None] + 10 * site
(scaler := keras.layers.Normalization()).adapt(x)
model = keras.Sequential([keras.Input((1,)), scaler, keras.layers.Dense(1, kernel_initializer="ones")])
model.compile(keras.optimizers.SGD(0.001), "mse")
model.evaluate(x, x, verbose=0)  # compiles it with the site's own scaler
fedcore.federate(model)
model.fit(x, x, validation_data=(x, x), verbose=0, callbacks=[keras.callbacks.ModelCheckpoint("best.weights.h5", save_weights_only=True)])
model.load_weights("best.weights.h5")
print("final loss:", model.evaluate(x, x, verbose=0))
"""  # noqa: E501


@pytest.fixture(autouse=True)
def _environment(monkeypatch):
    monkeypatch.setenv("KERAS_BACKEND", "jax")
    monkeypatch.setenv("OMP_NUM_THREADS", "1")


def script(name, old="", new=""):
    text = (SCRIPTS / f"{name}_federated.py").read_text()
    assert old in text
    return text.replace(old, new)


def run(folder, text, *, rounds, epochs, workers=1):
    """Run a script as a job, and return its process and what the workers have logged."""
    folder.mkdir(exist_ok=True)
    (folder / "train.py").write_text(text)
    spec = {
        "rounds": rounds,
        "task": {"script": {"path": "train.py"}},
        "workload": {"epochs": epochs, "policy": "fixed"},
        "quorum": {"percent": 100, "roundTimeoutSeconds": 300},
        "workers": {"replicas": workers},
    }
    job = {
        "apiVersion": "fedcore.dev/v1alpha1",
        "kind": "FederatedJob",
        "metadata": {"name": "trainer"},
        "spec": spec,
    }
    (folder / "job.yaml").write_text(json.dumps(job))
    command = [
        sys.executable,
        "-m",
        "fedcore.cli.main",
        "run",
        "job.yaml",
        "--run-dir",
        "run",
        "--no-report",
    ]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=500)
    return done, "".join(path.read_text() for path in sorted(folder.glob("run/logs/worker-*.log")))


def train(folder, text, **job):
    """Return the rounds of a job, and the final losses that its script has printed."""
    done, logs = run(folder, text, **job)
    assert done.returncode == 0, done.stdout + done.stderr + logs[-3000:]
    with (folder / "run/rounds.csv").open() as file:
        return list(csv.DictReader(file)), final_losses(logs)


def final_losses(output):
    return [float(loss) for loss in re.findall(r"final loss: ([\d.]+)", output)]


@pytest.mark.parametrize("name", SAMPLES)
def test_one_worker_ends_with_the_loss_of_the_script_alone(tmp_path, name):
    alone = subprocess.run(
        [sys.executable, SCRIPTS / f"{name}_federated.py"],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=500,
    )
    [expected] = final_losses(alone.stdout)
    rounds, [loss] = train(tmp_path / "job", script(name), rounds=2, epochs=2)
    print(f"{name}: final loss {expected:.8f} alone, {loss:.8f} in a job")
    assert loss == pytest.approx(expected, abs=1e-5)
    assert [int(row["samples"]) for row in rounds] == [SAMPLES[name]] * 2
    assert float(rounds[0]["train_loss"]) > float(rounds[1]["train_loss"]) > 0
    if name != "transformers":  # whose own loss is not weighted by tokens; see test_lora.py
        assert float(rounds[1]["loss"]) == pytest.approx(expected, abs=1e-5)


def test_hugging_faces_trainer_ends_with_the_same_loss_in_quarters_of_an_epoch(tmp_path):
    text = script("transformers", "num_train_epochs=4", 'num_train_epochs=2, eval_strategy="epoch"')
    alone = subprocess.run(
        [sys.executable, "-c", text], cwd=tmp_path, capture_output=True, text=True, timeout=500
    )
    assert train(tmp_path / "job", text, rounds=8, epochs=0.25)[1] == pytest.approx(
        final_losses(alone.stdout), abs=1e-5
    )


def test_lightning_pools_each_validation_set_by_its_own_size_and_tests_the_global_model(tmp_path):
    done, logs = run(tmp_path, TWO_SITES, rounds=1, epochs=1, workers=2)
    assert done.returncode == 0, done.stdout + logs[-3000:]
    metrics = json.loads((tmp_path / "run/summary.json").read_text())["metrics"]
    assert (metrics["site_dataloader_idx_0"], metrics["site_dataloader_idx_1"]) == pytest.approx(
        (0.1, 0.9)
    )
    assert final_losses(logs) == [25] * 6  # a site's local model would have 0


@pytest.mark.parametrize("name", SAMPLES)
def test_a_script_that_is_killed_amid_an_epoch_gives_the_same_bytes(tmp_path, name):
    epochs = 1.5 if name == "transformers" else 2
    train(tmp_path / "whole", script(name), rounds=2, epochs=epochs)
    train(tmp_path / "killed", KILL + script(name), rounds=2, epochs=epochs)
    assert (tmp_path / "killed/killed").exists()
    assert (tmp_path / "killed/run/model.safetensors").read_bytes() == (
        tmp_path / "whole/run/model.safetensors"
    ).read_bytes()


def test_the_schedule_of_hugging_faces_trainer_spans_the_job(tmp_path):
    text = script("transformers", "num_train_epochs=4", "num_train_epochs=1, logging_steps=1")
    train(tmp_path, text + "trainer.save_state()\n", rounds=2, epochs=1.5)
    state = tmp_path / "output/trainer_state.json"
    rates = [
        entry["learning_rate"]
        for entry in json.loads(state.read_text())["log_history"]
        if "learning_rate" in entry
    ]
    # 3 epochs of 7 steps, of which 3 warm up
    assert rates[3:] == pytest.approx([0.01 * left / 18 for left in range(18, 0, -1)])


@pytest.mark.parametrize(
    ("name", "old", "new", "message"),
    [
        (
            "transformers",
            "warmup_steps=3",
            "auto_find_batch_size=True",
            "auto_find_batch_size cannot be used",
        ),
        (
            "lightning",
            "max_epochs=4",
            "max_epochs=4, max_time={'hours': 1}",
            "Timer cannot be used",
        ),
        (
            "lightning",
            "max_epochs=4",
            "max_epochs=4, accelerator='cpu', devices=2",
            "the trainer uses 2 processes, but the worker has started 1",
        ),
        ("keras", "epochs=4", "epochs=3", "set epochs to 4"),
    ],
)
def test_rejects_options_without_effect(tmp_path, name, old, new, message):
    done, logs = run(tmp_path, script(name, old, new), rounds=2, epochs=2)
    assert done.returncode != 0
    assert message in logs


def test_keras_computes_with_the_scaler_of_the_global_model_and_loads_no_local_checkpoint(tmp_path):
    done, logs = run(tmp_path, PREPROCESSING, rounds=2, epochs=1, workers=2)
    assert done.returncode == 0, logs[-3000:]
    weights = {
        name.rpartition("/")[2]: array.item()
        for name, array in load_file(tmp_path / "run/model.safetensors").items()
    }
    x = np.concatenate([np.arange(8), np.arange(8) + 10])
    predicted = (x - weights["mean"]) / np.sqrt(weights["variance"]) * weights["kernel"] + weights[
        "bias"
    ]
    reported = json.loads((tmp_path / "run/summary.json").read_text())["metrics"]["loss"]
    assert reported == pytest.approx(np.square(predicted - x).mean(), rel=1e-5)
    assert np.mean(final_losses(logs)) == pytest.approx(reported, rel=1e-5)


def test_keras_workers_with_different_fixed_scalers_are_refused(tmp_path):
    text = PREPROCESSING.replace(
        "Normalization()).adapt(x)", "Normalization(mean=x.mean(), variance=1.0))"
    )
    done, logs = run(tmp_path, text, rounds=1, epochs=1, workers=2)
    assert done.returncode != 0
    assert "differs from that of others" in done.stdout + done.stderr + logs


def test_other_objects_are_refused_also_without_a_job():
    with pytest.raises(TypeError, match="not dict"):
        fedcore.federate({})


def test_federate_compares_what_must_agree(tmp_path):
    agree = "agree={'site': [__import__('os').environ['FEDCORE_WORKER_INDEX']]}"
    text = script("keras", "federate(model)", f"federate(model, {agree})")
    done, _ = run(tmp_path, text, rounds=1, epochs=1, workers=2)
    assert 'differ in "site"' in done.stdout + done.stderr
