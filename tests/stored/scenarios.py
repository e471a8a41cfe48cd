"""The jobs of the stored examples. Every format can run them, so each has the same."""

import json
import shutil
import tarfile
from dataclasses import dataclass, field
from pathlib import Path

PROJECTS = Path(__file__).with_name("projects")
EXAMPLES = Path(__file__).with_name("examples")
SITES = ("hospital", "insurer", "lab")
STEWARD = "Data Steward"
ROUNDS = 4
"""Those of an undisturbed job. An interrupted one is held in round 3, and a finished one has 2."""

_TASK = {"task": {"entrypoint": "task:Task"}, "evaluation": {"metric": "loss"}}
_WITH_SUMS = {"task": {"entrypoint": "task:Task", "parameters": {"sums": "yes"}}}
_SCRIPT = {"task": {"script": {"path": "train.py", "args": ["{index}"]}}}
_MASKED = {"workers": {"replicas": 3}, "security": {"secureAggregation": {"mode": "required"}}}
_MOMENTUM = {"aggregation": {"serverOptimizer": "fedavgm"}}
_CLIENTS = {"simulation": {"clients": 4}}


@dataclass(frozen=True)
class Scenario:
    name: str
    project: str
    spec: dict = field(hash=False)
    end: str
    """finished, stopped or killed."""
    hold_at: str = "training"

    @property
    def is_private(self):
        return "privacy" in self.spec

    @property
    def is_in_bucket(self):
        return self.name.startswith("bucket")

    def write_project(self, folder, *, rounds=ROUNDS, url=None):
        """Write the project into a new folder, and return that."""
        shutil.copytree(PROJECTS / self.project, folder, ignore=shutil.ignore_patterns("__*"))
        shutil.copy(PROJECTS / "hold.py", folder)
        spec = {"rounds": rounds, "workers": {"replicas": 2}, "quorum": {"percent": 100}}
        if url is not None:
            spec["coordinator"] = {"checkpoint": {"url": url}}
        write_job(folder, self.name, spec | self.spec)
        return folder


def write_job(folder, name, spec):
    job = {"apiVersion": "fedcore.dev/v1alpha1", "kind": "FederatedJob", "metadata": {"name": name}}
    (folder / "job.yaml").write_text(json.dumps(job | {"spec": spec}))


def _each_end(name, project, spec):
    ends = ("finished", "stopped", "killed")
    return [Scenario(f"{name}-{end}", project, spec, end) for end in ends]


_RECORDS = {"task": {"entrypoint": "task:Task"}, "privacy": {"unit": "record", "epsilon": 8.0}}
_PRIVATE_CLIENTS = _RECORDS | _CLIENTS | {"privacy": {"unit": "client", "epsilon": 8.0}}
SCENARIOS = {
    scenario.name: scenario
    for scenario in [
        *_each_end("task", "task", _TASK | _MOMENTUM),
        *_each_end("script", "script", _SCRIPT),
        Scenario("steps-killed", "script", _SCRIPT | {"workload": {"steps": 3}}, "killed"),
        Scenario("simulation-killed", "task", _TASK | _CLIENTS, "killed"),
        Scenario("masked-finished", "task", _WITH_SUMS | _MASKED, "finished"),
        Scenario("masked-killed", "task", _WITH_SUMS | _MASKED, "killed", hold_at="unmasking"),
        Scenario("private-records-killed", "private", _RECORDS, "killed"),
        Scenario("private-clients-stopped", "task", _PRIVATE_CLIENTS, "stopped"),
        Scenario("bucket-finished", "task", _TASK, "finished"),
        Scenario("bucket-killed", "task", _TASK, "killed"),
    ]
}


def list_formats():
    """Return the numbers of the formats that have stored examples."""
    return sorted(int(path.name.split(".")[0][7:]) for path in EXAMPLES.glob("format-*.tar.xz"))


def unpack(number, name, target):
    """Unpack one example of a format into a folder, and return the example's own folder."""
    with tarfile.open(EXAMPLES / f"format-{number}.tar.xz") as archive:
        members = [member for member in archive if member.name.split("/")[0] == name]
        assert members, f"format {number} has no example {name}"
        archive.extractall(target, members, filter="tar")
    return target / name
