"""A script's own variables survive restarts and late rounds, together or not at all.

tests/reference/scripts draws the common idioms at random. These are the rarer ones.
"""

import sys

import numpy as np
import pytest

from fedcore.integrations.scripts.pickling import state_file
from fedcore.integrations.scripts.script_side.variables.bytecode import live_names
from fedcore.tasks.errors import TaskRefusedError
from tests.integrations.scripts.test_batches import SCRIPT, Worker, run
from tests.reference.scripts.threads import script_threads

pytestmark = pytest.mark.fresh_process

_LOOP = """
for epoch in fedcore.epochs(100, model, optimizer, loader):
    {top}
    for batch in {batches}:
        {body}
"""


def write_loop(top="pass", body="step(batch)", batches="fedcore.batches(loader)"):
    return _LOOP.format(top=top, body=body, batches=batches)


# The set-up, the top of the epoch, and the body. Whatever goes wrong shows in the trained batches.
_IDIOMS = {
    "best score and its state": (
        "best, kept = 0, torch.zeros(())",
        "pass",
        "step(batch + kept); best, kept = max((best, kept), (batch.sum().item(), batch[0] / 9))",
    ),
    "count and tensor of sums": (
        "count, sums = 0, torch.zeros(2)",
        "pass",
        "sums += batch; count += 1; step(sums / count)",
    ),
    "large array in place": (
        "sums = torch.zeros(10**5)",
        "pass",
        "sums += 1; step(batch + sums[7])",
    ),
    "moving average": (
        "import copy; ema = copy.deepcopy(model).eval()",
        "pass",
        "step(batch + ema[0].bias[0].item()); ema[0].bias.data.lerp_(model[0].bias.data, 0.5)",
    ),
    "copy of the model from the top": (
        "import copy",
        "teacher = copy.deepcopy(model)",
        "step(batch + teacher[0].bias[0].item())",
    ),
    "view of the model": (
        "view = None",
        "view = view or model.state_dict()",
        "step(batch + view['0.bias'][0])",
    ),
    "two names for one list": (
        "log = []; same = {'log': log}",
        "pass",
        "log.append(1); step(batch + len(same['log']))",
    ),
    "attribute of the model": (
        "model.calls = 0",
        "pass",
        "model.calls += 1; step(batch + model.calls)",
    ),
    "attribute of a class": (
        "class Run:\n    calls = 0",
        "pass",
        "Run.calls += 1; step(batch + Run.calls)",
    ),
    "attribute of a library's subclass": (
        "class Rows(torch.utils.data.Dataset): pass\nrows = Rows(); rows.n, rows.x = 0, []",
        "pass",
        "rows.n += 1; step(batch + rows.n)",
    ),
    "object with slots": (
        "class Run:\n    __slots__ = ('calls',)\nrun = Run(); run.calls = 0",
        "pass",
        "run.calls += 1; step(batch + run.calls)",
    ),
    "new dict with a lambda": (
        "import collections",
        "seen = collections.defaultdict(lambda: 1)",
        "seen[len(batch)] += 1; step(batch + seen[2])",
    ),
    "forgotten scaler": (
        "scaler = torch.amp.GradScaler('cpu', 1.0); scaler.scale(torch.ones(()))",
        "pass",
        "scaler.update(scaler.get_scale() + 1); step(batch + scaler.get_scale())",
    ),
    "data shuffled in place": (
        "random.seed(0); table, labels = torch.arange(14.0), list(range(14))",
        "random.shuffle(labels); table = table[torch.randperm(14)]",
        "step(table[batch.long()] + labels[0])",
    ),
    "list of rates": ("rates = iter(range(99))", "pass", "step(batch + next(rates))"),
    "module of the project": ("import helper", "pass", "step(batch + helper.tick())"),
    "attribute of a module": (
        "import helper; helper.n = 0",
        "pass",
        "helper.n += 1; step(batch + helper.n)",
    ),
    "open file and clock": (
        "import io, time",
        "file = io.TextIOWrapper(io.BytesIO()); began = time.monotonic()",
        "print(time.monotonic() - began, file=file, flush=True); step(batch)",
    ),
}
_HELPER = "calls = 0\n\ndef tick():\n    global calls\n    calls += 1\n    return calls\n"


def assert_undisturbed(tmp_path, setup, loop):
    for name in ("whole", "disturbed"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "helper.py").write_text(_HELPER)
    # Threads share the modules, so each start imports its own.
    setup = f"sys.modules.pop('helper', None)\n{setup}"
    whole = run(tmp_path / "whole", setup, loop)
    disturbed = run(tmp_path / "disturbed", setup, loop, restarts={2, 4}, repeats={1, 5})
    sys.modules.pop("helper", None)
    assert disturbed.accepted == whole.accepted
    for name, array in whole.weights.items():
        np.testing.assert_array_equal(disturbed.weights[name], array)


@pytest.mark.integration
@pytest.mark.parametrize("idiom", _IDIOMS)
def test_restarts_change_nothing(tmp_path, idiom):
    setup, top, body = _IDIOMS[idiom]
    assert_undisturbed(tmp_path, setup, write_loop(top, body))


@pytest.mark.parametrize("wrapper", ["iter", "lambda batches: (batch for batch in batches)"])
def test_enumerate_counts_on(tmp_path, wrapper):
    batches = f"enumerate(({wrapper})(fedcore.batches(loader)), start=1)"
    top = "offset = [index for index, _ in enumerate('abc')][-1]"
    body = "step(batch[1] + batch[0] + offset + next(enumerate('a'))[0])"
    assert_undisturbed(tmp_path, "", write_loop(top, body, batches))


