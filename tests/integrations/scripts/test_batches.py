"""`fedcore.batches`: which rows a script trains on when rounds end within its epochs."""

import json
from contextlib import nullcontext
from dataclasses import replace
from unittest.mock import ANY

import numpy as np
import pytest
from pydantic import ValidationError

from fedcore.integrations.scripts.script_side.passes import without_restart
from fedcore.integrations.scripts.worker_side.task import load_script
from fedcore.runs.caveats import describe_caveats
from fedcore.runs.summary import RunSummary
from fedcore.spec import Spec
from fedcore.tasks import Context, Work, WorkTerms
from fedcore.tasks.errors import TaskRefusedError, TaskSetupError
from fedcore.worker import trial
from support.markers import long_except
from tests.integrations.scripts.test_observations import run_text
from tests.reference.jobs import nest
from tests.reference.scripts.threads import script_threads

pytestmark = [pytest.mark.integration, pytest.mark.fresh_process]

SCRIPT = """
import itertools, json, random, sys, torch, fedcore
from torch.utils.data import *

def note(name, value):
    with open(name, "a") as file:
        print(json.dumps(value), file=file)

class Rows(Dataset):
    def __len__(self):
        return 14

    def __getitem__(self, row):
        note("loaded", row)
        return torch.tensor(float(row))

class Stream(IterableDataset):
    def __iter__(self):
        generator = random.Random(torch.randint(2**31, ()).item())
        return iter(torch.tensor(generator.sample(range(14), 14)).float())

torch.manual_seed(0)
rows, own, others = Rows(), torch.Generator().manual_seed(1), []
model = torch.nn.Sequential(torch.nn.Linear(1, 4), torch.nn.Dropout(0.5), torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.001, momentum=0.9)
loader = DataLoader(rows, 2, shuffle=True)

def step(batch):
    note("trained", batch.tolist())
    optimizer.zero_grad()
    model(batch.float()[:, None]).square().mean().backward()
    optimizer.step()

{setup}
{loop}
"""
LOOP = """
for epoch in fedcore.epochs(100, model, optimizer, loader, *others):
    torch.rand(1)
    getattr(loader.sampler, "set_epoch", id)(epoch)
    getattr(loader.dataset, "set_epoch", id)(epoch)
    for batch in fedcore.batches(loader):
        step(batch)
"""
LOADERS = {
    "shuffled": "DataLoader(rows, 2, shuffle=True)",
    "stream": "DataLoader(Stream(), 2)",
    "own generator": "DataLoader(rows, 2, shuffle=True, generator=own)",
    "weighted": "DataLoader(rows, 2, sampler=WeightedRandomSampler(range(1, 15), 14))",
    "distributed": "DataLoader(rows, 1, sampler=DistributedSampler(rows, 2, 1))",
}
SCAFFOLD = "fedcore.strategy:Scaffold"
STEPS = 3
ROUNDS = 6


class Worker:
    """Runs a script by steps, as the only worker of a job."""

    def __init__(self, folder, args="", steps=STEPS, **context):
        self._folder = folder
        self._steps = steps
        parameters = {"args": args, **context.pop("parameters", {})}
        self._context = Context(
            0,
            1,
            0,
            parameters,
            state_dir=folder / "state",
            terms=WorkTerms(planned_epochs=ROUNDS, local_steps=steps),
            **context,
        )
        self.restart()
        self.weights = self.task.initial_weights(0)
        self.accepted = []

    def restart(self):
        """Start a new task. As in a worker, it then gets the state of the last update."""
        state = dict(self._context.state)
        self.task = load_script("train.py", self._folder)(self._context)
        self._context.state.update(state)

    def train(self, *, counts=True, **work):
        (self._folder / "trained").write_text("")
        state = dict(self._context.state)
        trained = self.task.train(self.weights, replace(Work(1, 0, 1, steps=self._steps), **work))
        self.task.fedcore_save_state()
        if counts:
            self.weights = {name: array.copy() for name, array in trained.weights.items()}
            self.accepted += self.read("trained")
        else:
            self._context.state.clear()
            self._context.state.update(state)
        return trained

    def read(self, name):
        return [json.loads(line) for line in (self._folder / name).read_text().splitlines()]


