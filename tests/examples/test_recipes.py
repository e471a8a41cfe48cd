"""The recipes of docs/guides/recipes.md, taken from the page and run with the real libraries.

For each recipe, a module in recipes/ has a class ``Site``. Its attributes are the variables that
the recipe expects. It can also train by hand, without FedCore and without the recipe.
"""

import json
import os
import re
import subprocess
import sys
from importlib import import_module
from unittest.mock import patch

import joblib
import numpy as np
import pytest
import torch
from safetensors.numpy import load_file

import fedcore
from fedcore.integrations.scripts.script_side.sync import EpochsAlone
from tests.cluster.places import REPOSITORY

pytestmark = [
    pytest.mark.examples,
    pytest.mark.fresh_process,
    pytest.mark.filterwarnings("default"),
]

PAGE = (REPOSITORY / "docs/guides/recipes.md").read_text(encoding="utf-8")
RECIPES = dict(re.findall(r"^## ([^\n]+).*?^```text\n(.*?)^```", PAGE, re.DOTALL | re.MULTILINE))
MODULES = {
    "A loop that counts steps": "steps_site",
    "Flax": "flax_site",
    "scikit-learn": "sklearn_site",
    "Opacus": "opacus_site",
}
ROUNDS = 3
SET_UP = """
import os, signal, sys
from pathlib import Path

sys.path.append({repository!r})
{imports}
import fedcore
from fedcore.integrations.scripts.script_side.loop import Loop
from tests.examples.recipes.{module} import Site

index = int(os.environ["FEDCORE_WORKER_INDEX"])
epochs = int(sys.argv[1])
output = Path(f"output-{{index}}").absolute()

# The job is so short that it could end before the kill. So the victim never finishes round 2.
def collect(loop, collect=Loop.collect):
    while loop.position.rounds == 2:
        signal.pause()
    return collect(loop)

if index == 1 and not output.exists():
    Loop.collect = collect
output.mkdir(exist_ok=True)

site = Site(index, epochs, output)
globals().update({{name: getattr(site, name) for name in dir(site) if name[0] != "_"}})
"""


@pytest.fixture(autouse=True)
def _environment():
    with patch.dict(os.environ, OMP_NUM_THREADS="1", JAX_PLATFORMS="cpu"):
        yield


def create_site(title, index, epochs, output):
    output.mkdir(exist_ok=True)
    return import_module(f"tests.examples.recipes.{MODULES[title]}").Site(index, epochs, output)


def random_state():
    return torch.get_rng_state(), np.random.get_state()  # noqa: NPY002 - the libraries use it


def set_random_state(state):
    torch_state, numpy_state = state
    torch.set_rng_state(torch_state)
    np.random.set_state(numpy_state)  # noqa: NPY002


def fedavg_by_hand(title, folder, *, workers, rounds, epochs):
    """Return the sites, and the global model after each round.

    Each site keeps its optimizer and its random numbers.
    """
    sites = []
    random_states = []
    for index in range(workers):
        site = create_site(title, index, rounds * epochs, folder / f"output-{index}")
        if hasattr(site, "start_by_hand"):
            site.start_by_hand()
        sites.append(site)
        random_states.append(random_state())

    models = []
    model = sites[0].weights()
    samples = [site.samples for site in sites]
    for first_epoch in range(0, rounds * epochs, epochs):
        updates = []
        for index, site in enumerate(sites):
            site.load(model)
            set_random_state(random_states[index])
            for epoch in range(first_epoch, first_epoch + epochs):
                site.train_by_hand(epoch)
            random_states[index] = random_state()
            updates.append(site.weights())
        model = {name: weighted_mean(updates, name, samples) for name in model}
        models.append(model)
    return sites, models


def weighted_mean(updates, name, samples):
    arrays = np.array([update[name] for update in updates])
    return np.average(arrays.astype(float), axis=0, weights=samples).astype(arrays.dtype)


