"""Type the commands of docs/guides/hub.md, with a real hub and three real sites.

Only the hub's address and the site's name are replaced.
"""

import json
import re
import shutil
import subprocess
import sys
from contextlib import closing

import pytest

from fedcore.version import RELEASE
from fedcore_studies.federation.site.gate.audit import read_chain
from support import warm
from support.coordinator import FEDCORE
from support.federation import WarmFederation
from support.limits import HANG_SECONDS
from support.local_federation import HUB, write_project
from support.ports import free_port
from support.waiting import eventually
from tests.cluster.places import REPOSITORY
from tests.docs.pages import Page
from tests.docs.session import transcript

pytestmark = pytest.mark.studies

SITES = ("hospital-a", "hospital-b", "hospital-c")
TERMS = {
    "name": "heart",
    "dataset": "default",
    "sites": SITES,
    "kinds": ["regression"],
    "jobs": 10,
    "until": "2999-01-01",
}
TASK = {"analysis": "regression", "parameters": {"model": "linear", "formula": "age ~ ill"}}
TABLE = "results/coefficients.csv"


def blocks(heading):
    """Return the commands of each transcript under a heading."""
    sections = re.split(r"\n#+ ", (REPOSITORY / "docs/guides/hub.md").read_text())
    (section,) = (section for section in sections if section.startswith(f"{heading}\n"))
    return [transcript(block) for block in Page("", section).blocks]


class LongLivedFederation(WarmFederation):
    def __init__(self, folder):
        super().__init__(folder, SITES)
        self.new_address = f"localhost:{free_port()}"
        self.kept = {}
        """The content of each result and receipt, by its path."""
        self._audit_logs = dict.fromkeys(SITES, b"")

    def type(self, commands, site=""):
        """Run commands as the organizer or at a site, and return what they print."""
        output = ""
        for command in commands:
            words = [word.replace("new.example.org:8470", self.new_address) for word in command]
            if site:
                words = [word.replace(SITES[0], site) for word in words]
            if words == ["fedcore", "hub", "serve"]:
                self.start(HUB)
                continue
            run = subprocess.run
            if words[0] == "fedcore":
                run = warm.run
                words[0] = FEDCORE
            done = run(words, cwd=self.folder / site, capture_output=True, text=True)
            assert done.returncode == 0, done.stdout + done.stderr
            output += done.stdout
        return output

    def why(self, job):
        return " ".join(self.type([["fedcore", "why", job.id]]).split())

    def stop(self, name):
        self.processes[name].terminate()
        self.processes.pop(name).wait(HANG_SECONDS)

    def rejoin(self):
        _, join = blocks("Change the host name")
        for site in SITES:
            shutil.copy(self.folder / "federation.invitation", self.folder / site)
            self.type(join, site)

    def submit(self, name, **amendments):
        study = {"purpose": "Testing", "contact": "Study office", "terms": TERMS | amendments}
        study["codebook"] = {"variables": {"age": {}, "ill": {}}}
        spec = {"study": study, "rounds": 50, "task": TASK}
        if len(self.sites) < 3:
            spec["security"] = {"secureAggregation": {"mode": "off"}}
        return self.add_job(write_project(self.folder / name, spec, {}))

    def approve_study(self, job):
        """Approve the study by its name. Every site must be asking for that."""
        for site in self.sites:
            eventually(lambda site=site: self.record(site, job))
            assert self.record(site, job).needs == ("study",)
            self.type([["fedcore", "site", "approve", "heart", "--yes"]], site)

    def jobs_used(self, job):
        study_id = self.record(SITES[0], job).study_id
        return self.steward(SITES[0]).study(study_id).charges

    def copies(self, site):
        studies = self.steward(site).site().studies.values()
        return [study.id for study in studies if study.frozen and study.frozen.path.exists()]

    def complete(self, job):
        """Wait for a job's results, and check that all earlier records are still there."""
        assert self.wait_for_end(job) == "Succeeded", self.why(job)
        self.kept[job.path / TABLE] = (job.path / TABLE).read_bytes()
        for site in self.sites:
            folder = self.delivered(site, job)
            eventually((folder / "receipt.html").exists)
            self.kept[folder / TABLE] = self.kept[job.path / TABLE]
            self.kept[folder / "receipt.html"] = (folder / "receipt.html").read_bytes()

        assert [path for path, content in self.kept.items() if path.read_bytes() != content] == []
        for site, earlier in self._audit_logs.items():
            log = self.folder / site / "site/audit.jsonl"
            self._audit_logs[site] = log.read_bytes()
            assert self._audit_logs[site].startswith(earlier)
            read_chain(log)  # raises if a line is missing