def run(folder, setup="", loop=LOOP, args="", *, restarts=(), repeats=()):
    """Run all rounds. Restart before some, and train others once more."""
    folder.mkdir(exist_ok=True)
    text = SCRIPT.format(setup=setup, loop=loop)
    (folder / "train.py").write_text(text)
    # The forked processes of a loader would inherit the sockets of both sides.
    with nullcontext() if "num_workers" in setup else script_threads(text, folder):
        worker = Worker(folder, args)
        for number in range(1, ROUNDS + 1):
            if number in restarts:
                worker.restart()
            if number in repeats:
                worker.train(counts=False)
            worker.train()
        worker.task.finish(worker.weights)
    return worker


def alone(folder, monkeypatch, setup="", loop=LOOP):
    """Return the batches of the script alone, as far as the job goes."""
    folder.mkdir()
    monkeypatch.chdir(folder)
    exec(SCRIPT.format(setup=setup, loop=loop.replace("epochs(100", "epochs(3")), {})
    lines = (folder / "trained").read_text().splitlines()
    return [json.loads(line) for line in lines[: ROUNDS * STEPS]]


def assert_same_rows_despite_faults(tmp_path, monkeypatch, setup):
    whole = run(tmp_path / "whole", setup)
    disturbed = run(tmp_path / "disturbed", setup, restarts={2, 4, 5}, repeats={3, 6})
    assert disturbed.accepted == whole.accepted == alone(tmp_path / "alone", monkeypatch, setup)
    for name, array in whole.weights.items():
        np.testing.assert_array_equal(disturbed.weights[name], array)


@pytest.mark.long
@pytest.mark.parametrize("persistent", [False, True])
def test_a_restart_changes_no_row_of_loader_processes(tmp_path, monkeypatch, persistent):
    processes = f"num_workers=2, persistent_workers={persistent}, multiprocessing_context='fork'"
    setup = f"loader = DataLoader(rows, 2, True, {processes})"
    restarted = run(tmp_path / "job", setup, restarts={4})
    assert restarted.accepted == alone(tmp_path / "alone", monkeypatch, setup)


@pytest.mark.parametrize("loader", long_except(LOADERS, ["shuffled", "stream"]))
def test_restarts_and_repeated_rounds_change_no_row(tmp_path, monkeypatch, loader):
    assert_same_rows_despite_faults(tmp_path, monkeypatch, f"loader = {LOADERS[loader]}")


@pytest.mark.examples
@pytest.mark.parametrize("others", ["[]", "[stream]"])
def test_a_shuffled_stream_of_hugging_face_loses_no_row(tmp_path, monkeypatch, others):
    setup = f"""
import datasets
table = datasets.Dataset.from_dict({{"row": range(14)}})
stream = table.to_iterable_dataset(num_shards=2).shuffle(seed=0, buffer_size=5)
loader = DataLoader(stream, 2, collate_fn=lambda batch: torch.tensor([row["row"] for row in batch]))
others = {others}
"""
    assert_same_rows_despite_faults(tmp_path, monkeypatch, setup)


def test_a_resumed_epoch_loads_only_one_of_the_batches_that_are_done(tmp_path):
    worker = run(tmp_path, restarts={3})
    assert len(worker.read("loaded")) == 2 * (ROUNDS * STEPS + 1)


