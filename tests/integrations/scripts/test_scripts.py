"""Scripts as tasks.

Each script is a real process; whole jobs run on the virtual clock of the reference harness.
"""

import difflib
import random
import re
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from pydantic import ValidationError

from fedcore.engine.welcome import make_welcome
from fedcore.integrations.scripts.worker_side.task import load_script
from fedcore.spec import Spec
from fedcore.tasks import Context, Work, WorkTerms
from fedcore.tasks.errors import EntrypointError, TaskSetupError
from fedcore.tasks.seeds import SeedSecret, seeded
from tests.reference.harness import run_job
from tests.reference.jobs import Faults, Scenario, expand

ROOT = Path(__file__).parents[3]
EXAMPLES = ROOT / "examples/scripts"
WALK = """
import random, sys
from pathlib import Path
import numpy as np
import fedcore

index = int(sys.argv[1])
random.seed(index), np.random.seed(index)
model, own = {"w": np.zeros(2)}, np.random.default_rng(index)

def evaluate():
    np.random.random()
    return {"samples": index + 1, "loss": np.float32(index)}

for epoch in fedcore.epochs(2, model, own, evaluate=evaluate):
    model["w"] += [index + epoch, random.random() + np.random.random() + own.random()]
    fedcore.log(samples=10 * (index + 1), loss=index)
np.save(f"final-{index}.npy", model["w"])
"""
DISTRIBUTED = """
import os, torch, fedcore
from torch.utils.data import DataLoader, DistributedSampler

torch.manual_seed(0)
data, model = torch.randn(16, 3), torch.nn.Linear(3, 1)
ranks = int(os.environ.get("WORLD_SIZE", 1))
if ranks > 1:
    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(model)
loader = DataLoader(data, 4 // ranks, sampler=DistributedSampler(data, shuffle=False) if ranks > 1 else None)
optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
for epoch in fedcore.epochs(3, model, optimizer, loader):
    for batch in loader:
        optimizer.zero_grad()
        (loss := model(batch).square().mean()).backward()
        optimizer.step()
        fedcore.log(loss=loss)
    if epoch == 2 and os.environ.get("RANK") == "1":
        next(model.parameters()).data += 1
"""  # noqa: E501


def start(folder, text, parameters=None, **context):
    (folder / "train.py").write_text(text)
    context = Context(0, 1, 0, parameters or {}, **context)
    return load_script("train.py", folder)(context), context.state


def job(folder, monkeypatch, options, faults):
    (folder / "train.py").write_text(WALK)
    monkeypatch.syspath_prepend(folder)
    spec = expand(
        {
            "rounds": 3,
            "workers.replicas": 3,
            "workload.policy": "fixed",
            "quorum.percent": 100,
            **options,
        }
    )
    del spec["task.entrypoint"]
    spec = {name: value for name, value in spec.items() if not name.startswith("task.parameters")}
    return run_job(
        Scenario(
            0, spec | {"task.script.path": "train.py", "task.script.args": ["{index}"]}, faults
        ),
        folder,
    )


def expected_walk():
    """Return FedAvg of `WALK` by hand: each worker's generators continue from round to round."""
    total = np.zeros(2)
    for index in range(3):
        draws = random.Random(index), np.random.RandomState(index), np.random.default_rng(index)
        total += (
            (index + 1)
            / 6
            * np.sum(
                [[index + epoch, sum(one.random() for one in draws)] for epoch in range(3)], axis=0
            )
        )
    return total


@pytest.mark.integration
@pytest.mark.parametrize(
    ("options", "faults"),
    [
        ({}, Faults(coordinator_crashes={12}, worker_crashes={8, 15})),
        ({"security.secureAggregation.mode": "required"}, Faults()),
        ({"strategy.entrypoint": "fedcore.strategy:FedAvg"}, Faults()),
    ],
    ids=["restarts", "secure", "strategy"],
)
def test_a_job_gives_the_weighted_mean_and_hands_it_to_each_script(
    tmp_path, monkeypatch, options, faults
):
    record = job(tmp_path, monkeypatch, options, faults)
    np.testing.assert_allclose(record.model["w"], expected_walk(), rtol=1e-12)
    assert record.summary["metrics"]["loss"] == pytest.approx(8 / 6)
    assert [np.load(tmp_path / f"final-{index}.npy").tobytes() for index in range(3)] == [
        record.model["w"].tobytes()
    ] * 3


