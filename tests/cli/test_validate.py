"""`fedcore validate`: what it prints where, and the exit code."""

import os
from pathlib import Path

import pytest

from fedcore.cli.validate import validate
from fedcore.spec.loading import load_job

VALID = "valid\n"
JOB = """\
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata: {name: mine}
spec:
  rounds: 3
  task:
    entrypoint: my_validated_task:make
  workers: {replicas: 4}
"""


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """The current folder, with a task in it."""
    monkeypatch.chdir(tmp_path)
    Path("my_validated_task.py").write_text("def make(context): ...\n")
    return tmp_path


def check(text, *, name="job.yaml", **options):
    Path(name).write_text(text)
    return validate([Path(name)], **{"resolved": False, **options})


@pytest.mark.long
def test_a_valid_job(folder, capsys):
    assert check(JOB) == 0
    assert capsys.readouterr() == (f"job.yaml: {VALID}", "")


@pytest.mark.long
def test_all_problems_are_told_at_once_the_entrypoint_among_them(folder, capsys):
    text = (
        JOB.replace("my_validated_task", "my_other.task")
        + "  workload:\n    polcy: fixed\n  quorum: {percent: 150}\n"
    )
    assert check(text) == 2
    out, err = capsys.readouterr()
    assert not out
    assert err.splitlines() == [
        (
            'job.yaml:7: spec.task.entrypoint: cannot import "my_other.task": No module named '
            f"'my_other' (searched {folder} and the Python path)"
        ),
        (
            'job.yaml:10: spec.workload.polcy: unknown field, did you mean "policy"? allowed: '
            "policy, epochs, minEpochs, steps, proximalMu"
        ),
        (
            "job.yaml:11: spec.quorum.percent: 150 is out of range; allowed: a whole number from "
            "1 to 100"
        ),
        "error: 3 problems in job.yaml",
    ]


def test_an_entrypoint_that_is_none_is_told_once(folder, capsys):
    assert check(JOB.replace("my_validated_task:make", "my_validated_task")) == 2
    assert capsys.readouterr().err.count("spec.task.entrypoint") == 1


@pytest.mark.long
def test_an_entrypoint_without_a_task_is_a_problem_of_a_job_that_is_fine_otherwise(folder, capsys):
    assert check(JOB.replace(":make", ":mke")) == 2
    problem, end = capsys.readouterr().err.splitlines()
    assert problem.startswith("job.yaml:7: spec.task.entrypoint: ")
    assert problem.endswith('did you mean "make"?')
    assert end == "error: 1 problem in job.yaml"


@pytest.mark.long
def test_the_entrypoint_is_looked_for_beside_the_job_file(folder, capsys, monkeypatch):
    Path("job.yaml").write_text(JOB)
    (folder / "elsewhere").mkdir()
    monkeypatch.chdir("elsewhere")
    assert validate([Path(os.pardir) / "job.yaml"], resolved=False) == 0


@pytest.mark.long
def test_an_override_is_checked_in_its_place(folder, capsys):
    assert (
        check(
            JOB, overrides=[("spec.task.entrypoint", "my_validated_task:mke"), ("spec.rounds", "0")]
        )
        == 2
    )
    *problems, _ = sorted(capsys.readouterr().err.splitlines())
    assert [problem.split(": ")[0] for problem in problems] == [
        "--set spec.rounds",
        "--set spec.task.entrypoint",
    ]


def test_another_kind_of_file_is_one_problem(folder, capsys):
    assert check(JOB.replace("FederatedJob", "Deployment")) == 2
    assert capsys.readouterr().err.splitlines()[1:] == ["error: 1 problem in job.yaml"]


@pytest.mark.long
def test_a_misspelt_name_below_metadata_is_refused_and_what_a_cluster_writes_is_not(folder, capsys):
    assert (
        check(
            JOB.replace(
                "name: mine", "name: mine, lables: {a: b}, resourceVersion: '1', managedFields: []"
            )
        )
        == 2
    )
    problem, _ = capsys.readouterr().err.splitlines()
    assert problem.startswith(
        'job.yaml:3: metadata.lables: unknown field, did you mean "labels"? allowed: name, '
    )


@pytest.mark.long
def test_each_file_has_its_own_lines_whatever_is_wrong_with_others(folder, capsys):
    Path("a.yaml").write_text(JOB)
    Path("b.yaml").write_text(JOB.replace("rounds: 3", "rounds: 0"))
    assert validate([Path("none.yaml"), Path("b.yaml"), Path("a.yaml")], resolved=False) == 2
    out, err = capsys.readouterr()
    assert out == f"a.yaml: {VALID}"
    assert [line.split(": ")[0] for line in err.splitlines()] == [
        "none.yaml",
        "error",
        "b.yaml:5",
        "error",
    ]


