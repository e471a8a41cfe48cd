"""Children that a launcher starts on this machine. tests/studies/slurm has whole jobs with a real
Slurm.
"""

import sys
import textwrap

import numpy as np
import psutil
import pytest

from fedcore.client.errors import TaskInterruptedError, WorkerExitError
from fedcore.client.exit_status import ExitReason, PublicCause
from fedcore.tasks import Context, Work
from fedcore_studies.sandbox.launcher import slurm
from fedcore_studies.sandbox.settings import JobLauncher, SandboxSettings
from fedcore_studies.sandbox.start import start_task
from support.programs import program
from support.waiting import eventually
from tests.studies.sandbox.test_limits import TASK, WORK

pytestmark = pytest.mark.linux

# It passes on neither descriptors nor signals, labels each line, and adds lines of its own.
_NOISY = """
import os, subprocess, sys
os.write(1, b"Welcome \\xff\\0 without an end of line")
keeper = subprocess.Popen(sys.argv[1:], stdout=subprocess.PIPE)
for line in keeper.stdout:
    os.write(1, b"0: " + line.replace(b"\\n", b"\\r\\n") + b'{"kind": "warned"}\\n')
"""
_PAUSES = """
import numpy as np, fedcore
for epoch in fedcore.epochs(2, model := {"w": np.zeros(3)}, samples=40):
    model["w"] += 1
    fedcore.sync(model)
"""


def start(folder, training="", *, command=("env",), idle_seconds=1000, script="", **settings):
    program("bwrap")
    for name in "project", "site/state", "data":
        (folder / name).mkdir(parents=True, exist_ok=True)
    source = TASK.replace("return 40", "return 40 + len(os.listdir(os.environ['FEDCORE_DATA']))")
    source = script or source.format(textwrap.indent(training, " " * 8))
    (folder / "project/task.py").write_text(source)
    launcher = command and JobLauncher(
        command=command,
        idle_seconds=idle_seconds,
        site_dir=folder / "site",
        shared_dir=folder / "shared",
    )
    folders = {"job_dir": "project", "state_dir": "site/state", "data_dir": "data"}
    context = Context(0, 1, 0, **{name: folder / path for name, path in folders.items()})
    entrypoint = "task.py" if script else "task:Task"
    return start_task(entrypoint, SandboxSettings(**settings), [], context, launcher=launcher)


def train(task, size=3):
    return task.train({"w": np.arange(size, dtype=float)}, WORK).weights["w"]


def await_release(folder):
    eventually(lambda: not [*folder.glob("site/allocations/*")])
    assert not [*folder.glob("shared/allocations/*")]


@pytest.mark.integration
def test_other_output_does_not_disturb_the_line(tmp_path, capsys):
    training = "os.write(1, bytes(range(256)) * 99)\nprint('own line')\nweights['w'] += 1"
    task = start(tmp_path, training, command=(sys.executable, "-c", _NOISY))
    for size in 1, 1_000_003:
        assert np.array_equal(train(task, size), np.arange(size) + 1)
    assert not [*tmp_path.glob("shared/allocations/*/[cr]*-*")]
    log = []
    eventually(lambda: log.append(capsys.readouterr().err) or "own line" in "".join(log))


@pytest.mark.integration
@pytest.mark.parametrize(
    ("training", "settings", "problem"),
    [
        ("kept = b'x' * 300_000_000; forever()", {"memory_gigabytes": 0.25}, "memoryGigabytes"),
        ("os._exit(7)", {}, "exit code 7"),
        ("raise KeyError", {}, "KeyError"),
        (
            "for fd in range(3, 9): os.path.exists(f'/dev/fd/{fd}') and os.write(fd, b'x' * 9)",
            {},
            "invalid reply",
        ),
    ],
)
def test_a_failure_of_the_code_is_no_interruption(tmp_path, training, settings, problem):
    with pytest.raises(WorkerExitError, match=problem) as raised:
        train(start(tmp_path, training, **settings))
    assert raised.value.status.is_task_failure


@pytest.mark.integration
def test_a_child_that_hangs_is_killed(tmp_path):
    task = start(tmp_path, "forever()")
    task._process._stall_seconds = 0.3  # only now, because the start may take any time
    with pytest.raises(WorkerExitError, match="stallSeconds"):
        train(task)
    await_release(tmp_path)


