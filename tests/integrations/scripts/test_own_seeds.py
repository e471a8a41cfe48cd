"""Workers that read the same file hold out the same rows, and then train with their own numbers."""

import pytest

from fedcore.engine import state
from fedcore.runs.caveats import describe_caveats
from fedcore.runs.summary import RunSummary
from tests.reference.jobs import Faults, Scenario
from tests.reference.scripts.threads import run_script

pytestmark = [pytest.mark.integration, pytest.mark.fresh_process]

SCRIPT = """
import random, numpy as np, torch, fedcore

def draw():
    return dict(python=random.random(), numpy=np.random.random(), torch=torch.rand(()).item())

{setup}
before = draw()
model = {{"w": np.zeros(1)}}
for epoch in fedcore.epochs(2, model, samples=10):
    model["w"] += 1
    within = draw()
"""


def count_different(folder, setup="", faults=None, **options):
    """Return how many different numbers three workers draw, before the loop and within it."""
    spec = {"rounds": 2, "workers.replicas": 3, "workload.epochs": 1, **options}
    scenario = Scenario(0, spec | {"task.script.path": "train.py"}, faults or Faults())
    scripts = run_script(SCRIPT.format(setup=setup), scenario, folder).finished.values()
    return [
        [len({script[place][name] for script in scripts}) for name in ("python", "numpy", "torch")]
        for place in ("before", "within")
    ]


def test_workers_share_their_seed_until_the_loop_begins(tmp_path):
    assert count_different(tmp_path) == [[1, 1, 1], [3, 3, 3]]


@pytest.mark.parametrize(
    ("setup", "within"),
    [
        ("random.seed(1)", [1, 3, 3]),
        ("np.random.seed(1)", [3, 1, 3]),
        ("torch.manual_seed(1)", [3, 3, 1]),
    ],
)
def test_a_generator_that_the_script_has_seeded_is_left_alone(tmp_path, setup, within):
    assert count_different(tmp_path, setup)[1] == within


@pytest.mark.parametrize("first_rounds", [0, 1], ids=["at once", "continued"])
def test_a_run_of_an_earlier_format_keeps_a_seed_for_each_worker(
    tmp_path, monkeypatch, first_rounds
):
    formats = iter([None])

    def start(shared, *arguments, original=state.SharedState.__init__):
        original(shared, *arguments)
        shared.run_format = next(formats, shared.run_format)

    monkeypatch.setattr(state.SharedState, "__init__", start)
    assert count_different(tmp_path, faults=Faults(first_rounds=first_rounds))[0] == [3, 3, 3]


SPLITS_ONE_FILE = """
import sys, numpy as np, fedcore

labels = np.random.default_rng(int(sys.argv[1])).integers(2, size=200)
train, validation = np.split(np.random.permutation(200), [150])
model = {"guesses": np.full(200, 0.5)}

def evaluate():
    errors = (model["guesses"] - labels)[validation]
    loss = np.mean(errors**2) + model["guesses"].std()
    return {"samples": 50, "loss": loss + labels.mean(), "learned": np.mean(abs(errors) < 0.5)}

for epoch in fedcore.epochs(3, model, samples=150, evaluate=evaluate):
    model["guesses"][train] += 0.5 * (labels - model["guesses"])[train]
"""


@pytest.mark.parametrize(("argument", "samples"), [("0", 50), ("{index}", 150)])
def test_rows_that_all_workers_hold_out_are_never_trained_on_and_count_once(
    tmp_path, argument, samples
):
    spec = {"rounds": 3, "workers.replicas": 3, "workload.epochs": 1}
    spec |= {"task.script.path": "train.py", "task.script.args": [argument]}
    record = run_script(SPLITS_ONE_FILE, Scenario(0, spec, Faults()), tmp_path).record
    last = [event for event in record.events if event["event"] == "evaluated"][-1]
    assert (last["samples"], last["metrics"]["learned"]) == (samples, 0)
    sentences = " ".join(describe_caveats(RunSummary.model_validate(record.summary)))
    assert ("have evaluated the same rows" in sentences) == (samples == 50)


DIVERGES = """
import numpy as np, fedcore

model = {"w": np.ones(1)}

def evaluate():
    return {"samples": 10, "loss": model["w"].item(), "accuracy": 0.1}

for epoch in fedcore.epochs(3, model, samples=10, evaluate=evaluate):
    model["w"] *= 3
"""


def test_rows_that_turn_out_to_be_shared_hide_no_divergence(tmp_path):
    spec = {"rounds": 3, "workers.replicas": 2, "workload.epochs": 1}
    spec |= {"task.script.path": "train.py"}
    summary = run_script(DIVERGES, Scenario(0, spec, Faults()), tmp_path).record.summary
    assert (summary["metrics_same_rows"], summary["reason"]) == (True, "Diverged")
