"""Scripts that train with Opacus. The reference is its accountant, fed by an independent count."""

import random
import shutil
from collections import Counter
from unittest.mock import patch

import numpy as np
import pytest

from fedcore.client.lifecycle import Client
from fedcore.integrations.scripts.opacus import PrivacySpent, StepLedger
from fedcore.integrations.scripts.worker_side.task import load_script
from fedcore.runs.caveats import describe_caveats
from fedcore.runs.summary import RunSummary
from fedcore.tasks import Context, Work
from fedcore.tasks.errors import TaskRefusedError
from fedcore.tasks.known_faults import find_faults
from tests.reference.jobs import Faults, Scenario
from tests.reference.scripts.threads import run_script, script_threads

pytestmark = [
    pytest.mark.fresh_process,
    pytest.mark.filterwarnings(
        "ignore:Secure RNG turned off", "ignore:Full backward hook", "ignore:Optimal order"
    ),
]

_DELTA = 1e-5
_STEPS_PER_EPOCH = 2
_SAMPLE_RATE = 1 / _STEPS_PER_EPOCH
_SCRIPT = """
import sys, torch, fedcore
from opacus import PrivacyEngine
from opacus.schedulers import ExponentialNoise, LambdaNoise
from opacus.utils.batch_memory_manager import wrap_data_loader
from torch.utils.data import DataLoader, TensorDataset

torch.manual_seed(0)
model, criterion, others, options = torch.nn.Linear(2, 2), torch.nn.CrossEntropyLoss(), [], {{}}
data = TensorDataset(torch.randn(60, 2), torch.arange(60) % 2)
engine = PrivacyEngine(accountant="rdp")
engine.accountant.DEFAULT_ALPHAS = range(2, 12)  # fractional orders take far longer
{before}
model, optimizer, *criteria, loader = engine.make_private(
    module=model,
    optimizer=torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5),
    criterion=criterion,
    data_loader=DataLoader(data, batch_size=30),
    noise_multiplier=2.0,
    max_grad_norm=1.0,
    **options,
)
criterion, step = next(iter(criteria), criterion), optimizer.step

def train():
    for inputs, targets in loader:
        optimizer.zero_grad()
        criterion(model(inputs), targets).backward()
        step()

passed = [optimizer, loader]
{after}
{loop}:
    {body}
"""
_LOOP = "for epoch in fedcore.epochs(4, model, *passed, *others)"
_IDIOMS = {
    "plain": {},
    "engine passed": {"after": "others = [engine, engine.accountant]"},
    "ghost clipping": {"before": "options['grad_sample_mode'] = 'ghost'"},
    "partial batches": {
        "after": "passed[1] = loader = wrap_data_loader("
        "data_loader=loader, max_batch_size=16, optimizer=optimizer)"
    },
    "sync inside": {"body": "train(); fedcore.sync(model)"},
    "only sync": {"loop": "while not fedcore.sync(model, *passed).is_over"},
    "exponential noise": {
        "after": "others = [ExponentialNoise(optimizer, gamma=0.5)]",
        "body": "train(); others[0].step()",
    },
    "lambda noise": {
        "after": "others = [LambdaNoise(optimizer, noise_lambda=lambda epoch: 0.5**epoch)]",
        "body": "train(); others[0].step()",
    },
}


def script(before="", after="", loop=_LOOP, body="train()"):
    return _SCRIPT.format(before=before, after=after, loop=loop, body=body)


def job(options, **faults):
    spec = {
        "rounds": 3,
        "workers.replicas": 1,
        "workload.epochs": 1,
        "task.script.path": "train.py",
    }
    return Scenario(0, spec | options, Faults(**faults), is_random=True)


def start(folder):
    """Start a worker's task, and return it with its client state."""
    context = Context(0, 1, 0, state_dir=folder / "state")
    return load_script("train.py", folder)(context), context.state


def epsilon_of(history):
    from opacus.accountants import RDPAccountant

    accountant = RDPAccountant()
    accountant.history = history
    return accountant.get_epsilon(_DELTA, alphas=range(2, 12))


def run_and_count(text, scenario, folder):
    """Run a job. Return its outcome, and how many updates each worker has prepared for sending."""
    updates = Counter()
    train = Client.train

    def train_and_count(client, *arguments):
        update = train(client, *arguments)
        if update is not None:
            updates[client.task._job.index] += 1
        return update

    with patch.object(Client, "train", train_and_count):
        outcome = run_script(text, scenario, folder)
    return outcome, updates