@pytest.mark.long
def test_resolved_prints_yaml_alone_with_the_origin_of_each_value(folder, capsys):
    assert check(JOB, resolved=True, overrides=[("spec.quorum.percent", "50")]) == 0
    out, err = capsys.readouterr()
    assert err == f"job.yaml: {VALID}"
    lines = [line.strip() for line in out.splitlines()]
    assert "replicas: 4  # job.yaml:8" in lines
    assert "epochs: 1.0  # default" in lines
    assert any(line.startswith("percent: 50  # --set") for line in lines)
    Path("resolved.yaml").write_text(out)
    assert (
        load_job(Path("resolved.yaml")).spec
        == load_job(Path("job.yaml"), [("spec.quorum.percent", "50")]).spec
    )


@pytest.mark.long
def test_several_resolved_jobs_are_documents_of_one_stream(folder, capsys):
    Path("a.yaml").write_text(JOB)
    Path("b.yaml").write_text(JOB)
    assert validate([Path("a.yaml"), Path("b.yaml")], resolved=True) == 0
    assert capsys.readouterr().out.splitlines().count("---") == 2


TASK = """\
import numpy as np
from fedcore.tasks import Trained


class Task:
    def samples(self):
        return 5

    def initial_weights(self, seed):
        return {"w": np.zeros(3, np.float32)}

    def train(self, weights, work):
        return Trained({"w": weights["w"] + 1}, 5, 0.25)


def make(context):
    return Task()
"""


@pytest.mark.long
def test_a_trial_trains_one_batch(folder, capfd):
    Path("my_validated_task.py").write_text(TASK)
    assert check(JOB, trial=True) == 0
    assert "worker 0: 5 samples; trained one batch in " in capfd.readouterr().out


@pytest.mark.long
def test_a_trial_tells_error_and_line_of_a_task_that_fails(folder, capfd):
    Path("my_validated_task.py").write_text(
        TASK.replace('"w": weights["w"] + 1', '"w": weights["v"]')
    )
    assert check(JOB, trial=True) == 2
    assert (
        "error: training failed: KeyError at my_validated_task.py:13 in train: 'v'"
        in capfd.readouterr().err
    )


@pytest.mark.long
def test_a_trial_refuses_an_update_of_another_shape(folder, capfd):
    Path("my_validated_task.py").write_text(
        TASK.replace('weights["w"] + 1', "np.zeros(9, np.float32)")
    )
    assert check(JOB, trial=True) == 2
    assert 'returned tensor "w" as float32 [9], but was given float32 [3]' in capfd.readouterr().err


@pytest.mark.long
def test_initial_weights_are_looked_for_beside_the_job_file(folder, capsys):
    text = JOB.replace("    entrypoint", "    initialWeights: start.safetensors\n    entrypoint")
    assert check(text) == 2
    assert capsys.readouterr().err.startswith(
        f"job.yaml:7: spec.task.initialWeights: there is no file {folder}/start.safetensors"
    )
    Path("start.safetensors").write_bytes(b"")
    assert check(text) == 0


@pytest.mark.parametrize(
    ("fields", "level", "warning"),
    [
        (
            {"task.disclosure": "detailed", "aggregation.maxNorm": "1"},
            "level: detailed (declared by the author)",
            None,
        ),
        ({"privacy.epsilon": "3"}, "level: noisy", None),
        (
            {"privacy.epsilon": "3", "workers.evaluators": "1"},
            "only evaluate, the level is aggregate",
            None,
        ),
        (
            {"security.secureAggregation.mode": "required", "aggregation.maxNorm": "1"},
            "level: aggregate",
            "aggregation.maxNorm",
        ),
    ],
)
@pytest.mark.studies
def test_the_disclosure_level_and_the_limits_that_sites_refuse(
    folder, capsys, monkeypatch, fields, level, warning
):
    # It would start a process.
    monkeypatch.setattr("fedcore.jobs.local.validation.check_entrypoint", lambda *_, **__: None)
    overrides = [(f"spec.{name}", value) for name, value in fields.items()]
    assert check(JOB, overrides=overrides) == 0
    assert "".join(capsys.readouterr()).count("\n") == 1, "only a study's job has a level"
    assert check(JOB, overrides=[*overrides, ("spec.study.purpose", "Count.")]) == 0
    out, err = capsys.readouterr()
    assert level in out
    assert err.startswith(f"warning: sites refuse spec.{warning} ") if warning else not err