def test_batches_that_a_variable_holds_are_no_second_iterator(tmp_path):
    top = "pairs = enumerate(zip(fedcore.batches(loader), 'abcdefgh'))"
    assert_undisturbed(tmp_path, "", write_loop(top, "step(batch[1][0] + bool(pairs))", "pairs"))


@pytest.mark.integration
@pytest.mark.parametrize(
    "idiom", ["count and tensor of sums", "large array in place", "list of rates"]
)
def test_a_late_round_by_epochs_is_taken_back(tmp_path, idiom):
    setup, top, body = _IDIOMS[idiom]
    accepted = []
    for late_rounds in (0, 1):
        folder = tmp_path / str(late_rounds)
        folder.mkdir()
        with script_threads(SCRIPT.format(setup=setup, loop=write_loop(top, body)), folder):
            worker = Worker(folder)
            for counts in [*[False] * late_rounds, True] * 2:
                worker.train(steps=None, counts=counts)
        accepted.append(worker.accepted)
    assert accepted[0] == accepted[1]


def test_a_clock_a_descriptor_and_spent_privacy_are_never_rewound(tmp_path):
    setup = "import os, time; began, descriptor, privacy_spent = time.perf_counter(), 0, 0"
    top = (
        "note('seen', [began, descriptor, privacy_spent]); privacy_spent += 1\n"
        "    began = time.perf_counter()\n"
        "    descriptor = os.open(os.devnull, os.O_RDONLY)"
    )
    with script_threads(SCRIPT.format(setup=setup, loop=write_loop(top)), tmp_path):
        worker = Worker(tmp_path)
        for counts in (True, False, True):
            worker.train(steps=None, counts=counts)
        clocks, descriptors, spent = zip(*worker.read("seen"), strict=True)
    assert clocks[0] < clocks[1] < clocks[2]
    assert len(set(descriptors)) == 3
    assert spent == (0, 1, 2)


def test_what_evaluate_has_noted_stays(tmp_path):
    setup = (
        "scores = []\ndef evaluate():\n    scores.append(1)\n    return {'samples': len(scores)}"
    )
    loop = write_loop().replace("loader):", "loader, evaluate=evaluate):", 1)
    with script_threads(SCRIPT.format(setup=setup, loop=loop), tmp_path):
        worker = Worker(tmp_path)
        for count in (1, 2, 3):
            assert worker.task.evaluate(worker.weights).samples == count
            worker.train(steps=None)
            worker.restart()


@pytest.mark.parametrize(
    ("setup", "top", "body", "cause"),
    [
        pytest.param(
            "rates = (0.001 * 0.9**count for count in range(99))",
            "pass",
            "optimizer.param_groups[0]['lr'] = next(rates); step(batch)",
            "iterator in its variable rates",
            id="rate from a generator",
        ),
        pytest.param(
            "",
            "meter = {'count': 0, 'file': sys.stdout}",
            "meter['count'] += 1; step(batch)",
            "variable meter holds something that cannot be pickled",
            id="count beside a file",
        ),
        pytest.param(
            "",
            "second = iter(DataLoader(rows, 2))",
            "step(batch + next(second))",
            "iterator in its variable second would start over",
            id="second loader",
        ),
    ],
)
def test_a_script_that_cannot_be_put_back_stops_and_names_the_variable(
    tmp_path, setup, top, body, cause
):
    with pytest.raises(TaskRefusedError, match=cause):
        run(tmp_path, setup, write_loop(top, body), restarts={3})


def test_an_edit_applies_to_settings_and_data_but_not_to_counters(tmp_path):
    loop = """
def train(offset):
    global count
    for batch in fedcore.batches(loader):
        count += 1
        note("seen", [count, offset, len(table), sorted(labels) == labels])
        step(batch)

count, table, labels = 0, torch.arange(int(sys.argv[1])), list(range(int(sys.argv[1])))
for epoch in fedcore.epochs(100, model, optimizer, loader):
    train(int(sys.argv[1]))
    table = table.flip(0)
    labels.reverse()
"""
    with script_threads(SCRIPT.format(setup="", loop=loop), tmp_path):
        worker = Worker(tmp_path, "4", steps=9)
        worker.train()
        worker._context.parameters["args"] = "5"
        worker.restart()
        worker.train()
        assert worker.read("seen")[8:10] == [[9, 4, 4, False], [10, 5, 5, True]]


def test_neither_data_nor_the_last_outputs_are_saved(tmp_path):
    setup = "table, image_cache = torch.zeros(10**6), {}"
    body = (
        "with torch.autocast('cpu'): outputs = table + 1\n"
        "        image_cache[len(image_cache)] = outputs; step(batch + outputs[0])"
    )
    with script_threads(SCRIPT.format(setup=setup, loop=write_loop(body=body)), tmp_path):
        worker = Worker(tmp_path)
        worker.train()
        [state] = worker.task._states.saved()
    assert not state_file(state)
    assert len(state) < 10**5


def test_a_variable_is_live_if_it_may_be_read_before_it_is_assigned():
    def script(items, failures=0, total=0, temporary=0, last=0, unused=0):
        for item in items():
            temporary = item
            try:
                total += temporary
            except ValueError:
                failures += 1
            last = item
        return last

    def items():
        found.extend(live_names(sys._getframe(1)))
        yield 1

    found = []
    script(items)
    assert set(found) == {"ValueError", "failures", "total", "last"}