@pytest.mark.integration
def test_a_script_that_imports_opacus_draws_secret_noise_despite_its_own_seed(tmp_path):
    (tmp_path / "opacus.py").touch()

    def noise(secret, *bases):
        with seeded(0, secret=SeedSecret(lambda: secret)):
            task, state = start(tmp_path, f"import opacus{WALK}", {"args": "0"})
        before, draws = dict(state), []
        for base in bases:  # no round counts, so each starts from the same state
            state.update(before)
            draws.append(task.train({"w": np.array([base, 0.0])}, Work(1, 0, 1)).weights["w"][1])
        return draws

    first, repeated, other_model = noise("a", 0.0, 0.0, 1.0)
    assert first == repeated
    assert len({first, other_model, *noise("b", 0.0)}) == 3


@pytest.mark.long
def test_pytorch_ends_with_the_loss_of_the_script_alone_despite_a_discarded_round(tmp_path, capfd):
    alone = subprocess.run(
        [sys.executable, EXAMPLES / "pytorch_federated.py"],
        capture_output=True,
        text=True,
        check=True,
    ).stdout
    task, state = start(
        tmp_path, (EXAMPLES / "pytorch_federated.py").read_text(), terms=WorkTerms(planned_epochs=4)
    )
    assert task.samples() == 200
    assert task.roles() == dict.fromkeys(
        ["1.running_mean", "1.running_var", "1.num_batches_tracked"], "statistic"
    )
    weights = task.train(task.initial_weights(0), Work(2, 0, 1)).weights
    counted, progress = dict(state), []
    assert (
        task.train(weights, Work(2, 0, 2, report=progress.append)).weights["1.num_batches_tracked"]
        == 40
    )
    # The round has 20 steps. Later reports are left out if they follow each other quickly.
    assert progress[:2] == pytest.approx([1 / 20, 2 / 20])
    state.update(counted)
    task.train(weights, Work(2, 0, 2, superseded=lambda: True))
    state.update(counted)
    task.finish(task.train(weights, Work(2, 0, 2)).weights)
    expected, found = (
        float(re.search("final loss: (.*)", text)[1]) for text in (alone, capfd.readouterr().out)
    )
    print(f"final loss {expected:.8f} alone, {found:.8f} in a job")
    assert found == pytest.approx(expected, abs=1e-5)


@pytest.mark.long
def test_two_processes_under_torchrun_train_like_one(tmp_path):
    results = []
    for parameters in ({}, {"processes": "2"}):
        task, _ = start(tmp_path, DISTRIBUTED, parameters)
        results.append(
            task.train(task.train(task.initial_weights(0), Work(1, 0, 1)).weights, Work(1, 0, 2))
        )
    one, two = results
    assert (two.samples, two.loss) == (16, pytest.approx(one.loss, rel=1e-5))
    assert list(two.weights) == ["weight", "bias"]
    for name, array in one.weights.items():
        np.testing.assert_allclose(two.weights[name], array, atol=1e-6)
    with pytest.raises(TaskSetupError, match="trained different models"):
        task.train(two.weights, Work(1, 0, 3))


@pytest.mark.long
@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("fedcore.epochs(2, model, own, evaluate=evaluate)", "()", "ended without a loop"),
        (
            'model["w"] += [',
            'model = dict(model); model["w"] = model["w"] + [',
            "update the dict in place",
        ),
        ("own, evaluate", "[], evaluate", "cannot keep the state of a list"),
        ("samples=10 * (index + 1), ", "", "the number of samples is unknown"),
        ("fedcore.log(samples=10 * (index + 1), loss=index)", "break", "left its loop"),
        ("loss=index)", "loss=int('a secret'))", "^ValueError at train.py:17$"),
        ("loss=index)", "loss=__import__('os')._exit(3))", "exited with code 3"),
    ],
)
def test_mistakes_are_named(tmp_path, old, new, message):
    assert old in WALK
    with pytest.raises(TaskSetupError) as caught:
        start(tmp_path, WALK.replace(old, new), {"args": "0"})[0].train(
            {"w": np.zeros(2)}, Work(1, 0, 1)
        )
    assert re.search(message, caught.value.message)