@pytest.mark.integration
def test_an_idle_child_is_replaced_until_the_data_has_changed(tmp_path):
    task = start(tmp_path, "weights['w'] += 1", idle_seconds=1)
    await_release(tmp_path)
    assert train(task).tolist() == [1, 2, 3]
    await_release(tmp_path)
    (tmp_path / "data/new").touch()
    with pytest.raises(WorkerExitError) as raised:
        train(task)
    assert raised.value.status.reason is ExitReason.LEFT


@pytest.mark.integration
def test_a_script_that_has_paused_in_its_epoch_keeps_its_allocation(tmp_path):
    task = start(tmp_path, script=_PAUSES)
    train(task)
    assert task._process._idle_at == float("inf")
    assert task.train({"w": np.zeros(3)}, Work(epochs=1, seed=0, round=2)).samples


_COUNTS_STARTS = """
import numpy as np
import fedcore

print("the script starts", flush=True)
model = {"w": np.zeros(3)}
for epoch in fedcore.epochs(9, model, samples=5):
    for row in fedcore.batches([1.0] * 5):
        model["w"] += row
"""


_HAS_LARGE_STATE = """
import numpy as np, fedcore

class Memory:
    def state_dict(self):
        return np.full(5000, model["w"][0])
    def load_state_dict(self, state):
        pass

for epoch in fedcore.epochs(2, model := {"w": np.zeros(3)}, Memory(), samples=40):
    model["w"] += 1
"""


@pytest.mark.integration
@pytest.mark.parametrize("command", [("env",), None])
def test_only_a_launched_script_saves_its_state_before_it_is_asked_to(tmp_path, command):
    def count_files():
        return len([*tmp_path.rglob(f"{'[0-9a-f]' * 32}.safetensors")])

    task = start(tmp_path, script=_HAS_LARGE_STATE, command=command)
    task.train({"w": np.zeros(3)}, Work(epochs=1, seed=0, round=1))
    assert count_files() == (2 if command else 1)  # the first has the initial state
    task.fedcore_save_state()
    assert count_files() == 2


@pytest.mark.integration
def test_a_late_script_loads_again_in_its_child(tmp_path, capfd):
    task = start(tmp_path, script=_COUNTS_STARTS)
    task.train({"w": np.zeros(3)}, Work(epochs=1, seed=0, round=1, steps=2))
    task.fedcore_reload(1)
    outputs = []

    def has_started_twice():
        outputs.extend(capfd.readouterr())
        return "".join(outputs).count("the script starts") == 2

    eventually(has_started_twice)


@pytest.mark.integration
def test_an_answer_after_the_schedulers_signal_is_not_used(tmp_path):
    task = start(tmp_path, "while not work.superseded(): work.report(0.5)")
    keeper = psutil.Process(task._process._process.pid)

    def is_superseded():
        keeper.terminate()
        return task._process.was_signaled()

    with pytest.raises(TaskInterruptedError):
        task.train({}, Work(epochs=1, seed=0, round=1, superseded=is_superseded))
    await_release(tmp_path)


@pytest.mark.integration
def test_the_childs_files_follow_it_when_the_launcher_is_added_and_removed(tmp_path):
    training = """
with open(self.folder / "rounds", "a") as file:
    file.write("x")
weights["w"][:] = (self.folder / "rounds").stat().st_size
"""
    commands = [None, ("env",), ("env",), None]
    assert [train(start(tmp_path, training, command=one))[0] for one in commands] == [1, 2, 3, 4]


@pytest.mark.integration
@pytest.mark.parametrize(
    ("command", "problem"),
    [(("absent",), "absent: No such file"), (("sh", "-c", "echo No way; exit 3"), r"3 \(No way\)")],
)
def test_a_launcher_that_does_not_work_is_no_failure_of_the_task(tmp_path, command, problem):
    with pytest.raises(WorkerExitError, match=problem) as raised:
        start(tmp_path, command=command)
    status = raised.value.status
    assert (status.cause, status.is_task_failure) == (PublicCause.LAUNCHER, False)
    await_release(tmp_path)


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("0:59", 59), ("1:02:03", 3723), ("2-00:00:01", 172_801), ("UNLIMITED", float("inf"))],
)
def test_the_time_left_is_read(monkeypatch, text, seconds):
    monkeypatch.setattr(slurm, "_run", lambda *_: f"{text} ReqNodeNotAvail, Reserved\n")
    assert slurm.look_up("name") == ("ReqNodeNotAvail, Reserved", seconds)
