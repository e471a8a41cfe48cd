"""A script that is edited and resumed trains with its new settings."""

import pytest

from fedcore.tasks.errors import TaskRefusedError
from support.markers import long_except
from tests.integrations.scripts.test_batches import Worker
from tests.reference.scripts.threads import script_threads

pytestmark = [pytest.mark.integration, pytest.mark.fresh_process]

_SCRIPT = """
import json, pathlib, torch, fedcore
from torch.optim import *
from torch.optim.lr_scheduler import *

model = torch.nn.Sequential(torch.nn.Linear(1, 1), torch.nn.Linear(1, 1))
parameters, schedulers = model.parameters(), []
exec(pathlib.Path("settings").read_text())
for epoch in fedcore.epochs(100, model, optimizer, *schedulers, samples=1):
    group = optimizer.param_groups[0]
    with open("trained", "a") as file:
        print(json.dumps({observed}), file=file)
    optimizer.zero_grad()
    model(torch.ones(1)).sum().backward()
    optimizer.step()
    for scheduler in schedulers:
        scheduler.step(*[1.0] * isinstance(scheduler, ReduceLROnPlateau))
"""
_RATE = "float(group['lr'])"
_SGD = "optimizer = SGD(parameters, {}); schedulers = "
_FIXED_SGD = _SGD.format(1.0)
_PLATEAU = "[ReduceLROnPlateau(optimizer, factor={}, patience=0)]"
_EDITS = {
    "rate": (_SGD + "[]", (0.5, 0.005), _RATE, [0.005, 0.005]),
    "rate as a tensor": (_SGD.format("torch.tensor({})") + "[]", (0.5, 0.25), _RATE, [0.25, 0.25]),
    "rate of a group": (
        "optimizer = Adam([dict(params=parameters, lr={})])",
        (0.5, 0.25),
        _RATE,
        [0.25, 0.25],
    ),
    "rate with a schedule": (_SGD + "[ExponentialLR(optimizer, 0.5)]", (1.0, 8.0), _RATE, [2, 1]),
    "rate after a plateau": (_SGD + _PLATEAU.format(0.5), (1.0, 8.0), _RATE, [4, 2]),
    "factor of a plateau": (_FIXED_SGD + _PLATEAU, (0.5, 0.25), _RATE, [0.5, 0.125]),
    "milestone": (_FIXED_SGD + "[MultiStepLR(optimizer, [{}], 0.5)]", (9, 3), _RATE, [1, 0.5]),
    "function": (
        _FIXED_SGD + "[LambdaLR(optimizer, lambda at: {} ** at)]",
        (0.5, 0.25),
        _RATE,
        [1 / 16, 1 / 64],
    ),
    "betas": (
        "optimizer = Adam(parameters, betas=({}, 0.9))",
        (0.9, 0.5),
        "group['betas'][0]",
        [0.5, 0.5],
    ),
    "weight decay": (
        "optimizer = AdamW(parameters, weight_decay={}); schedulers = [StepLR(optimizer, 1)]",
        (0, 0.5),
        "group['weight_decay']",
        [0.5, 0.5],
    ),
    "frozen layer": (
        _FIXED_SGD + "[]; model[0].requires_grad_({})",
        (True, False),
        "model[0].weight.requires_grad",
        [False, False],
    ),
    "mode": (_FIXED_SGD + "[]; model[0].train({})", (True, False), "model[0].training", [0, 0]),
}
"""The setup, its value before and after the edit, what to observe, and that in rounds 3 and 4."""


def _run(folder, before, after, observed, *, is_edit):
    """Train two rounds, change the setup, and train two more, each in a new process.

    If that is no edit, the setup stands for what the script reads from a checkpoint of its own.
    """
    script = _SCRIPT.format(observed=observed)
    (folder / "settings").write_text(before)
    with script_threads(script, folder):
        worker = Worker(folder)
        worker.train(steps=None)
        worker.train(steps=None)
        (folder / "settings").write_text(after)
        for is_edited in is_edit:
            (folder / "train.py").write_text(script + "# edited" * is_edited)
            worker.restart()
            worker.train(steps=None)
    return worker


