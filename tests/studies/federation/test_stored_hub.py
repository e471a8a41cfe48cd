"""A stored hub and its sites go on with their jobs, and ask nobody a second time."""

import os
import shutil
from contextlib import closing

import pytest
from safetensors.numpy import load_file

from fedcore._util.files.lock import lock_file
from fedcore_studies.federation.hub.directory import HubDirectory
from fedcore_studies.federation.hub.jobs import list_jobs
from fedcore_studies.federation.site.store.site_store import SiteStore
from support.federation import WarmFederation
from support.limits import HANG_SECONDS
from support.waiting import eventually
from tests.stored.commands import fedcore, read_files
from tests.stored.projects.hold import FOLDER
from tests.stored.scenarios import SITES, list_formats, unpack

pytestmark = pytest.mark.integration


class StoredFederation(WarmFederation):
    def __init__(self, folder):
        self.folder = folder
        self.sites = SITES
        self.hub = HubDirectory(folder / "hub")
        self.processes = {}
        self.jobs = {job.id.rpartition("-")[2]: job for job in list_jobs(self.hub.jobs)}

    def count_decisions(self):
        return [len(SiteStore(self.steward(site).state_dir).read_decisions()) for site in SITES]


@pytest.fixture(params=list_formats())
def federation(request):
    """The example, where it was written: sites store the paths of their data."""
    lock = lock_file(FOLDER.with_suffix(".lock"), HANG_SECONDS)
    try:
        shutil.rmtree(FOLDER, ignore_errors=True)
        with closing(StoredFederation(unpack(request.param, "hub", FOLDER / "examples"))) as stored:
            yield stored
    finally:
        shutil.rmtree(FOLDER, ignore_errors=True)
        os.close(lock)


def test_a_hub_and_its_sites_are_read_and_continued(federation):
    folder = federation.folder
    before = read_files(folder)
    assert "described succeeded" in fedcore(folder, "why", "described")
    listed = fedcore(folder / "hospital", "site", "jobs")
    assert all(name in listed for name in ("described", "trained", "waiting"))
    decisions = federation.count_decisions()
    assert read_files(folder) == before
    fedcore(folder, "report", "described")

    federation.start_all()
    trained, waiting = federation.jobs["trained"], federation.jobs["waiting"]
    assert federation.wait_for_end(trained) == "Succeeded"
    # The sum of the sites is 2.25, and their mean index is 1. So round r adds 3.25 r.
    for site in SITES:
        model = load_file(federation.delivered(site, trained) / "model.safetensors")
        assert model["w"].tolist() == [3.25 * (1 + 2 + 3 + 4)] * 4
        record = federation.record(site, trained)
        assert (len(record.charges), record.holds, record.failed_requests) == (1, (), {})

    eventually(lambda: federation.approve(SITES[-1], waiting))
    assert federation.wait_for_end(waiting) == "Succeeded"
    assert federation.count_decisions() == [decisions[0], decisions[1], decisions[2] + 1]
    for site in SITES:
        assert len(federation.record(site, waiting).charges) == 1
        assert federation.record(site, federation.jobs["described"]).source == "built-in"
        assert b'"event":"failed"' not in (folder / site / "site/audit.jsonl").read_bytes().replace(
            b" ", b""
        )
    fedcore(folder / "hospital", "site", "receipt", "described")
