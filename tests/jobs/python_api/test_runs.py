"""``fedcore.run`` in scripts with real processes: a run that goes well, one that fails, and every
way to stop one.
"""

import os
import signal
import subprocess
import sys
from types import SimpleNamespace

import pytest

from fedcore import Run, RunError, run
from fedcore.cli.job_command import open_job
from fedcore.jobs.errors import JobError
from fedcore.runs.locks import find_process
from support.limits import HANG_SECONDS
from support.runs import assert_no_request_failed, wait_for_end

TASK = """
import threading
from dataclasses import make_dataclass

import numpy as np

import fedcore
from fedcore.tasks import Evaluated, Trained, checked_by, parse_parameters


class Steps:
    def __init__(self, step):
        self.step = step

    def samples(self):
        return 10

    def initial_weights(self, seed):
        return {"w": np.zeros(4, np.float32)}

    def train(self, weights, work):
        threading.Event().wait(0.05)
        return Trained({"w": weights["w"] + self.step}, 10)

    def eval_samples(self):
        return 5

    def evaluate(self, weights):
        return Evaluated(5, {"accuracy": weights["w"].mean() / 10})


def step_of(context):
    settings = make_dataclass("Settings", [("step", float, 1.0)])
    step = parse_parameters(settings, context.parameters).step
    return step


@checked_by(step_of)
def steps(context):
    return Steps(step_of(context))


def broken(context):
    raise ValueError("row 17")

"""


@pytest.fixture
def script(tmp_path):
    """Start a script that defines a task and then does what it is told."""
    started = []

    def start(text):
        (tmp_path / "script.py").write_text(TASK + text)
        command = [sys.executable, "script.py"]
        started.append(
            subprocess.Popen(
                command, cwd=tmp_path, text=True, stdout=subprocess.PIPE, stderr=subprocess.PIPE
            )
        )
        return started[-1]

    yield start
    for process in started:
        process.kill()
        process.communicate()
    for run_dir in tmp_path.glob("runs/*"):
        assert_no_request_failed(run_dir)


@pytest.mark.long
def test_a_run_and_what_it_returns(script, tmp_path):
    out, err = script("""
run = fedcore.run(steps, workers=2, rounds=3, quorum=100, parameters={"step": 2}, report=False,
                  job={"spec": {"evaluation": {"metric": "accuracy", "mode": "min"}}})
print(run.rounds)
print(run.weights["w"].tolist())
""").communicate(timeout=HANG_SECONDS)
    assert err.split()[1] == "run_started"
    headline, head, *rounds, weights = [
        line for line in out.splitlines() if not line.startswith("  ")
    ]
    assert headline.startswith("✔ Succeeded: 3 rounds in ")
    assert head.split() == ["round", "accuracy", "outcome", "accepted", "late", "duration_s"]
    assert [row.split()[:4] for row in rounds] == [
        ["1", "0.2", "full", "2"],
        ["2", "0.4", "full", "2"],
        ["3", "0.6", "full", "2"],
    ]
    assert weights == "[6.0, 6.0, 6.0, 6.0]"

    (run_dir,) = tmp_path.glob("runs/*-steps")
    again = Run(run_dir)
    assert again.summary["phase"] == "Succeeded"
    assert [row["accuracy"] for row in again.rounds] == pytest.approx([0.2, 0.4, 0.6])
    assert again.best_weights["w"].tolist() == [0.0] * 4, (
        "the lowest value is that of the initial model"
    )
    assert again._repr_html_().count("<tr>") == 4


def test_the_weights_of_a_module(tmp_path):
    torch = pytest.importorskip("torch")
    from safetensors.numpy import save_file

    saved = torch.nn.Linear(2, 3)
    save_file(
        {name: value.numpy() for name, value in saved.state_dict().items()},
        tmp_path / "model.safetensors",
    )
    (tmp_path / "events.jsonl").touch()
    module = Run(tmp_path).load_into(torch.nn.Linear(2, 3))
    assert torch.equal(module.weight, saved.weight)


@pytest.mark.long
def test_a_failure_is_raised_with_its_cause(script):
    _, err = script("fedcore.run(broken, workers=2, rounds=1)").communicate(timeout=HANG_SECONDS)
    message = err.partition("fedcore.jobs.python_api.errors.RunError: ")[2]
    assert message.startswith("✖ Failed: ")
    assert "ValueError at notebook_task.py:" in message
    assert ": row 17\n" in message