def test_a_resumed_epoch_has_true_indexes_and_does_not_repeat_its_start(tmp_path):
    loop = """
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
optimizer.step()
for epoch in fedcore.epochs(100, model, optimizer, scheduler, loader):
    scheduler.step()
    for index, batch in fedcore.batches(loader).enumerate():
        note("seen", [epoch, index, optimizer.param_groups[0]["lr"]])
        step(batch)
"""
    expected = [[step // 7, step % 7, 0.001 * 0.5 ** (1 + step // 7)] for step in range(18)]
    assert run(tmp_path, loop=loop, restarts={2, 4}).read("seen") == expected


COUNTS_ITS_STEPS = {
    "in epochs": """
steps = 0
for epoch in fedcore.epochs(100, model, optimizer, loader):
    for batch in fedcore.batches(loader):
        step(batch)
        steps += 1
        if steps >= int(sys.argv[1]):
            break
    if steps >= int(sys.argv[1]):
        break
""",
    "without epochs": """
fedcore.sync(model, optimizer, samples=14)
for steps, batch in fedcore.batches(itertools.cycle(loader)).enumerate(1):
    step(batch)
    if steps == int(sys.argv[1]):
        break
fedcore.sync(model)
""",
}


@pytest.mark.parametrize("restarts", [(), {3}])
@pytest.mark.parametrize("loop", COUNTS_ITS_STEPS)
def test_a_script_may_break_after_the_last_step_and_gets_the_final_model(tmp_path, loop, restarts):
    ending = 'note("final", model[0].bias.tolist())'
    worker = run(tmp_path, "", COUNTS_ITS_STEPS[loop] + ending, "{steps}", restarts=restarts)
    assert len(worker.accepted) == ROUNDS * STEPS
    assert worker.read("final") == [worker.weights["0.bias"].tolist()]


@pytest.mark.parametrize("repeated", [2, ROUNDS])
def test_a_script_does_not_count_the_steps_of_a_repeated_round(tmp_path, repeated):
    setup = "loader = DataLoader(rows, 5)"  # each round ends with an epoch
    worker = run(tmp_path, setup, COUNTS_ITS_STEPS["in epochs"], "{steps}", repeats={repeated})
    assert len(worker.accepted) == ROUNDS * STEPS


def test_a_script_asks_for_a_restart_if_the_job_is_extended(tmp_path):
    text = SCRIPT.format(setup="", loop=COUNTS_ITS_STEPS["in epochs"])
    with script_threads(text, tmp_path):
        worker = Worker(tmp_path, "{steps}")
        worker.train(steps=ROUNDS * STEPS)
        with pytest.raises(TaskSetupError, match="extended") as raised:
            worker.train()
    assert not isinstance(raised.value, TaskRefusedError)


@pytest.mark.parametrize(
    ("loop", "remedy"),
    [
        (LOOP.replace("fedcore.batches(loader)", "loader"), r"fedcore\.batches\(loader\)"),
        (LOOP + "        break", "give it the job's length"),
        (LOOP + "    list(fedcore.batches(loader))", "once in an epoch"),
        (LOOP.replace("step(batch)", "pass"), "took no step"),
        (
            COUNTS_ITS_STEPS["without epochs"].removesuffix("fedcore.sync(model)\n"),
            "after the loop",
        ),
    ],
)
def test_a_loop_whose_steps_would_be_wrong_is_refused(tmp_path, loop, remedy):
    with pytest.raises(TaskRefusedError, match=remedy):
        run(tmp_path, loop=loop, args="{steps}")


@pytest.mark.parametrize("restarts", [(), {3}])
@pytest.mark.parametrize("loop", [LOOP, COUNTS_ITS_STEPS["without epochs"]], ids=["epochs", "sync"])
def test_a_sync_between_batches_gives_the_global_model_after_each_round(tmp_path, loop, restarts):
    body = "step(batch); note('global', fedcore.sync(model).is_global)"
    worker = run(tmp_path, "", loop.replace("step(batch)", body), "{steps}", restarts=restarts)
    assert len(worker.accepted) == ROUNDS * STEPS
    expected = [False, False, True] * ROUNDS
    if restarts:
        del expected[2 * STEPS - 1]  # that process has ended in its call
    assert worker.read("global") == expected


ENDLESS = """
def endless():
    while True:
        yield from loader

stream = endless()
for epoch in fedcore.epochs(1, model, optimizer, loader):
    for batch in fedcore.batches({batches}):
        step({batch})
"""


@pytest.mark.parametrize(
    ("loader", "batches", "batch", "is_refused"),
    [
        ("own generator", "stream", "batch", False),
        ("shuffled", "stream", "batch", True),
        ("own generator", "range(99)", "next(stream)", True),
    ],
)
def test_a_restart_that_changes_the_rows_is_refused(tmp_path, loader, batches, batch, is_refused):
    setup = f"loader = {LOADERS[loader]}"
    loop = ENDLESS.format(batches=batches, batch=batch)
    whole = run(tmp_path / "whole", setup, loop)
    with pytest.raises(TaskRefusedError, match="another order") if is_refused else nullcontext():
        assert run(tmp_path / "restarted", setup, loop, restarts={5}).accepted == whole.accepted


@pytest.mark.parametrize(
    ("work", "starts"),
    [({}, 2), ({"steps": None}, 1), ({"round": ROUNDS}, 1)],
    ids=["by steps", "by epochs", "last round"],
)
def test_a_late_script_loads_at_once_if_its_next_round_needs_that(tmp_path, work, starts):
    with script_threads(SCRIPT.format(setup="note('started', 1)", loop=LOOP), tmp_path):
        worker = Worker(tmp_path)
        worker.train(counts=False, **work)
        worker.task.fedcore_reload(work.get("round", 1))
        assert len(worker.read("started")) == starts


def test_a_round_that_closes_while_the_script_loads_costs_no_further_start(tmp_path):
    with script_threads(SCRIPT.format(setup="note('started', 1)", loop=LOOP), tmp_path):
        worker = Worker(tmp_path)
        worker.train(counts=False, superseded=lambda: True)
        worker.task.fedcore_reload(1)
        worker.train(round=2)
        assert len(worker.read("started")) == 1


def test_a_stream_is_not_resumed_at_its_very_end(tmp_path):
    loop = LOOP + "    note('last', batch.tolist())"
    worker = run(tmp_path, "loader = DataLoader(Stream(), 5)", loop, restarts={2})
    assert len(worker.read("last")) == ROUNDS


def test_a_step_that_the_scaler_skips_counts(tmp_path):
    setup = """
scaler = torch.amp.GradScaler("cpu", init_scale=2.0**127)
others = [scaler]

def step(batch):
    note("trained", scaler.get_scale())
    optimizer.zero_grad()
    scaler.scale(model(batch[:, None] + 9).square().sum()).backward()
    scaler.step(optimizer)
    scaler.update()
"""
    scales = run(tmp_path, setup).accepted
    assert scales[1] < scales[0]
    assert len(scales) == ROUNDS * STEPS


def test_a_stream_has_the_weight_of_a_full_round_and_counts_the_rows_that_it_has_read(tmp_path):
    setup = "loader = DataLoader(Stream(), 2)"
    with script_threads(SCRIPT.format(setup=setup, loop=LOOP), tmp_path):
        worker = Worker(tmp_path, steps=10)
        assert worker.train(time_is_up=lambda: True).samples == 20
        assert worker.task.fedcore_notes.rows == 2
        worker.restart()
        assert worker.train().samples == 20
        assert worker.task.fedcore_notes.rows == 12  # the rest of its 14 rows


@pytest.mark.parametrize(
    ("weighting", "line", "rounds_begun"),
    [
        pytest.param("samples", "pass", 0, id="before round 1"),
        pytest.param("samples", "epoch > 9 and fedcore.log(samples=14)", 1, id="logged too late"),
        pytest.param("samples", "fedcore.log(samples=14)", None, id="logged in time"),
        pytest.param("equal", "pass", None, id="equal weights"),
    ],
)
def test_a_stream_of_unknown_weight_is_refused(tmp_path, weighting, line, rounds_begun):
    loop = LOOP.replace("torch.rand(1)", line)
    text = SCRIPT.format(setup="loader = DataLoader(Stream(), 2)", loop=loop)
    text = text.replace("manual_seed(0)", "manual_seed(int(sys.argv[1]))")
    options = {"workload.steps": 2, "aggregation.weighting": weighting}
    record = run_text(tmp_path, text, options=options).record
    if rounds_begun is None:
        assert record.summary["phase"] == "Succeeded"
        return
    assert "pass samples=N" in record.summary["message"]
    assert [event["event"] for event in record.events].count("round_opened") == rounds_begun


def test_a_worker_that_always_stops_early_gets_to_all_rows_of_an_unshuffled_loader(tmp_path):
    text = SCRIPT.format(setup="loader = DataLoader(rows, 2)", loop=LOOP)
    with script_threads(text, tmp_path):
        worker = Worker(tmp_path)
        for _ in range(4):
            reports = []
            worker.train(steps=None, report=reports.append, time_is_up=lambda: len(reports) == 2)  # noqa: B023 - called at once
            assert reports == [1 / 7, 2 / 7]
            worker.restart()
    assert np.ravel(worker.accepted).tolist() == [*range(14), 0, 1]


def test_a_stream_stops_within_an_epoch_only_if_its_round_is_over(tmp_path):
    setup = "loader = DataLoader(Stream(), 2)"
    with script_threads(
        SCRIPT.format(setup=setup, loop=LOOP.replace("*others", "samples=14")), tmp_path
    ):
        worker = Worker(tmp_path)
        reports = []
        by_epochs = {"epochs": 3, "steps": None, "report": reports.append}
        worker.train(counts=False, superseded=lambda: bool(reports), **by_epochs)
        assert len(worker.read("trained")) == 1
        worker.train(time_is_up=lambda: True, **by_epochs)
        assert len(worker.read("trained")) == 7
        assert reports[-1] == 1 / 3


def test_client_level_privacy_publishes_nothing_that_a_script_has_noted(tmp_path):
    loop = LOOP + "        fedcore.log(loss=1.0)\ntorch.save(local, 'model.pt')"
    loop = loop.replace("step(batch)", "step(batch); local = copy.deepcopy(model.state_dict())")
    text = SCRIPT.format(setup="import copy", loop=loop)
    options = {"workload.steps": 2, "privacy.unit": "client", "privacy.epsilon": 8}
    record = run_text(tmp_path, text, options=options).record
    assert record.summary["phase"] == "Succeeded", record.summary["message"]
    assert record.summary["epsilon"] > 0
    assert not record.summary.get("caveats")
    assert not any(event.get("train_loss") for event in record.events)


def test_a_requested_metric_that_no_site_sends_is_named(tmp_path):
    text = SCRIPT.format(setup="", loop=LOOP + "        fedcore.log(dice=0.5)")
    options = {"study.metrics": ["loss", "accuracy", "dice", "val/dice"]}
    summary = run_text(tmp_path, text, replicas=1, options=options).record.summary
    assert summary["metrics_not_reported"] == ["val/dice"]
    assert any("val/dice" in line for line in describe_caveats(RunSummary.model_validate(summary)))


@pytest.mark.parametrize("steps", [None, 5])
def test_a_trial_takes_one_step(tmp_path, capsys, steps):
    welcome = {"session": "", "run_id": "trial", "index": 0, "heartbeat_seconds": 5}
    terms = {"replicas": 1, "seed": 0, "parameters": {}, "planned_epochs": 3, "local_steps": steps}
    options = {"coordinator": "http://localhost", "entrypoint": "train.py", "job_dir": tmp_path}
    job = {"initial_weights": None, "step_order": None, "has_client_privacy": False, "epochs": 1}
    with script_threads(SCRIPT.format(setup="", loop=LOOP), tmp_path):
        trial._run_trial({"options": options, "welcome": welcome | terms, **job})
    assert "trained one step" in capsys.readouterr().out
    assert len((tmp_path / "trained").read_text().splitlines()) == 1


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ({"task.script.args": ["--length={steps}"]}, "otherwise {epochs}"),
        ({"task.script.args": ["{epochs}"], "workload.steps": 5}, "otherwise {epochs}"),
        ({"strategy.entrypoint": SCAFFOLD, "transport.compression": True}, "control variates"),
        ({"strategy.entrypoint": SCAFFOLD, "evaluation.baselines": True}, "control variates"),
        ({"privacy.epsilon": 1}, "add noise to each step"),
    ],
)
def test_what_the_first_round_would_refuse_is_invalid(options, problem):
    spec = {"rounds": 1, "workers.replicas": 1, "task.script.path": "train.py", **options}
    with pytest.raises(ValidationError, match=problem):
        Spec.model_validate(nest(spec))


@pytest.mark.long
def test_two_processes_stop_at_the_same_step_and_resume_their_own_rows(tmp_path):
    setup = """
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(model)
loader = DataLoader(rows, 1, sampler=DistributedSampler(rows, shuffle=False))
"""
    (tmp_path / "train.py").write_text(SCRIPT.format(setup=setup, loop=LOOP))
    worker = Worker(tmp_path, parameters={"processes": "2"})
    reports = []
    worker.train(report=reports.append, time_is_up=lambda: len(reports) == 2)
    assert sorted(np.ravel(worker.accepted)) == list(range(4))
    worker.train(counts=False)
    worker.train()
    assert sorted(np.ravel(worker.accepted)) == list(range(10))
    assert worker.task.fedcore_notes.rows == 6
    worker.task.finish(worker.weights)


@pytest.mark.parametrize(
    "batch", [np.ones(2), {"x": np.ones(2)}, ANY], ids=["array", "dict", "any"]
)
def test_a_batch_is_handed_on_whatever_comparing_it_gives(batch):
    assert [item is batch for item in without_restart(iter([batch, batch]))] == [True, True]
