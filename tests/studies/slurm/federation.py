"""A hub and three masked sites, of which the hospital may train through Slurm."""

import re
from contextlib import suppress

import psutil
import yaml

from fedcore_studies.jobs.hub.backend import HubBackend
from support.federation import WarmFederation
from support.json_lines import read_json_lines
from support.local_federation import HUB, STEWARD, write_project
from support.messenger import Transcript
from support.slurm import on_isolated_node
from support.waiting import eventually

HOSPITAL = "hospital"
SITES = (HOSPITAL, "insurer", "lab")
_SPEC = {
    "workers": {"replicas": len(SITES)},
    "security": {"secureAggregation": {"mode": "required"}},
}


class SlurmFederation(WarmFederation):
    """It has one job. Without ``slurm``, all sites train on their own machines."""

    def __init__(self, folder, slurm, spec, files):
        folder.mkdir()
        super().__init__(folder, SITES)
        self.slurm = slurm
        self.home = folder / HOSPITAL
        self.shared = folder / "shared"
        self.shared.mkdir()
        self.job = self.add_job(write_project(folder / "study", _SPEC | spec, files))

    def configure(self, *options, sandbox=None, unshared=(), **launcher):
        """Put the hospital behind ``srun``, on a node that cannot see the site's own folder."""
        file = self.home / "site.yaml"
        policy = yaml.safe_load(file.read_text()) | {"sandbox": sandbox or {}}
        if self.slurm is not None:
            command = ["srun", *options, *on_isolated_node(self.home, *unshared)]
            policy["launcher"] = {"command": command, "folder": str(self.shared), **launcher}
        file.with_name("new.yaml").write_text(yaml.safe_dump(policy))
        file.with_name("new.yaml").replace(file)

    def start(self, name):
        is_behind_slurm = name == HOSPITAL and self.slurm is not None
        super().start(name, **(self.slurm.variables if is_behind_slurm else {}))

    def begin(self):
        self.start_all()
        self.approve_at(self.sites, self.job)

    def approve_again(self):
        """Undo a withdrawal at the hospital."""
        steward = self.steward(HOSPITAL)
        record = eventually(lambda: self.at_hospital().state == "declined" and self.at_hospital())
        steward.review(record.id, record.version, STEWARD)
        steward.approve(record.id, record.version, STEWARD)
        eventually(lambda: self._has_taken_decisions(HOSPITAL, self.job))

    def finish(self):
        """Wait for the end, and return the model's bytes."""

        def has_ended():
            assert not {"approval", "repair"} & set(self.at_hospital().needs), self.describe()
            return self.job.current_status().has_ended

        eventually(has_ended, "the end", log=self.folder / f"{HOSPITAL}.log")
        assert self.wait_for_end(self.job) == "Succeeded", self.describe()
        return (self.job.path / "model.safetensors").read_bytes()

    def describe(self):
        return f"{self.at_hospital().why} {self.at_hospital().error}\n{self.worker_log()[-3000:]}"

    def at_hospital(self):
        return self.record(HOSPITAL, self.job)

    def worker_log(self):
        return "".join(log.read_text() for log in self.home.glob("site/*/worker-*.log"))

    def events(self, name):
        lines = read_json_lines(self.job.path / "events.jsonl")
        return [line for line in lines if line["event"] == name]

    def audit(self, name):
        lines = read_json_lines(self.home / "site/audit.jsonl")
        return [line for line in lines if line["event"] == name]

    def why(self):
        """Return what `fedcore why` tells the organizer."""
        remarks = HubBackend(self.folder / HUB, Transcript()).find("study").explain()
        return "\n".join(f"{remark.sentence} {' '.join(remark.advice)}" for remark in remarks)

    def list_srun(self):
        """Return the hospital's srun processes, parents first."""
        found = []
        for process in psutil.Process(self.processes[HOSPITAL].pid).children(recursive=True):
            with suppress(psutil.Error):
                if process.name() == "srun":
                    found.append(process)
        return found

    def list_steps(self):
        """Return what the hospital's code has printed after ``step:``, in all its processes."""
        return re.findall(r"step:([\d.]+)", self.worker_log())

    def await_no_allocation(self):
        eventually(lambda: not self.slurm.list_states(), "the allocations to end")
        eventually(lambda: not [*self.home.glob("site/allocations/*")], "their records to go")
        assert not [*self.shared.glob("*/allocations/*")]