def distance(first, second):
    assert first.keys() == second.keys()
    return np.max([np.abs(first[name] - second[name]).max() for name in first])


def run_job(title, folder, *options, epochs):
    """Run a recipe with two workers, and return the process and its output with the logs."""
    recipe = RECIPES[title]
    imports = "import torch" if "torch." in recipe else "import joblib, numpy as np"
    if "nnx." in recipe:
        imports = "from flax import nnx"
    set_up = SET_UP.format(repository=str(REPOSITORY), imports=imports, module=MODULES[title])
    (folder / "train.py").write_text(set_up + recipe)
    job = {
        "apiVersion": "fedcore.dev/v1alpha1",
        "kind": "FederatedJob",
        "metadata": {"name": "recipe"},
        "spec": {
            "rounds": ROUNDS,
            "task": {"script": {"path": "train.py", "args": ["{epochs}"]}},
            "workload": {"epochs": epochs, "policy": "fixed"},
            "quorum": {"percent": 100, "roundTimeoutSeconds": 300},
            "workers": {"replicas": 2},
        },
    }
    (folder / "job.yaml").write_text(json.dumps(job))
    command = [sys.executable, "-m", "fedcore.cli.main", "run", "job.yaml", "--no-report"]
    command += ["--run-dir", "run", *options]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=500)
    logs = [path.read_text()[-3000:] for path in folder.glob("run/logs/worker-*.log")]
    return done, "\n".join([done.stdout, done.stderr, *logs])


@pytest.mark.parametrize("title", RECIPES)
def test_a_job_with_a_killed_worker_is_fedavg_and_the_script_saves_its_model(title, tmp_path):
    epochs = 2
    done, output = run_job(title, tmp_path, "--kill=worker-1@2", epochs=epochs)
    assert done.returncode == 0, output
    summary = json.loads((tmp_path / "run/summary.json").read_text())
    assert summary["worker_restarts"] == 1, output
    assert not summary.get("caveats")

    delivered = load_file(tmp_path / "run/model.safetensors")
    sites, models = fedavg_by_hand(title, tmp_path, workers=2, rounds=ROUNDS, epochs=epochs)
    print(f"{title}: {distance(delivered, models[-1]):.1e} from FedAvg by hand")
    assert distance(delivered, models[-1]) <= sites[0].tolerance

    for site in sites:
        # The site still holds its last local model, which the tolerance must tell apart.
        assert distance(site.weights(), delivered) > 10 * site.tolerance
        site.load_saved()
        assert distance(site.weights(), delivered) == 0
        if title == "Opacus":
            assert_epsilons_cover_all_steps(site, tmp_path, ROUNDS * epochs)


def assert_epsilons_cover_all_steps(site, folder, steps):
    site.privacy_engine.accountant.history = [(site.noise_multiplier, 1.0, steps)]
    expected = site.privacy_engine.get_epsilon(1e-5)
    logs = "".join(path.read_text() for path in folder.glob("run/logs/worker-*.log"))
    printed = re.findall(r"epsilon: ([\d.]+)", logs)
    assert list(map(float, printed)) == pytest.approx([expected, expected])


@pytest.mark.parametrize("title", RECIPES)
def test_without_a_job_a_recipe_is_plain_training(title, tmp_path, monkeypatch):
    monkeypatch.setattr(EpochsAlone, "done", -1)
    site = create_site(title, 0, 2, tmp_path / "alone")
    variables = {"fedcore": fedcore, "joblib": joblib, "np": np, "torch": torch, "epochs": 2}
    if title == "Flax":
        variables["nnx"] = import_module("flax.nnx")
    variables |= {name: getattr(site, name) for name in dir(site) if name[0] != "_"}
    exec(RECIPES[title], variables)
    site.load_saved()

    _, [expected] = fedavg_by_hand(title, tmp_path, workers=1, rounds=1, epochs=2)
    assert distance(site.weights(), expected) <= site.tolerance
