"""A local run starts from the model of an earlier one, and keeps it."""

import shutil

import numpy as np
import pytest
from safetensors.numpy import load_file, save_file

from fedcore._util.files.fingerprint import hash_file
from fedcore.jobs.errors import JobError
from fedcore.jobs.interface import RunRequest
from fedcore.jobs.preparation import prepare_project
from fedcore.spec.sections.task import TaskSpec

SMALL = ("--workers=1", "--rounds=1")


def start_from(source):
    return f"--set=spec.task.initialWeights={source}"


@pytest.mark.long
def test_a_run_starts_from_the_last_success_and_keeps_its_copy(runs):
    def run_as(name, *options):
        return runs.command("run", "--no-report", f"--set=metadata.name={name}", *SMALL, *options)

    missing = run_as("weekly-1", start_from("job:weekly-*"))
    assert missing.exit_code == 2
    assert "no run in runs/ is named weekly-*" in missing.stderr
    assert not (runs.folder / "runs").exists()

    lowest = ("--set=spec.evaluation.metric=accuracy", "--set=spec.evaluation.mode=min")
    assert run_as("weekly-2", *lowest).exit_code == 0
    assert run_as("weekly-1", start_from("job:weekly-2")).exit_code == 0
    fails = ("--workers=2", "--set=spec.task.entrypoint=steps_task:refusing")
    assert run_as("weekly-3", *fails).exit_code == 1
    assert "no run named weekly-3 has succeeded" in run_as("x", start_from("job:weekly-3")).stderr

    # The best model of weekly-2 is the one with the lowest accuracy, which it has begun with.
    assert run_as("other", start_from("job:weekly-2/best")).exit_code == 0
    (other,) = runs.folder.glob("runs/*-other")
    assert load_file(other / "start.safetensors")["w"][0] == 0

    (last,) = runs.folder.glob("runs/*-weekly-1")
    sha256 = hash_file(last / "model.safetensors")
    finished = runs.run(*SMALL, start_from("job:weekly-*"), "--report")
    origin = finished.summary["started_from"]
    assert (origin["job"], origin["sha256"]) == (last.name, sha256)
    assert sha256 in (runs.run_dir / "report.html").read_text()
    assert load_file(runs.run_dir / "model.safetensors")["w"][0] == 3

    # The run can be continued without its source.
    shutil.rmtree(runs.folder / "runs")
    again = runs.run("--workers=1", "--rounds=2", start_from("job:weekly-*"))
    assert again.exit_code == 0, again.stderr
    assert again.summary["started_from"] == origin
    assert load_file(runs.run_dir / "model.safetensors")["w"][0] == 4


@pytest.mark.parametrize(
    "source",
    [
        "job:",
        "job:team/weekly",
        "job:../weekly",
        "job:*-weekly",
        "job:weekly/best/",
        "s3://bucket",
        "s3://bucket/ours/../theirs/model",
        "s3://bucket/ours/%2e%2e/theirs/model",
        "s3://bucket/ours//model",
        "s3://bucket/ours/model?versionId=1",
    ],
)
def test_a_malformed_source_is_refused(source):
    with pytest.raises(ValueError, match=r"a (job|URL) must be"):
        TaskSpec.model_validate({"entrypoint": "a:b", "initialWeights": source})


def test_the_advice_for_a_large_start_file_names_what_reaches_the_coordinator(runs):
    def prepare(source):
        request = RunRequest(runs.folder, assignments=[("spec.task.initialWeights", source)])
        return prepare_project(request, lambda _: None, for_cluster=True)

    assert prepare("job:weekly-*").spec.task.copies_start_model
    file = runs.folder / "last.safetensors"
    save_file({"w": np.zeros(1_000_000, np.float32)}, file)
    assert file.name in prepare(file.name).archive.names
    save_file({"w": np.random.default_rng(0).random(1_000_000, np.float32)}, file)
    with pytest.raises(JobError, match=r"too large.*job:NAME.*s3://BUCKET/KEY"):
        prepare(file.name)