@pytest.mark.integration
def test_epsilon_covers_every_update_that_has_left_its_worker(tmp_path):
    idioms = [name for name in _IDIOMS if "noise" not in name]
    uncounted_updates = 0
    for seed in range(8):
        rng = random.Random(seed)
        options = {"workers.replicas": 3, "quorum.percent": 66, "quorum.graceSeconds": 5}
        if seed % 4 == 3:
            options = {"workers.replicas": 3, "security.secureAggregation.mode": "required"}
        requests = range(2, 24)
        scenario = job(
            options,
            worker_crashes=set(rng.sample(requests, 3)),
            coordinator_crashes=set(rng.sample(requests, rng.randint(0, 2))),
            lost_replies=set(rng.sample(requests, 2)),
            slow={(rng.randrange(3), rng.randint(1, 3)): rng.choice([6.0, 30.0])},
            first_rounds=rng.choice([0, 1, 2]),
        )
        idiom = idioms[seed % len(idioms)]
        folder = tmp_path / str(seed)
        folder.mkdir()
        outcome, updates = run_and_count(script(**_IDIOMS[idiom]), scenario, folder)

        summary = outcome.record.summary
        assert summary["phase"] == "Succeeded", (seed, summary["message"])
        assert summary["claimed_delta"] == _DELTA
        assert "epsilon" not in summary  # that key is for noise that the worker has enforced
        assert len(updates) == 3
        for index, count in updates.items():
            spent = epsilon_of([(2.0, _SAMPLE_RATE, count * _STEPS_PER_EPOCH)])
            assert summary["claimed_epsilons"][f"worker-{index}"] >= spent, (seed, index)
            assert outcome.finished[index]["engine"].get_epsilon(_DELTA) >= spent, (seed, index)
            uncounted_updates += max(count - summary["rounds_completed"], 0)
    assert uncounted_updates >= 3


@pytest.mark.integration
@pytest.mark.parametrize("idiom", _IDIOMS)
def test_a_restart_keeps_the_steps_of_an_uncounted_update(tmp_path, idiom):
    with script_threads(script(**_IDIOMS[idiom]), tmp_path) as outcome:
        task, state = start(tmp_path)
        first = task.train(task.initial_weights(0), Work(1, 0, 1))
        after_first_round = dict(state)
        task.train(first.weights, Work(1, 0, 2))

        task, state = start(tmp_path)
        state.update(after_first_round)
        second = task.train(first.weights, Work(1, 0, 2))
        task.finish(second.weights)

    history = [(2.0, _SAMPLE_RATE, 6)]
    if "noise" in idiom:
        history = [(2.0, _SAMPLE_RATE, 2), (1.0, _SAMPLE_RATE, 4)]
    assert outcome.finished[0]["engine"].accountant.history == history
    assert 0 <= task.claimed_epsilon - epsilon_of(history) < 0.01
    assert first.samples == second.samples == 60
    assert second.weights.keys() == {"weight", "bias"}


@pytest.mark.integration
@pytest.mark.parametrize(
    "seeds",
    [
        {"body": "torch.manual_seed(epoch); train()"},
        {"before": "options['noise_generator'] = torch.Generator().manual_seed(0)"},
    ],
    ids=["global", "noise_generator"],
)
def test_noise_and_batches_repeat_neither_after_a_rollback_nor_after_a_restart(tmp_path, seeds):
    # The script writes down some noise and a batch, drawn in the same way as Opacus's.
    draw = (
        "print(torch.randn(4, generator=optimizer.generator).tolist(), "
        "next(iter(loader.batch_sampler)), sep='\\n', file=draws, flush=True)"
    )
    body = f"{seeds.get('body', 'train()')}\n    with open('draws', 'a') as draws: {draw}"
    with script_threads(script(**seeds | {"body": body}), tmp_path):
        for _ in range(2):
            task, state = start(tmp_path)
            initial_state = dict(state)
            for _ in range(2):
                state.update(initial_state)
                task.train(task.initial_weights(0), Work(1, 0, 1))
            shutil.rmtree(tmp_path / "state")
    assert len(set((tmp_path / "draws").read_text().splitlines())) == 8


@pytest.mark.integration
@pytest.mark.parametrize(
    "mistake",
    [
        {"after": "passed = [loader]"},
        {"after": "train()"},
        {"after": "step = optimizer.original_optimizer.step"},
        {"after": "optimizer.attach_step_hook(lambda optimizer: None)"},
        {"body": "optimizer.attach_step_hook(None); train()"},
        {"after": "optimizer.noise_multiplier = 0"},
        {
            "before": "for epoch in fedcore.epochs(4, model, samples=60): engine.make_private("
            "module=model, optimizer=torch.optim.SGD(model.parameters()), "
            "data_loader=DataLoader(data), noise_multiplier=1, max_grad_norm=1)"
        },
    ],
    ids=["not passed", "early", "inner", "no accountant", "hook replaced", "no noise", "late"],
)
def test_steps_that_no_epsilon_would_cover_are_refused(tmp_path, mistake):
    def train():
        task, _ = start(tmp_path)
        task.train(task.initial_weights(0), Work(1, 0, 1))

    with script_threads(script(**mistake), tmp_path), pytest.raises(TaskRefusedError) as refusal:
        train()
    assert "Opacus" in refusal.value.message


