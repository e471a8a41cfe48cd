"""A sweep finds its runs of an earlier format, whose folders are named by a digest of the job."""

from types import SimpleNamespace

import pytest

from fedcore.jobs.sweep.plan import SweepPlan, SweepRequest
from fedcore.jobs.sweep.settings import combine
from fedcore.spec.loading import load_job
from tests.stored.scenarios import write_job

FOLDERS = {
    1: "default-seed-0-6759158ede",
    2: "default-seed-0-dc8c5a4daf",
    3: "default-seed-0-dc8c5a4daf",
}
"""What each format's commit has called the folder of this run."""


def plan(project):
    write_job(
        project, "swept", {"rounds": 1, "task": {"entrypoint": "a:b"}, "workers": {"replicas": 2}}
    )
    file = project / "job.yaml"
    runner = SimpleNamespace(check=lambda _: load_job(file), describe_data=lambda _: None)
    return SweepPlan(SweepRequest(file, combine([]), folder=project.parent / "sweep"), runner)


@pytest.mark.parametrize("number", FOLDERS)
def test_a_run_of_each_format_is_found(number, tmp_path):
    (tmp_path / "project").mkdir()
    (tmp_path / "sweep" / FOLDERS[number]).mkdir(parents=True)
    [run] = plan(tmp_path / "project").runs
    assert run.directory.name == FOLDERS[number]
    assert run.directory.name.endswith(run.digest)