def _resume(folder, before, after, observed):
    """Return what the two rounds after an edit observe."""
    worker = _run(folder, before, after, observed, is_edit=[True, True])
    assert not worker.task.caveats.kinds
    return worker.accepted[2:]


@pytest.mark.parametrize("edit", long_except(_EDITS, ["rate with a schedule", "frozen layer"]))
def test_an_edit_takes_effect(tmp_path, edit):
    setup, values, observed, expected = _EDITS[edit]
    assert _resume(tmp_path, *map(setup.format, values), observed) == expected


def test_an_edit_keeps_the_moments(tmp_path):
    setups = map("optimizer = Adam(parameters, {})".format, (0.5, 0.25))
    steps = "int(optimizer.state[model[0].bias].get('step', 0))"
    assert _resume(tmp_path, *setups, steps) == [2, 3]


def test_a_rate_from_the_scripts_own_checkpoint_is_no_edit(tmp_path):
    setup = "optimizer = Adam(parameters, {}); schedulers = " + _PLATEAU.format(0.5)
    loaded = setup.format(0.25) + "; optimizer.state[model[0].bias]['step'] = torch.tensor(3.0)"
    assert _resume(tmp_path, setup.format(1.0), loaded, _RATE) == [0.5, 0.25]


def test_an_edited_schedule_that_cannot_be_continued_is_refused(tmp_path):
    setup = _SGD + "[ExponentialLR(optimizer, 0.5), StepLR(optimizer, 1)]"
    with pytest.raises(TaskRefusedError, match="undo the change"):
        _resume(tmp_path, setup.format(1.0), setup.format(0.5), _RATE)


@pytest.mark.parametrize("kind", ["rate", "rate after a plateau", "frozen layer"])
def test_a_restart_without_an_edit_changes_no_setting(tmp_path, kind):
    setup, values, observed, _ = _EDITS[kind]
    before, after = map(setup.format, values)
    workers = []
    for name, loaded in {"same": before, "stale": after}.items():
        (tmp_path / name).mkdir()
        workers.append(_run(tmp_path / name, before, loaded, observed, is_edit=[False, False]))
    same, stale = workers
    assert stale.accepted == same.accepted
    assert not same.task.caveats.kinds
    assert not stale.task.caveats.kinds


@pytest.mark.parametrize(("is_written", "rate"), [(False, 0.25), (True, 0.5)])
def test_a_settings_file_counts_as_code_unless_the_script_writes_it(tmp_path, is_written, rate):
    config = tmp_path / "config.json"
    config.write_text("0.5")
    (tmp_path / "settings").write_text("optimizer = SGD(parameters, eval(config.read_text()))")
    script = 'import pathlib; config = pathlib.Path("config.json")'
    script += _SCRIPT.format(observed=_RATE) + is_written * '    config.write_text("0.25")\n'
    with script_threads(script, tmp_path):
        worker = Worker(tmp_path)
        worker.train(steps=None)
        config.write_text("0.25")
        worker.restart()
        worker.train(steps=None)
    assert worker.accepted == [0.5, rate]
    assert list(worker.task.fedcore_settings()) == ([] if is_written else ["config.json"])


def test_a_setting_from_another_file_applies_with_the_next_edit(tmp_path):
    setups = map((_SGD + "[]").format, (0.5, 0.25))
    assert _run(tmp_path, *setups, _RATE, is_edit=[False, True]).accepted[2:] == [0.5, 0.25]


def test_the_counters_of_a_plateau_are_no_settings(tmp_path):
    setup = _FIXED_SGD + _PLATEAU.format(0.5)
    loaded = setup + "; schedulers[0].num_bad_epochs = 1"
    assert _resume(tmp_path, setup, loaded, "schedulers[0].num_bad_epochs") == [0, 0]