@pytest.mark.long
def test_a_missing_module_is_the_cause_of_the_failure(tmp_path):
    with pytest.raises(TaskSetupError) as caught:
        start(tmp_path, "import absent_package\n" + WALK, {"args": "0"})
    assert isinstance(caught.value.__cause__, ModuleNotFoundError)
    assert caught.value.__cause__.name == "absent_package"


@pytest.mark.long
def test_the_seed_of_the_job_reaches_the_arguments(tmp_path):
    (tmp_path / "train.py").write_text(WALK.replace("np.zeros(2)", "np.full(2, float(index))"))
    task = load_script("train.py", tmp_path)(Context(0, 1, 7, {"args": "{seed}"}))
    assert task.initial_weights(0)["w"].tolist() == [7, 7]


def test_a_missing_or_invalid_file_is_found_before_it_runs(tmp_path):
    with pytest.raises(EntrypointError, match="there is no script"):
        load_script("absent.py", tmp_path)
    with pytest.raises(EntrypointError, match=r"train\.py:1: SyntaxError"):
        start(tmp_path, "for")


def spec_of(task, **more):
    return Spec.model_validate({"rounds": 1, "workers": {"replicas": 2}, "task": task, **more})


@pytest.mark.parametrize(
    ("task", "more", "message"),
    [
        ({}, {"simulation": {"clients": 4}}, "cannot be used with simulation"),
        (
            {},
            {"strategy": {"entrypoint": "a:b", "methods": ["counts"]}},
            "with a strategy that does more than train",
        ),
        ({"entrypoint": "a:b"}, {}, "exactly one of entrypoint, script and analysis"),
        ({"parameters": {"a": "b"}}, {}, "use script.args"),
        ({"script": {"path": "../train.py"}}, {}, "invalid path"),
    ],
)
def test_rejects_options_that_scripts_do_not_support(task, more, message):
    with pytest.raises(ValidationError, match=message):
        spec_of({"script": {"path": "train.py"}, **task}, **more)


@pytest.mark.parametrize(
    "change", [{"args": ["--lr", "2"]}, {"args": ["--lr 1"]}, {"args": []}, {"processes": 1}]
)
@pytest.mark.studies
def test_an_approval_covers_the_arguments(change):
    from fedcore_studies.federation.site.worker_policy import ApprovedJob, WorkerPolicy

    script = {"path": "train.py", "args": ["--lr", "1"]}
    spec = spec_of({"script": script})
    policy = WorkerPolicy(approved=ApprovedJob(parameters=spec.task.worker_parameters))
    policy.admit("train.py", make_welcome(spec, ""))
    with pytest.raises(ValueError, match="is not the approved one"):
        policy.admit("train.py", make_welcome(spec_of({"script": script | change}), ""))


@pytest.mark.parametrize("name", ["pytorch", "transformers", "lightning", "keras"])
def test_the_docs_show_all_changed_lines_which_are_at_most_four(name):
    before, after = (
        (EXAMPLES / f"{name}_{kind}.py").read_text().splitlines() for kind in ("alone", "federated")
    )
    changed = [
        line for line in list(difflib.unified_diff(before, after, n=0))[2:] if line[0] in "+-"
    ]
    shown = (
        (ROOT / "docs/guides/scripts.md")
        .read_text()
        .partition(f"{name}_federated.py")[2]
        .split("```")[1]
        .splitlines()
    )
    assert [line for line in shown if line.startswith(("+", "-"))] == [
        line for line in changed if line != "+"
    ]
    assert sum(line.startswith("+") and line != "+" for line in changed) <= 3


@pytest.mark.long
@pytest.mark.parametrize("training_samples", [2, 3])
def test_an_evaluator_overwrites_no_trained_model_and_logs_a_validation_split(
    tmp_path, training_samples
):
    loader = f"torch.utils.data.DataLoader(range({training_samples}))"
    (tmp_path / "train.py").write_text(
        "import torch" + WALK.replace("model, own, evaluate", f"model, {loader}, evaluate")
    )
    (saved := tmp_path / "final-1.npy").write_text("trained")
    lines = []
    task = load_script("train.py", tmp_path)(Context(0, 0, 0, {"args": "1"}, log=lines.append))
    assert task.evaluate({"w": np.ones(2)}).samples == 2
    task.finish({"w": np.ones(2)})
    assert saved.read_bytes() == b"trained"
    assert any("has evaluated 2 samples" in line for line in lines) == (training_samples > 2)