@pytest.mark.integration
def test_a_worker_that_has_lost_its_ledger_does_not_count_from_zero(tmp_path):
    summary = run_script(script(), job({"rounds": 1}), tmp_path).record.summary
    epsilon = np.ceil(100 * epsilon_of([(2.0, _SAMPLE_RATE, 2)])) / 100
    (sentence,) = describe_caveats(RunSummary.from_json(summary))
    assert f"claims epsilon {epsilon:.2f} at delta 1e-05 for the updates of worker-0" in sentence

    # The checkpoints have no claims: the coordinator finds them in its log.
    shutil.rmtree(tmp_path / "state-0")
    events = run_script(script(), job({"rounds": 2}), tmp_path).record.events
    assert "the privacy ledger lacks steps" in str(events)
    assert [event["round"] for event in events if event["event"] == "update"] == [1]


@pytest.mark.integration
def test_the_ledger_never_decreases_and_notices_damage(tmp_path):
    path = tmp_path / "ledger"
    StepLedger(path).record(PrivacySpent([(1.0, 0.5, 7)], 3.0))
    StepLedger(path).record(PrivacySpent([(1.0, 0.5, 2), (2.0, 0.5, 1)], 1.0))
    assert StepLedger(path).spent == ([[1.0, 0.5, 7], [2.0, 0.5, 1]], 3.0)

    path.write_text(path.read_text().replace("0.5,7", "0.5,1"))
    with pytest.raises(TaskRefusedError, match="damaged"):
        StepLedger(path)


@pytest.mark.long
def test_several_processes_count_each_step_once(tmp_path):
    distribute = (
        "from opacus.distributed import DifferentiallyPrivateDistributedDataParallel\n"
        "torch.distributed.init_process_group('gloo')\n"
        "model = DifferentiallyPrivateDistributedDataParallel(model)\n"
        # Opacus's processes wait for each other forever if one of them draws an empty batch.
        "data = TensorDataset(torch.randn(200, 2), torch.arange(200) % 2)"
    )
    text = script(before=distribute).replace("batch_size=30", "batch_size=100")
    (tmp_path / "train.py").write_text(text)
    task = load_script("train.py", tmp_path)(Context(0, 1, 0, {"processes": "2"}))
    trained = task.train(task.initial_weights(0), Work(1, 0, 1))
    assert 0 <= task.claimed_epsilon - epsilon_of([(2.0, _SAMPLE_RATE, 2)]) < 0.01
    assert trained.samples == 200
    assert trained.weights.keys() == {"weight", "bias"}


_TOKENS = "torch.tensor([[0, 1, 1]])"
_SIGNAL = "torch.tensor([[[1.0, 2.0, 4.0]]])"


@pytest.mark.integration
@pytest.mark.parametrize(
    ("layer", "inputs", "has_fault"),
    [
        ("Conv1d(1, 1, 3, padding=1, padding_mode='reflect')", _SIGNAL, True),
        ("Conv2d(1, 1, 3, padding=1, padding_mode='circular')", f"{_SIGNAL}[None]", True),
        ("Embedding(3, 2, padding_idx=0)", _TOKENS, True),
        ("EmbeddingBag(3, 2)", f"{_TOKENS}[0], torch.tensor([0])", True),
        ("Conv1d(1, 1, 3, padding=1)", _SIGNAL, False),
        ("Embedding(3, 2)", _TOKENS, False),
    ],
)
def test_a_layer_is_a_known_fault_if_opacus_gets_its_gradient_wrong(layer, inputs, has_fault):
    import torch
    from opacus import GradSampleModule

    module, *arguments = eval(f"torch.nn.{layer}, {inputs}")
    GradSampleModule(module)(*arguments).sum().backward()
    is_wrong = not torch.allclose(module.weight.grad_sample[0], module.weight.grad)
    assert is_wrong == bool(find_faults("Opacus", [module])) == has_fault


@pytest.mark.integration
def test_a_known_fault_is_refused_before_training(tmp_path):
    layer = "torch.nn.Conv1d(1, 1, 3, padding=1, padding_mode='reflect')"
    model = f"torch.nn.Sequential(torch.nn.Unflatten(1, (1, 2)), {layer}, torch.nn.Flatten())"
    summary = run_script(script(f"model = {model}"), job({}), tmp_path).record.summary
    assert (summary["phase"], summary["rounds_completed"]) == ("Failed", 0)
    assert "padding_mode" in summary["message"]


@pytest.mark.integration
def test_a_sum_is_refused_even_if_no_file_shows_the_import_of_opacus(tmp_path):
    hidden = "PrivacyEngine = __import__('opacus').PrivacyEngine"
    text = "import fedcore; fedcore.sum_across_sites('rows', 60)" + script()
    lines = [line for line in text.splitlines() if not line.startswith("from opacus")]
    lines.insert(1, hidden)
    (tmp_path / "train.py").write_text("\n".join(lines))
    with pytest.raises(TaskRefusedError, match="sums across sites have no noise"):
        load_script("train.py", tmp_path)(Context(0, 1, 0))