def change_the_host_name(federation):
    renew, _ = blocks("Change the host name")
    federation.stop(HUB)
    job = federation.submit("moved")
    federation.type(renew)
    federation.rejoin()
    federation.complete(job)
    assert federation.record(SITES[0], job).hub.url.endswith(federation.new_address)
    assert federation.jobs_used(job) == 2


def restore_a_backup(federation):
    back_up, restore = blocks("Back up and restore")
    federation.stop(HUB)
    job = federation.submit("after-backup")
    federation.type(back_up)
    federation.complete(job)

    federation.stop(HUB)
    federation.type(restore)
    eventually(lambda: job.current_status().has_ended)
    assert "ask a site for its copy of the results" in federation.why(job)
    del federation.kept[job.path / TABLE]  # it is newer than the backup, so only the sites have it
    later = federation.submit("restored")
    federation.complete(later)
    assert federation.jobs_used(later) == 4


def replace_the_hubs_key(federation):
    (renew,) = blocks("Replace the hub's key")
    federation.stop(HUB)
    job = federation.submit("new-hub-key")
    federation.type(renew)
    federation.rejoin()
    federation.approve_study(job)
    federation.complete(job)
    assert federation.jobs_used(job) == 1
    assert federation.copies(SITES[0]) == [federation.record(SITES[0], job).study_id]


def replace_a_sites_key(federation):
    revoke, join, admit = blocks("If a site's key is stolen")
    site = SITES[0]
    stolen = federation.hub.read().keys[site]
    federation.type(revoke)
    federation.stop(site)
    federation.type(join, site)
    shutil.copy(federation.folder / site / f"{site}.reply", federation.folder)
    federation.type(admit)
    assert federation.hub.read().keys[site] != stolen
    federation.start(site)
    job = federation.submit("new-site-key")
    federation.approve_study(job)
    federation.complete(job)
    assert federation.jobs_used(job) == 2


def upgrade_a_site(federation):
    (list_sites,) = blocks("Upgrade")
    older = shutil.copytree(REPOSITORY / "fedcore", federation.folder / "older/fedcore")
    version = older / "version.py"
    version.write_text(version.read_text().replace(json.dumps(RELEASE), '"0.0.9"'))
    analyses = older / "spec/analyses.py"
    analyses.write_text(re.sub(r"protocol=\d+", "protocol=0", analyses.read_text()))
    site = SITES[1]
    federation.stop(site)
    program = ("env", f"PYTHONPATH={older.parent}", sys.executable, "-m", "fedcore.cli.main")
    federation.start(site, program=program)

    job = federation.submit("upgraded")
    eventually(lambda: site in job.current_status().answers)
    assert "the site needs FedCore" in federation.why(job)
    eventually(lambda: re.search(f"{site}: .*0[.]0[.]9", federation.type(list_sites)))
    assert federation.record(site, job).started_at is None
    federation.stop(site)
    federation.start(site)
    federation.complete(job)


def let_a_site_leave(federation):
    withdraw, revoke = blocks("When a site leaves")
    *staying, leaving = SITES
    assert federation.copies(leaving)
    federation.type(withdraw, leaving)
    eventually(lambda: not federation.copies(leaving))
    federation.stop(leaving)
    federation.type(revoke)
    assert list(federation.hub.read().keys) == staying

    federation.sites = staying
    job = federation.submit("fewer", sites=staying, secureAggregation=False, resultsBySite=True)
    federation.approve_study(job)
    federation.complete(job)


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_no_result_receipt_or_audit_line_is_lost_in_the_life_of_a_federation(tmp_path):
    with closing(LongLivedFederation(tmp_path)) as federation:
        federation.start_all()
        first = federation.submit("first")
        federation.approve_study(first)
        federation.complete(first)

        change_the_host_name(federation)
        restore_a_backup(federation)
        replace_the_hubs_key(federation)
        replace_a_sites_key(federation)
        upgrade_a_site(federation)
        let_a_site_leave(federation)

        for site in SITES:
            receipt = federation.type([["fedcore", "site", "receipt", "first"]], site)
            assert re.search(r"\d+ masked answers", receipt), receipt
