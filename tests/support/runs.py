"""``fedcore run`` as a user starts it: a process with a deadline, and all that it leaves behind."""

from __future__ import annotations

import csv
import hashlib
import json
import os
import re
import shutil
import subprocess
import sys
import time
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

import psutil

from support import warm
from support.json_lines import read_json_lines
from support.limits import HANG_SECONDS
from support.waiting import eventually

TASK = Path(__file__).with_name("drift_task.py")
JOB = {
    "apiVersion": "fedcore.dev/v1alpha1",
    "kind": "FederatedJob",
    "metadata": {"name": "faults"},
    "spec": {
        "rounds": 4,
        "task": {"entrypoint": "drift_task:task"},
        "workload": {"policy": "fixed"},
        "quorum": {"percent": 100, "roundTimeoutSeconds": 30},
        "workers": {"replicas": 3},
        "failurePolicy": {"restartBackoffSeconds": 1},
    },
}


@dataclass
class Ended:
    """A run that has ended."""

    exit_code: int
    stdout: str
    stderr: str
    run_dir: Path

    @property
    def summary(self):
        return json.loads((self.run_dir / "summary.json").read_text())

    @property
    def events(self):
        return read_json_lines(self.run_dir / "events.jsonl")

    def named(self, *names):
        return [event for event in self.events if event["event"] in names]

    @property
    def rounds(self):
        return _table(self.run_dir / "rounds.csv")

    @property
    def updates(self):
        return _table(self.run_dir / "updates.csv")

    def log(self, process):
        return (self.run_dir / "logs" / f"{process}.log").read_text()

    @property
    def model(self):
        return hashlib.sha256((self.run_dir / "model.safetensors").read_bytes()).hexdigest()

    def assert_nothing_counted_twice(self):
        """In the collection that closed each round, every worker counts at most once, and the row
        says how many did.
        """
        closing = {
            row["round"]: row["resume"]
            for row in self.rounds
            if row["outcome"] in {"full", "quorum"}
        }
        counted = Counter(
            (row["round"], row["worker"])
            for row in self.updates
            if row["result"] == "accepted" and closing.get(row["round"]) == row["resume"]
        )
        assert set(counted.values()) == {1}
        rows = Counter(number for number, _ in counted)
        assert {
            row["round"]: int(row["accepted"]) for row in self.rounds if row["round"] in closing
        } == rows


def _table(path):
    with path.open(newline="") as file:
        return list(csv.DictReader(file))


@dataclass
class Runs:
    """Starts ``fedcore run`` in the folder of one test."""

    folder: Path
    started: list[subprocess.Popen] = field(default_factory=list)
    environment: dict[str, str] = field(default_factory=dict)
    job: dict = field(default_factory=lambda: JOB)

    @property
    def run_dir(self):
        return self.folder / "run"

    def write_job(self):
        (self.folder / "job.yaml").write_text(json.dumps(self.job))

    def start(self, changes=None, *arguments, run_dir=None):
        """Start the job with fields set as given, by path."""
        self.write_job()
        fields = [
            part for path, value in (changes or {}).items() for part in ("--set", f"{path}={value}")
        ]
        command = [
            sys.executable,
            "-P",
            "-m",
            "fedcore.cli.main",
            "run",
            "job.yaml",
            "--run-dir",
            str(run_dir or self.run_dir),
        ]
        environment = {
            key: value for key, value in os.environ.items() if not key.startswith("FEDCORE_")
        } | self.environment
        process = warm.start(
            [*command, "--json", "--verbose", "--no-report", *fields, *arguments],
            cwd=self.folder,
            env=environment,
            text=True,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
        self.started.append(process)
        return process

    def finish(self, process, limit=HANG_SECONDS, run_dir=None):
        out, err = process.communicate(timeout=limit)
        assert_no_request_failed(run_dir or self.run_dir)
        return Ended(process.returncode, out, err, run_dir or self.run_dir)

    def run(self, changes=None, *arguments, run_dir=None, limit=HANG_SECONDS):
        return self.finish(self.start(changes, *arguments, run_dir=run_dir), limit, run_dir)

    def wait_for(self, process, *words):
        """Read a run's lines until one has all these words."""
        read = []
        for line in process.stderr:
            read.append(line)
            if all(word in line.split() for word in words):
                return line
        raise AssertionError(
            f"ended with {process.wait()} before it said {words}:\n{''.join(read)}"
        )

    def kill(self):
        """End what is still there; a runner's children end with it."""
        for process in self.started:
            if process.poll() is None:
                process.kill()
            process.communicate()


def hold(folder, entrypoint, first_round):
    """Return the arguments with which a run's task waits from this round on, until `release`."""
    shutil.copy(TASK.with_name("held_task.py"), folder)
    fields = {
        "entrypoint": "held_task:Held",
        "parameters.held": entrypoint,
        "parameters.heldFrom": first_round,
    }
    return [f"--set=spec.task.{path}={value}" for path, value in fields.items()]


def release(folder):
    (folder / "released").touch()


def assert_no_request_failed(run_dir):
    """See that no process met an error of its own in a call or a heartbeat: those are tried again,
    so a run may end well all the same.
    """
    for log in (run_dir / "logs").glob("*.log"):
        text = log.read_text()
        assert not re.search("(request|connection|heartbeat)_failed", text), text[-3000:]


def children(process):
    """Return a runner's processes by name; the coordinator is ``coordinator``, a worker
    its index.
    """
    found = {}
    for child in psutil.Process(process.pid).children(recursive=True):
        command = " ".join(child.cmdline()).split()  # the title of a fork is one text
        if "worker" in command or "coordinator" in command:  # not the fork server
            found[
                command[command.index("--index") + 1] if "worker" in command else "coordinator"
            ] = child
    return found


def wait_for_file(path: Path):
    """Look without a pause: a temporary file is there for a millisecond, and on a busy machine only
    what it became is seen.
    """
    became = path.with_suffix("") if path.suffix == ".tmp" else path
    deadline = time.monotonic() + HANG_SECONDS
    while not (path.exists() or became.exists()):
        assert time.monotonic() < deadline


def wait_for_end(pid):
    """Wait until a process that is not ours has ended."""
    eventually(lambda: has_ended(pid), f"the end of process {pid}")


def has_ended(pid):
    """A zombie has ended once its other threads have: in a container, there may be nobody to reap
    it.
    """
    try:
        process = psutil.Process(pid)
        return process.status() == psutil.STATUS_ZOMBIE and process.num_threads() <= 1
    except psutil.NoSuchProcess:
        return True
