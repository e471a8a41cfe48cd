"""Each file that is read back after a restart is flipped, cut short, or taken from another run.

The job must then end with the right model, or stop and name the file. A file that is in neither of
the two lists fails the test, so whoever adds one has to decide.
"""

import re
import shutil
from fnmatch import fnmatchcase
from pathlib import Path

import pytest

from fedcore.engine.state import Stage
from tests.reference.jobs import Faults, Scenario, expand
from tests.reference.restart_files.snapshot import CutJob, list_files, play

pytestmark = pytest.mark.integration

_STATE = "state-*/worker-*/.fedcore"
READ_BACK = {
    "run/events.jsonl": "task",
    "run/format.json": "task",
    "run/job.yaml": "task",
    "run/versions/0*.json": "task",
    "run/versions/0*.safetensors": "task",
    "run/versions/0*.optimizer": "task",
    "run/versions/0*.step": "task",
    "run/versions/retained/*.safetensors": "task",
    "run/masked-sum/state.json": "sites",
    "run/masked-sum/words": "sites",
    "run/privacy.ledger": "private simulation",
    "run/state/.strategy-seed": "strategy",
    "state-*/format.json": "task",
    "state-*/.seed": "sites",
    "state-*/.worker-*.stalls": "task",
    "state-*/worker-*.ledger": "private records",
    "state-*/client-*/.fedcore/state/*": "private simulation",
    f"{_STATE}/contract.json": "sites",
    f"{_STATE}/state/*": "task",
    f"{_STATE}/checkpoint.safetensors": "task",
    f"{_STATE}/update": "task",
    f"{_STATE}/identity.key": "sites",
    f"{_STATE}/masked-sums.[01]": "sites",
    f"{_STATE}/sums.log": "sites",
    f"{_STATE}/script/after-*.safetensors": "script",
    f"{_STATE}/script/{'[0-9a-f]' * 32}.safetensors": "script",
    "state-*/.worker-*.requests/counts.jsonl": "sites",
    "state-*/.worker-*.requests/[!c]*": "sites",
    "state-*/audit.jsonl": "sites",
}
"""The files, and the job in which they are damaged."""
NOT_READ_BACK = {
    "run/*.csv": "they are made anew from the events",
    "run/summary.json": "it is written at the end",
    "run/model.safetensors": "it is copied from a checkpoint at the end",
    "run/best.safetensors": "likewise",
    "run/spool/*": "it is emptied at each start",
    "state-*/.*.lock": "it is empty",
    f"{_STATE}/script/weights.safetensors": "it is written before each use",
}

_SCRIPT = """
import torch, fedcore

torch.manual_seed(0)
model = torch.nn.Linear(200, 200)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
for epoch in fedcore.epochs(4, model, optimizer, schedule, samples=10):
    optimizer.zero_grad()
    model(torch.randn(10, 200)).square().mean().backward()
    optimizer.step()
    fedcore.sync(model)
    schedule.step()
"""


def _scenario(options, traits="personal", slow=None):
    spec = expand({"rounds": 4, "workers.replicas": 2} | options)
    spec["task.parameters"] = {"traits": traits, "odd": ""}
    return Scenario(0, spec, Faults(slow=slow or {}))


def _in_round_three(*patterns, stage=Stage.OPEN):
    """Return a test for the moment in round 3 when all these files exist."""

    def is_due(engine, folder):
        is_time = engine.current_round == 3 and engine.stage is stage
        return is_time and all(any(folder.glob(pattern)) for pattern in patterns)

    return is_due


def _when_the_sum_is_stored(engine, _folder):
    exchange = engine.state.exchange
    return engine.current_round == 3 and exchange is not None and exchange.sum.held


_TASK = {
    "task.entrypoint": "tests.reference.restart_files.snapshot:CheckpointingTask",
    "task.checkpointSeconds": 1,
    "aggregation.serverOptimizer": "fedavgm",
    "transport.compression": True,
    "evaluation.metric": "loss",
}
_SITES = {
    "workers.replicas": 4,
    "workers.sites": True,
    "security.secureAggregation.mode": "required",
}
_SIMULATION = {"simulation.clients": 4, "privacy.unit": "client", "privacy.epsilon": 8.0}
_SCRIPT_SPEC = {
    "rounds": 4,
    "workers.replicas": 2,
    "quorum.percent": 100,
    "task.script.path": "train.py",
}
JOBS = {
    "task": CutJob(
        _scenario(_TASK, slow={(0, 3): 20.0, (1, 3): 3.0}),
        _in_round_three(f"{_STATE}/checkpoint.safetensors", f"{_STATE}/update"),
    ),
    "sites": CutJob(_scenario(_SITES, "personal global-random"), _when_the_sum_is_stored),
    "private simulation": CutJob(_scenario(_SIMULATION), _in_round_three()),
    "private records": CutJob(
        _scenario({"privacy.unit": "record", "privacy.epsilon": 8.0}), _in_round_three()
    ),
    "strategy": CutJob(
        _scenario({"strategy.entrypoint": "tests.reference.strategies:Drifting"}), _in_round_three()
    ),
    "script": CutJob(
        Scenario(0, _SCRIPT_SPEC, Faults()),
        _in_round_three(*(f"state-{index}/*/.fedcore/state/000003.pending" for index in (0, 1))),
        _SCRIPT,
    ),
}


