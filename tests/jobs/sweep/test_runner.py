"""Which existing runs a sweep accepts. No process is started."""

from contextlib import closing
from functools import partial

import pytest

from fedcore.jobs.sweep.errors import SweepError
from fedcore.jobs.sweep.grid import expand
from fedcore.jobs.sweep.inputs import read_inputs
from fedcore.jobs.sweep.runner import INPUTS, Sweep
from fedcore.protocol.run_files import EVENTS, JOB
from fedcore.runs.directory import write_json
from fedcore.spec.loading import dump_job, load_job

FILES = {
    "job.yaml": """
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata: {name: mine}
spec: {rounds: 2, task: {entrypoint: "mine:task"}, simulation: {clients: 4}, quorum: {percent: 100}, workers: {replicas: 2}}
""",  # noqa: E501
    "mine.py": "import numpy\ndef task(context):\n    from helpers.model import make\n",
    "helpers/model.py": "import constants, mine\n",
    "constants.py": "",
    "analysis.py": "",
    "start.safetensors": "",
}


@pytest.fixture
def open_sweep(tmp_path, monkeypatch):
    """Opens a sweep directory that has a started run."""
    monkeypatch.delenv("FEDCORE_DATA", raising=False)
    (tmp_path / "helpers").mkdir()
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)

    def opened(*overrides):
        overrides = (("spec.task.initialWeights", str(tmp_path / "start.safetensors")), *overrides)
        return closing(
            Sweep(
                tmp_path / "sweep",
                expand([], overrides, 2, partial(load_job, tmp_path / "job.yaml")),
                tmp_path,
            )
        )

    with opened() as sweep:
        first = sweep.trials[0]
        sweep.run_dir(first).mkdir(parents=True)
        (sweep.run_dir(first) / JOB).write_text(dump_job(first.job))
        (sweep.run_dir(first) / EVENTS).touch()
        write_json(sweep.run_dir(first) / INPUTS, read_inputs(first.job, tmp_path))
    return opened


def refusal(opening):
    with pytest.raises(SweepError, match="1 run of a different job or task") as caught:
        opening()
    return caught.value.problems[0].partition(": differs in ")[2]


def test_a_changed_job_is_refused(open_sweep):
    assert (
        refusal(lambda: open_sweep(("spec.rounds", "3"), ("spec.task.parameters.x", "1")))
        == "spec.rounds, spec.task.parameters.x"
    )


@pytest.mark.parametrize(
    "name", ["mine.py", "helpers/model.py", "constants.py", "start.safetensors"]
)
def test_changed_code_or_weights_are_refused(open_sweep, tmp_path, name):
    (tmp_path / name).write_text(FILES[name] + "x = 1\n")
    assert refusal(open_sweep) == name.replace("start.safetensors", "the initial weights")


def test_another_data_directory_is_refused(open_sweep, monkeypatch):
    monkeypatch.setenv("FEDCORE_DATA", "elsewhere")
    assert refusal(open_sweep) == "FEDCORE_DATA"


def test_a_run_of_unknown_code_is_refused(open_sweep, tmp_path):
    (tmp_path / "sweep/runs/seed0" / INPUTS).unlink()
    assert refusal(open_sweep).startswith(INPUTS)


def test_unrelated_files_and_the_number_of_simulating_processes_may_change(open_sweep, tmp_path):
    (tmp_path / "analysis.py").write_text("x = 1\n")
    with open_sweep(("spec.workers.replicas", "1")) as sweep:
        assert len(sweep.unfinished()) == 2


def test_code_that_changes_during_the_sweep_stops_it(open_sweep, tmp_path):
    with open_sweep() as sweep:
        (tmp_path / "constants.py").write_text("x = 1\n")
        with pytest.raises(SweepError, match=r"constants\.py changed during the sweep"):
            sweep.run(sweep.trials[1], None, None)


def test_a_directory_in_use_or_with_other_files_is_refused(open_sweep, tmp_path):
    with open_sweep() as sweep:
        with pytest.raises(SweepError, match="another sweep is using it"):
            open_sweep()
        with pytest.raises(SweepError, match="not a sweep directory"):
            Sweep(tmp_path, sweep.trials, tmp_path)
