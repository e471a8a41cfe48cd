"""Three sites run a trainer: the reported loss is that of the delivered model, and each baseline
that of the script alone.
"""

import json
import os
import subprocess
import sys

import numpy as np
import pytest

from fedcore._util.process.landlock import landlock_version
from support.delivered import assert_reported
from tests.examples.test_trainers import SCRIPTS

pytestmark = [
    pytest.mark.examples,
    pytest.mark.skipif(not landlock_version(), reason="needs Landlock"),
]

START = """
import json, os, sys
from pathlib import Path
from safetensors.numpy import load_file
SITE, OUTPUT = int(os.environ["FEDCORE_WORKER_INDEX"]), sys.argv[1]
"""
CHANGES = {
    "transformers": {"torch.arange(8))": "torch.arange(8) * (2 * SITE + 1))", '"output"': "OUTPUT"},
    "lightning": {
        "\ny = ": "\nx += 0.2 * SITE\ny = ",
        "max_epochs=4": "max_epochs=4, default_root_dir=OUTPUT",
    },
    "keras": {
        "\ny = ": "\nx += 0.2 * SITE\ny = ",
        "epochs=4": (
            "epochs=4, callbacks=[keras.callbacks.ModelCheckpoint(OUTPUT + '/{epoch}.keras')]"
        ),
    },
}
"""Give each site its own data, and write checkpoints to an absolute path."""
MEASURES = {
    "transformers": """
def measure():
    ids, labels = (torch.stack([row[key] for row in data[100:]]) for key in ("input_ids", "labels"))
    return model.eval()(ids, labels=labels).loss.item(), int(labels[:, 1:].ne(-100).sum())
def load(weights):
    assert not model.load_state_dict({name: torch.tensor(value) for name, value in weights.items()}, strict=False).unexpected_keys
""",  # noqa: E501
    "lightning": """
def measure():
    return nn.functional.cross_entropy(model.eval().layers(x[200:]), y[200:]).item(), 50
def load(weights):
    model.load_state_dict({name: torch.tensor(value) for name, value in weights.items()})
""",
    "keras": """
def measure():
    return model.evaluate(x[200:], y[200:], batch_size=50)[0], 50
def load(weights):
    for variable in model.weights:
        variable.assign(weights[variable.path])
""",
}
"""``measure`` returns the validation loss, and the number of samples or tokens behind it."""
END = """
if OUTPUT.endswith("federated"):
    found = [path for path in Path(OUTPUT, f"worker-{SITE}").rglob("*") if path.suffix in {".safetensors", ".ckpt", ".keras"}]
    Path(f"checkpoints-{SITE}.json").write_text(json.dumps({str(path): path.stat().st_mtime_ns for path in found}))
else:
    alone = measure()[0]
    load(load_file("run/model.safetensors"))
    print(json.dumps([alone, *measure()]))
"""  # noqa: E501


@pytest.mark.parametrize("name", CHANGES)
def test_the_figures_are_those_of_other_processes_and_the_checkpoints_stay(
    tmp_path, monkeypatch, name
):
    monkeypatch.setenv("KERAS_BACKEND", "jax")
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    text = (SCRIPTS / f"{name}_federated.py").read_text()
    for old, new in CHANGES[name].items():
        assert text.count(old) == 1
        text = text.replace(old, new)
    (project := tmp_path / "project").mkdir()
    (project / "train.py").write_text(START + text + MEASURES[name] + END)
    spec = {
        "rounds": 2,
        "task": {"script": {"path": "train.py", "args": [str(tmp_path / "federated")]}},
        "workload": {"epochs": 2, "policy": "fixed"},
        "quorum": {"percent": 100, "roundTimeoutSeconds": 300},
        "workers": {"replicas": 3},
        "evaluation": {"baselines": True},
    }
    job = {
        "apiVersion": "fedcore.dev/v1alpha1",
        "kind": "FederatedJob",
        "metadata": {"name": "trainer"},
        "spec": spec,
    }
    (project / "job.yaml").write_text(json.dumps(job))

    def python(*arguments, **environment):
        done = subprocess.run(
            [sys.executable, *arguments],
            cwd=project,
            env=os.environ | environment,
            capture_output=True,
            text=True,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    python("-m", "fedcore.cli.main", "run", "job.yaml", "--run-dir", "run", "--no-report")
    reports = [
        json.loads((project / f"run/state/worker-{site}/comparison.json").read_text())
        for site in range(3)
    ]
    assert [report["problem"] for report in reports] == [""] * 3
    outputs = [
        python("train.py", tmp_path / f"alone-{site}", FEDCORE_WORKER_INDEX=str(site))
        for site in range(3)
    ]
    alone, delivered, counts = np.transpose(
        [json.loads(output.splitlines()[-1]) for output in outputs]
    )
    found = np.transpose(
        [[score["metrics"]["loss"] for score in report["scores"]] for report in reports]
    )
    print(f"{name}: baselines {found[1]}, scripts alone {alone}")
    np.testing.assert_allclose(found, [delivered, alone], rtol=0, atol=1e-5)
    assert_reported(project / "run", {"loss": np.average(delivered, weights=counts)})
    for site in range(3):
        written = json.loads((project / f"checkpoints-{site}.json").read_text())
        assert written
        assert {path: (project / path).stat().st_mtime_ns for path in written} == written
