"""A job's code can write to the state directory.

Whatever it leaves there, the site touches no file outside on its behalf.
"""

# ruff: noqa: F811 - the fixture `site` is imported

import json
import os
import shutil
from contextlib import closing

import pytest

from fedcore._util.files.guarded_path import GuardedPath
from fedcore.shipping.archive import pack_files
from fedcore.supervision.monitor import ProcessMonitor
from fedcore.supervision.supervisor import Exited
from fedcore_studies.federation.site.launching import SiteProcesses
from fedcore_studies.federation.site.systemd_unit import make_unit
from support.limits import HANG_SECONDS
from tests.studies.federation.site.test_consent import (
    ENDED,
    regression,
    site,  # noqa: F401 - a fixture
    with_archive,
)

SECRET = "only for the site"
JOB_FILES = [
    "policy.json",
    ".policy.json.part",
    "report.json",
    ".report.json.part",
    "model.safetensors",
    "receipt.html",
    "worker-0.log",
]
JOB_FOLDERS = [".", "results", ".results", "earlier", "earlier/1"]


@pytest.fixture
def outside(tmp_path):
    """A folder that the job cannot reach, with files of the names that the site uses.

    The test fails if it changes.
    """
    folder = tmp_path / "outside"
    (folder / "results").mkdir(parents=True)
    for name in (
        "file",
        "receipt.html",
        "policy.json",
        "worker-0.log",
        "worker-0.end",
        "model.safetensors",
    ):
        (folder / name).write_text(
            json.dumps({"message": SECRET})
            + f" worker_ended message={SECRET}" * name.endswith(("file", ".log"))
        )

    def list_contents():
        return {path: path.is_file() and path.read_text() for path in folder.rglob("*")}

    before = list_contents()
    yield folder
    assert list_contents() == before


def plant(path, target):
    """Replace whatever is at a path with a link, or with a named pipe if there is no target."""
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    path.unlink(missing_ok=True)
    path.parent.mkdir(parents=True, exist_ok=True)
    if target is None:
        os.mkfifo(path)
    else:
        path.symlink_to(target)


def live_through_a_job(site, tamper):
    """Let a job fail, end, get its results and continue.

    ``tamper`` gets the job's folder before each of these steps.
    """
    site.offer(regression(phase="Queued"))
    folder = site.state_dir / site.approve().id
    site.files["results"] = pack_files({"table.csv": b"a\n1\n"})

    def end_worker(exited):
        if site.running:  # with a link in place of its whole folder, none starts
            site.end(exited)
        site.look()

    steps = [
        lambda: site.offer(regression(phase="Running")),
        lambda: end_worker(Exited("worker-0", 1, "crashed")),
        site.restart,
        lambda: end_worker(ENDED),
        lambda: site.offer(regression(phase="Succeeded")),
        lambda: site.offer(regression(phase="Running", restarts=1)),
    ]
    for step in steps:
        tamper(folder)
        step()
        assert SECRET not in site.steward.site().model_dump_json()


@pytest.mark.integration
@pytest.mark.parametrize("name", JOB_FILES)
@pytest.mark.parametrize("kind", ["link", "pipe"])
def test_a_file_in_the_folder_of_a_job_is_replaced(site, outside, name, kind):
    target = outside / "file" if kind == "link" else None
    live_through_a_job(site, lambda folder: plant(folder / name, target))


@pytest.mark.integration
@pytest.mark.parametrize("name", JOB_FOLDERS)
def test_a_folder_of_a_job_is_replaced(site, outside, name):
    live_through_a_job(site, lambda folder: plant(folder / name, outside))


@pytest.mark.parametrize("audit", ["state/audit.jsonl", "logs/audit.jsonl"])
def test_a_link_in_place_of_the_audit_log_pauses_the_job(site, outside, audit):
    site.set_policy(**site.rules, audit=audit)
    plant(site.folder / audit, outside / "file")
    site.offer(regression())
    job = site.approve()
    assert (job.state, site.started) == ("paused", [])
    assert "link" in job.why


def test_the_folder_of_trials_is_replaced(site, outside):
    site.offer(regression())
    plant(site.state_dir / "trials", outside)
    assert site.approve().state == "paused"


def test_the_lock_is_replaced(site, outside):
    plant(site.state_dir / ".lock", outside / "new")
    site.restart()
    assert not (outside / "new").exists()


@pytest.mark.parametrize(
    "name", [pytest.param("worker-0.log", marks=pytest.mark.integration), "archive"]
)
def test_no_worker_starts_with_a_link_in_place_of_its_log_or_its_code(site, outside, name):
    """security-confined-code-writes-through-its-log."""
    record = site.offer(with_archive(site, pack_files({"task.py": b""})))
    folder = GuardedPath(site.state_dir) / record.id
    plant(site.state_dir / record.id / name, outside if name == "archive" else outside / "file")
    processes = SiteProcesses(site.steward.store)
    with closing(processes), pytest.raises(OSError, match="link"):
        processes.start(record, "worker-0", ["--version"], folder, folder)


@pytest.mark.integration
def test_a_link_in_place_of_the_exit_report_is_not_read(site, outside):
    record = site.offer(regression())
    folder = GuardedPath(site.state_dir) / record.id
    folder.mkdir()
    with ProcessMonitor() as monitor:
        monitor.start(
            "worker-0",
            ["--version"],
            {},
            log=folder / "worker-0.log",
            termination=folder / "worker-0.end",
        )
        plant(site.state_dir / record.id / "worker-0.end", outside / "worker-0.end")
        while not (exits := monitor.wait(HANG_SECONDS).exits):
            pass
    monitor.close()
    assert exits == [("", Exited("worker-0", 0))]


def test_no_job_can_write_the_environment_of_the_service(site):
    _, file = make_unit("clinic", ["fedcore"], {"FEDCORE_TOKEN": "a token"}, site.state_dir)
    assert file.parent == site.steward.store.folder
