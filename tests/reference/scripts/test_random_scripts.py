"""Random scripts give the result of the reference.

``python -m tests.reference.scripts SEED`` replays one.
"""

from dataclasses import replace

import pytest

from support.markers import long_except
from tests.reference.jobs import Faults, Scenario
from tests.reference.scripts.idioms import (
    IDIOMS,
    LONG_RUN,
    LOOP_IDIOMS,
    PLAIN,
    SHORT_RUN,
    VARIABLE_IDIOMS,
    draw,
    draw_balanced,
    write,
)
from tests.reference.scripts.mutations import MUTATIONS, find
from tests.reference.scripts.regressions import REVEALING, SUPERSEDED_WHILE_TRAINING
from tests.support.mutations import REPOSITORY

pytest.importorskip("torch")


from fedcore.integrations.scripts.script_side.optimizers import PendingGradients
from tests.reference.scripts.compare import ScriptCopy, check, check_seed
from tests.reference.scripts.kills import check_interrupted
from tests.reference.scripts.threads import run_script

pytestmark = pytest.mark.fresh_process

_BATCH = 100
_ALL_IDIOMS = IDIOMS | LOOP_IDIOMS | VARIABLE_IDIOMS
_PLAIN = PLAIN | {"dtype": "float64"}
_LINEAR = "LinearLR(optimizer, 1.0, 0.0, total_iters=epochs)"
_LINEAR_DECAY = """
import itertools, sys, torch, fedcore

epochs, model = int(sys.argv[2]), torch.nn.ParameterDict({"sum": torch.zeros(1)})
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, total_iters=epochs)
for epoch in fedcore.epochs(epochs, model, optimizer, scheduler, samples=10):
    optimizer.zero_grad()
    (-model["sum"]).backward()
    optimizer.step()
    scheduler.step()
"""


def job(options, **faults):
    script = {"task.script.path": "train.py", "task.script.args": ["{index}", "{epochs}"]}
    return Scenario(
        0,
        {"rounds": 4, "workers.replicas": 1, "workload.epochs": 1, **script, **options},
        Faults(**faults),
    )


@pytest.mark.integration
@pytest.mark.parametrize(("script", "scenario"), REVEALING)
def test_script_that_reveals_a_former_bug_equals_the_reference(script, scenario):
    check(script, scenario)


@pytest.mark.parametrize("seed", long_except(SHORT_RUN, [1]))
def test_script_equals_the_reference(seed):
    check_seed(seed)


@pytest.mark.long
@pytest.mark.parametrize("first", LONG_RUN[::_BATCH])
def test_many_scripts_equal_the_reference(first):
    for seed in range(first, first + _BATCH):
        check_seed(seed)


@pytest.mark.long
@pytest.mark.parametrize("bug", MUTATIONS)
def test_the_quick_run_finds_a_former_bug(bug):
    assert find(bug)


@pytest.mark.parametrize("bug", MUTATIONS)
def test_a_former_bug_can_still_be_put_back(bug):
    for file, correct, _ in MUTATIONS[bug]:
        assert (REPOSITORY / "fedcore" / file).read_text().count(correct) == 1


def test_the_short_run_has_every_idiom():
    scripts = [draw(seed)[0] for seed in SHORT_RUN]
    assert {name: {script.idioms[name] for script in scripts} for name in _ALL_IDIOMS} == {
        name: {*values} for name, values in _ALL_IDIOMS.items()
    }


@pytest.mark.long
def test_a_straggler_trains_fewer_whole_epochs():
    options = {
        "rounds": 3,
        "workers.replicas": 3,
        "workload.policy": "balanced",
        "workload.epochs": 3,
    }
    scenario = job(options, slow={(2, 1): 30.0})
    epochs = check(write(_PLAIN | {"accumulation": 8}), scenario)
    assert [epochs[number, 2] for number in (1, 2, 3)] == [1, 1, 1]


@pytest.mark.long
@pytest.mark.parametrize("seed", range(100))
def test_balanced_script_equals_the_reference(seed):
    check(*draw_balanced(seed))


def test_a_straggler_is_superseded_while_it_trains():
    script, scenario = SUPERSEDED_WHILE_TRAINING
    check(write(script.idioms | {"sync inside": False}), scenario)


@pytest.mark.parametrize("batches", ["with a length", "without a length"])
def test_a_late_script_leaves_no_gradients_that_only_it_knows_of(batches):
    idioms = {"loop": "trees", "batches": batches, "accumulation": 3}
    _, scenario = SUPERSEDED_WHILE_TRAINING
    check(write(_PLAIN | idioms), replace(scenario, faults=Faults(slow={(1, 1): 30.0})))


@pytest.mark.parametrize("last_batches", ["step", "carry over"])
def test_only_gradients_that_no_step_has_used_are_kept(last_batches):
    script = write(
        _PLAIN | {"accumulation": 2, "zero_grad": "before the batch", "last batches": last_batches}
    )
    copy = ScriptCopy(script, 0, 1)  # with three batches
    gradients = PendingGradients(copy.model)
    copy.optimizer.register_step_post_hook(lambda optimizer, *_: gradients.after_step(optimizer))
    copy.train(copy.model.state_dict(), 1)
    assert all(parameter.grad is not None for parameter in copy.model.parameters())
    assert {gradient is not None for gradient in gradients.state_dict()} == {
        last_batches == "carry over"
    }


@pytest.mark.integration
@pytest.mark.parametrize("iterable", ["epochs", "itertools.count()", "range(1000)"])
@pytest.mark.parametrize("scheduler", [_LINEAR, "LambdaLR(optimizer, lambda at: 1 - at / epochs)"])
def test_a_continued_run_has_the_rates_of_the_longer_schedule(tmp_path, iterable, scheduler):
    text = _LINEAR_DECAY.replace(_LINEAR, scheduler).replace("epochs(epochs", f"epochs({iterable}")
    model = run_script(text, job({}, first_rounds=2), tmp_path).record.model
    assert model["sum"] == pytest.approx([1 + 0.5 + 0.5 + 0.25])


@pytest.mark.integration
@pytest.mark.parametrize(
    ("ending", "epochs", "advice"),
    [
        pytest.param(
            "", 0.25, "define a shorter epoch through a sampler", id="a fraction of an epoch"
        ),
        pytest.param("    if epoch == 2:\n        break\n", 1, "remove the break", id="break"),
        pytest.param(
            "    optimizer.add_param_group({'params': torch.zeros(1)})\n",
            1,
            "add that group before",
            id="foreign parameter",
        ),
    ],
)
def test_a_refused_script_fails_the_job_without_a_restart(tmp_path, ending, epochs, advice):
    summary = run_script(
        _LINEAR_DECAY + ending, job({"workload.epochs": epochs}), tmp_path
    ).record.summary
    assert summary["reason"] == "NonRetryableExit"
    assert advice in summary["message"]


@pytest.mark.long
@pytest.mark.parametrize("seed", range(412))
def test_kills_within_epochs_change_no_byte(seed):
    check_interrupted(seed)
