"""What ``fedcore resume`` starts for a run on this machine. test_run.py resumes a real one."""

import os
import shutil
from pathlib import Path

import pytest

import fedcore
from fedcore.jobs.errors import JobError
from fedcore.jobs.follow import final_message
from fedcore.jobs.local import backend
from fedcore.jobs.local.launch import ANSWER_VARIABLE, answer_starter, save_launch
from fedcore.jobs.local.plan import RunOptions
from fedcore.reporting.views.explanations import paragraphs
from fedcore.runs import stored_job
from fedcore.runs.stored_job import store_job
from fedcore.spec import FederatedJob
from fedcore.supervision.fault_injection import parse_kill
from support.messenger import Transcript

JOB = FederatedJob.model_validate(
    {
        "apiVersion": "fedcore.dev/v1alpha1",
        "kind": "FederatedJob",
        "metadata": {"name": "digits"},
        "spec": {"rounds": 2, "task": {"entrypoint": "task:task"}, "workers": {"replicas": 2}},
    }
)


@pytest.fixture
def run_dir(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("run").mkdir()
    Path("run/events.jsonl").touch()
    store_job(Path("run"), JOB, "")
    return tmp_path / "run"


def test_a_moved_run_keeps_its_data_code_and_options_but_not_its_faults(
    run_dir, tmp_path, monkeypatch
):
    monkeypatch.setenv("FEDCORE_DATA", "training.csv")
    options = RunOptions(
        kills=[parse_kill("worker-1@2")], trackers=["mlflow"], report=False, fork=False
    )
    save_launch(run_dir, tmp_path, options.lasting_arguments())
    moved = run_dir.rename(tmp_path / "moved")
    monkeypatch.setenv("FEDCORE_DATA", "other.csv")
    monkeypatch.chdir(moved)
    starts = []
    monkeypatch.setattr(
        backend, "start_in_background", lambda words, _, **how: starts.append((words, how))
    )

    backend.LocalJob(moved, Transcript()).resume(assignments=[("spec.rounds", "9")])

    ((words, how),) = starts
    assert words == [
        "run",
        f"{moved}/job.yaml",
        f"--run-dir={moved}",
        "--tracker=mlflow",
        "--log-format=text",
        "--no-report",
        "--no-fork",
        "--set=spec.rounds=9",
        f"--job-dir={tmp_path}",
    ]
    assert (how["directory"], how["environment"]["FEDCORE_DATA"]) == (str(tmp_path), "training.csv")


def test_a_copy_from_elsewhere_is_neither_resumed_nor_advised_to_be(run_dir):
    job = backend.LocalJob(run_dir, Transcript())
    assert "resume" not in paragraphs(job.explain())
    assert "fedcore resume" not in final_message(job, job.summary())
    with pytest.raises(JobError, match="continue it where it was started"):
        job.resume()
    save_launch(run_dir, None)
    assert "`fedcore resume run`" in paragraphs(job.explain())


@pytest.mark.parametrize(
    ("name", "damage"),
    [
        ("job.yaml", lambda text: text.replace("rounds: 2", "rounds: 3")),
        ("job.yaml", lambda text: text[: text.rindex("\n", 0, -1)]),
        ("command.json", lambda text: text.replace("site-2", "site-3")),
        ("command.json", lambda text: text[:-5]),
    ],
)
def test_a_damaged_file_is_named_and_nothing_is_started(run_dir, monkeypatch, name, damage):
    monkeypatch.setenv("FEDCORE_DATA", "site-2.csv")
    save_launch(run_dir, None)
    (run_dir / name).write_text(damage((run_dir / name).read_text()))
    with pytest.raises(JobError, match=f"{name} is damaged"):
        backend.LocalJob(run_dir, Transcript()).resume()


def test_the_job_of_another_run_is_not_resumed(run_dir, monkeypatch):
    save_launch(run_dir, None)
    store_job(run_dir, JOB, "another")
    monkeypatch.setattr(stored_job, "read_run_id", lambda _: "own")
    with pytest.raises(JobError, match=r"job\.yaml is damaged, edited or from another run"):
        backend.LocalJob(run_dir, Transcript()).resume()


def test_a_run_from_python_does_not_go_on_with_the_installation_that_has_started_it(
    run_dir, tmp_path, monkeypatch
):
    old = tmp_path / "old"
    for file in ("site-packages/fedcore/__init__.py", "python3.11/os.py"):
        (old / file).parent.mkdir(parents=True)
        (old / file).touch()
    own = [str(tmp_path), str(Path(fedcore.__file__).parents[1])]
    of_python = [old / "python311.zip", old / "python3.11", old / "python3.11/lib-dynload"]
    saved = [own[0], *map(str, of_python), str(old / "site-packages"), own[1]]
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(saved))
    save_launch(run_dir, None)
    starts = []
    monkeypatch.setattr(backend, "start_in_background", lambda *_, **how: starts.append(how))

    backend.LocalJob(run_dir, Transcript()).resume()

    assert starts[0]["environment"]["PYTHONPATH"].split(os.pathsep) == own


def test_a_run_goes_on_if_its_starter_removes_the_answer_at_once(tmp_path, monkeypatch):
    folder = tmp_path / "starter"
    folder.mkdir()
    monkeypatch.setenv(ANSWER_VARIABLE, str(folder / "answer"))
    answers = []

    def take_answer(part, target):
        answers.append(part.read_text())
        shutil.rmtree(folder)

    monkeypatch.setattr(Path, "replace", take_answer)
    answer_starter(run_dir="run")
    answer_starter(message="a later failure", problems=[])
    assert answers == ['{"run_dir": "run"}']
