"""A fault of the site's storage pauses a job, and is not counted as a fault of its data."""

# ruff: noqa: F811 - the fixture `site` is imported

import errno
import os

import pytest

from fedcore.client.exit_status import PublicCause
from fedcore.shipping.archive import pack_files
from fedcore_studies.federation.site import job_folder
from support.waiting import eventually
from tests.studies.federation.site.test_consent import ENDED, regression, site  # noqa: F401 - a fixture


@pytest.mark.parametrize(
    ("writer", "number", "told"),
    [
        ("frozen_data.write_atomically", errno.ENOSPC, PublicCause.DISK_FULL),
        ("frozen_data.DataVault.identify", errno.EIO, PublicCause.STATE),
        ("trials.write_policy", errno.EDQUOT, PublicCause.DISK_FULL),
        ("trial_process._SiteTrial._check_task", errno.EIO, PublicCause.STATE),
    ],
)
def test_a_job_goes_on_by_itself_once_the_disk_works(site, monkeypatch, writer, number, told):
    def fail(*_):
        raise OSError(number, os.strerror(number))

    def is_paused():
        site.runner.wait(0)
        site.runner.step()
        return site.hub.report.states == {"u": "paused"}

    job = site.offer(regression())
    site.steward.approve(job.id, job.version, "Data Steward")
    with monkeypatch.context() as patch:
        patch.setattr(f"fedcore_studies.federation.site.{writer}", fail)
        eventually(is_paused)
    assert site.hub.report.refused == {"u": told}
    eventually(lambda: site.look().state == "approved")
    study = site.steward.study(job.study_id)
    assert (study.charges, study.refusals) == (1, 0)


@pytest.mark.integration
def test_continuations_cannot_fill_the_disk_with_results(site, monkeypatch):
    monkeypatch.setattr(job_folder, "MAX_STORED_RESULTS_BYTES", 250_000)
    site.files["results"] = pack_files({"table.csv": bytes(100_000)})
    site.offer(regression())
    site.approve()
    for restarts in range(3):
        site.offer(regression(restarts=restarts))
        site.end(ENDED)
        site.offer(regression(restarts=restarts, phase="Succeeded"))
    assert len(site.started) == 3
    assert len(list(site.state_dir.rglob("table.csv"))) == 2