class Cut:
    """A job's files after its power cut, those of another run, and the undisturbed result."""

    def __init__(self, name, folder):
        if name == "script":
            pytest.importorskip("torch")
        self.job = JOBS[name]
        self.own, self.foreign, self.folder = folder / "own", folder / "foreign", folder / "job"
        self.folder.mkdir()
        play(self.job.with_seed(1), self.folder, copy_to=self.foreign)
        shutil.rmtree(self.folder)
        self.folder.mkdir()
        self.undisturbed = play(self.job, self.folder, copy_to=self.own)
        self.intact = self.resume({})
        assert self.intact.models, self.intact.stops

    def resume(self, replacements):
        """Resume the job with other content in some files."""
        shutil.rmtree(self.folder)
        shutil.copytree(self.own, self.folder)
        for name, content in replacements.items():
            (self.folder / name).write_bytes(content)
        return play(self.job, self.folder)

    def find(self, pattern):
        """Return the matching files of the first process that has any."""
        names = sorted(name for name in list_files(self.own) if fnmatchcase(name, pattern))
        assert names, f"the job has no {pattern}"
        return [name for name in names if Path(name).parts[0] == Path(names[0]).parts[0]]

    def assert_right_or_stopped(self, replacements):
        played = self.resume(replacements)
        paths = [str(self.folder / name) for name in replacements]
        # A job that does not match its run is told the field and the directory.
        paths = [path.removesuffix("/job.yaml") for path in paths]
        is_named = any(path in stop for path in paths for stop in played.stops)
        if played.models is None:
            assert is_named, f"the stop names none of {paths}: {played.stops}"
            return
        right = dict(self.intact.models)
        if played.summary.get("best_damaged"):  # there is no other copy of an earlier model
            assert is_named
            del right["best"]
        is_right = played.models == right
        assert is_right, f"a wrong model after damage to {paths}"


@pytest.fixture(scope="module")
def cut(tmp_path_factory):
    """Return a function that gives the `Cut` of a job. Each is made only once."""
    cuts = {}

    def find(name):
        if name not in cuts:
            cuts[name] = Cut(name, tmp_path_factory.mktemp("cut"))
        return cuts[name]

    return find


def flipped(cut, name):
    """Change one bit. In a text, that of a digit, so that it still parses."""
    content = bytearray((cut.own / name).read_bytes())
    digits = [match.start() for match in re.finditer(rb"[2-9]", content)]
    position = digits[len(digits) // 2] if content.isascii() else len(content) - 10
    content[position] ^= 1
    return content


def cut_short(cut, name):
    content = (cut.own / name).read_bytes()
    return content[: len(content.rstrip()) // 2]


def from_another_run(cut, name):
    """Return the file with this name, or else one of its kind if the name is a checksum."""
    path = cut.foreign / name
    if not path.exists():
        path = min(path.parent.glob(re.sub("[0-9a-f]", "[0-9a-f]", path.stem) + path.suffix))
    return path.read_bytes()


def _marked(value, name):
    """Return a test's parameter that needs a job. Only that of a task is not long."""
    marks = [] if name == "task" else [pytest.mark.long]
    if name == "script":
        marks += [pytest.mark.fresh_process]
    return pytest.param(value, marks=marks)


@pytest.mark.parametrize("name", [_marked(name, name) for name in JOBS])
def test_all_files_are_listed_and_an_intact_copy_gives_the_same_model(cut, name):
    job = cut(name)
    patterns = READ_BACK | NOT_READ_BACK
    unlisted = [
        file
        for file in job.undisturbed.files
        if not any(fnmatchcase(file, pattern) for pattern in patterns)
    ]
    assert not unlisted
    assert "events_damaged" not in job.intact.summary
    # A private training that is repeated is charged again, so the budget lasts one round less.
    if name != "private records":
        assert job.intact.models == job.undisturbed.models


@pytest.mark.long
@pytest.mark.parametrize("damage", [flipped, cut_short, from_another_run])
@pytest.mark.parametrize("pattern", [_marked(*entry) for entry in READ_BACK.items()])
def test_a_damaged_file_gives_the_right_model_or_a_stop_that_names_it(cut, pattern, damage):
    job = cut(READ_BACK[pattern])
    for name in job.find(pattern):
        job.assert_right_or_stopped({name: damage(job, name)})


@pytest.mark.parametrize(
    ("name", "pattern"),
    [
        ("task", "run/versions/000002.*"),
        pytest.param("sites", "run/masked-sum/*", marks=pytest.mark.long),
    ],
)
def test_files_that_match_each_other_are_not_taken_from_another_run(cut, name, pattern):
    job = cut(name)
    job.assert_right_or_stopped({file: from_another_run(job, file) for file in job.find(pattern)})


@pytest.mark.parametrize("damage", [flipped, pytest.param(cut_short, marks=pytest.mark.long)])
def test_the_summary_says_that_its_events_were_damaged(cut, damage):
    job = cut("task")
    played = job.resume({"run/events.jsonl": damage(job, "run/events.jsonl")})
    assert played.summary["events_damaged"]


@pytest.mark.parametrize("name", [_marked(name, name) for name in ("task", "script")])
def test_a_run_gets_its_client_state_back_after_another_has_used_the_folder(cut, name):
    job = cut(name)
    shutil.rmtree(job.folder)
    shutil.copytree(job.own, job.folder, ignore=shutil.ignore_patterns("run"))
    assert play(job.job.with_seed(1), job.folder).models

    shutil.rmtree(job.folder / "run")
    shutil.copytree(job.own / "run", job.folder / "run")
    played = play(job.job, job.folder)
    assert played.models == job.intact.models, played.stops


@pytest.mark.long
@pytest.mark.parametrize("pattern", ["state-*/client-*/.fedcore/state/*", "run/privacy.ledger"])
def test_a_private_simulation_refuses_the_files_of_another_run(cut, pattern):
    job = cut("private simulation")
    played = job.resume({name: from_another_run(job, name) for name in job.find(pattern)})
    assert played.models is None
    assert "belongs to another run" in " ".join(played.stops)