@pytest.mark.long
@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (
            'steps, parameters={"stepp": 1}',
            'spec.task.parameters.stepp: unknown parameter (did you mean "step"?); allowed: step',
        ),
        (
            "steps, rounds=0, quorum=200",
            (
                "spec.rounds: 0 is out of range; allowed: a whole number from 1 to 100000\n"
                "spec.quorum.percent: 200"
            ),
        ),
        (
            'steps, job={"spec": {"wokers": {}}}',
            'job: spec.wokers: unknown field, did you mean "workers"?',
        ),
        ('"no_module:task"', 'spec.task.entrypoint: cannot import "no_module"'),
        ('"jobb.yaml"', "jobb.yaml: no such file"),
    ],
)
def test_an_invalid_job_leaves_nothing_behind(script, tmp_path, arguments, words):
    _, err = script(f"fedcore.run({arguments})").communicate(timeout=HANG_SECONDS)
    assert f"RunError: {words}" in err
    assert not list(tmp_path.glob("runs/*"))


@pytest.mark.long
def test_the_version_is_imported_without_what_runs_jobs():
    code = (
        "import sys; before = set(sys.modules); import fedcore; print(*sorted(set(sys.modules) - "
        "before))"
    )
    assert (
        subprocess.run([sys.executable, "-c", code], capture_output=True, text=True).stdout
        == "fedcore fedcore.version\n"
    )


def test_a_task_object_is_refused_with_what_to_pass():
    with pytest.raises(
        TypeError, match="pass a function that takes a context and returns the object"
    ):
        run(object())
    for arguments in {"sites": ["a"]}, {"namespace": "team"}, {"on": "hub", "run_dir": "run"}:
        with pytest.raises(RunError, match=f"^{list(arguments)[-1]} needs on="):
            run("fedcore.tasks.mnist:numpy_task", **arguments)
    with pytest.raises(RunError, match="choose local, hub or kubernetes"):
        run("fedcore.tasks.mnist:numpy_task", on="cluster")
    with pytest.raises(RunError, match="/usr is not empty"):
        run("fedcore.tasks.mnist:numpy_task", run_dir="/usr")


@pytest.mark.long
def test_a_job_file_and_a_module_beside_it(script, tmp_path):
    (tmp_path / "project").mkdir()
    (tmp_path / "project/own_task.py").write_text(TASK)
    (tmp_path / "project/job.yaml").write_text("""
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata: {name: own}
spec: {rounds: 9, workers: {replicas: 2}, task: {entrypoint: "own_task:steps"}}
""")
    out, err = script('fedcore.run("project", rounds=1, report=False)').communicate(
        timeout=HANG_SECONDS
    )
    assert out.startswith("✔ Succeeded: 1 round in "), err


@pytest.mark.long
def test_an_interrupt_stops_a_run_that_can_be_continued(script, tmp_path):
    process = script('fedcore.run(steps, workers=2, rounds=1000, run_dir="run", report=False)')
    while "round_closed" not in process.stderr.readline():
        assert process.poll() is None
    process.send_signal(signal.SIGINT)
    out, err = process.communicate(timeout=HANG_SECONDS)
    assert "Stopped run. " in out, err
    assert err.endswith("KeyboardInterrupt\n")
    stopped = Run(tmp_path / "run")
    assert stopped.summary["phase"] == "Interrupted"
    assert 0 < stopped.summary["rounds_completed"] < 1000

    changed = "def step_of(context):\n    return 2.0\n\n"
    _, err = script(
        changed + 'fedcore.run(steps, workers=2, rounds=1000, run_dir="run")'
    ).communicate(timeout=HANG_SECONDS)
    assert "RunError: run contains a run whose task had different code" in err
    assert "2.0" not in (tmp_path / "run/notebook_task.py").read_text()

    out, err = script(
        'print(fedcore.run(steps, workers=2, rounds=1000, run_dir="run", wait=False).run_dir.name)'
    ).communicate(timeout=HANG_SECONDS)
    assert out == "run\n", err


@pytest.mark.long
def test_a_run_goes_on_meanwhile_and_ends_with_the_script(script, tmp_path):
    process = script("""
run = fedcore.run(steps, workers=2, rounds=1000, wait=False)
print(run.run_dir, run.summary["phase"], flush=True)
input()
""")
    run_dir, phase = process.stdout.readline().split()
    assert phase == "Running"
    runner = find_process(tmp_path / run_dir)
    os.kill(process.pid, signal.SIGKILL)
    wait_for_end(runner)
    assert Run(run_dir).summary["reason"] == "Interrupted"


def test_a_bucket_is_not_looked_for_on_a_cluster():
    context = SimpleNamespace(obj={"on": "kubernetes"})
    with pytest.raises(JobError, match="read from its bucket"), open_job(context, "s3://b/run"):
        pass
