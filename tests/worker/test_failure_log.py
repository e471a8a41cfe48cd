"""Real workers fail. They keep the ends of their logs, and a real coordinator their frames."""

import os
import subprocess
import sys
import xmlrpc.client
from contextlib import contextmanager

import pytest

from fedcore.client.options import WorkerOptions
from fedcore.protocol.messages import MAX_LOG_BYTES
from support.coordinator import JOB, Worker, start_coordinator, stop_coordinator, token_of
from support.limits import HANG_SECONDS
from support.ports import free_port

MARKER = "marker of row 7"
RAISE = f'raise RuntimeError("{MARKER}")'
TASK = """\
import os, signal, subprocess, sys
import numpy as np
from fedcore.tasks.errors import TaskRefusedError
{at_import}
class Task:
    def __init__(self, context):
        {at_creation}
    def samples(self): return 10
    def initial_weights(self, seed): return {{"w": np.zeros(1)}}
    def train(self, weights, work):
        {in_round}
"""
ALONE = JOB.replace("replicas: 2", "replicas: 1")
SEND = {"FEDCORE_SEND_LOG": "1"}


@contextmanager
def serving(folder, job=ALONE):
    coordinator = start_coordinator(folder, job)
    try:
        yield coordinator
    finally:
        stop_coordinator(coordinator)


def start_worker(folder, url, variables=SEND, entrypoint="task:Task", **statements):
    statements = dict.fromkeys(["at_import", "at_creation", "in_round"], "pass") | statements
    (folder / "task.py").write_text(TASK.format(**statements))
    (folder / "token").write_text(token_of(0))
    command = [sys.executable, "-m", "fedcore.cli.main", "worker", f"--coordinator={url}"]
    command += ["--index=0", f"--entrypoint={entrypoint}", f"--job-dir={folder}"]
    command.append(f"--log-dir={folder / 'logs'}")
    command.append(f"--token-file={folder / 'token'}")
    pipe = subprocess.PIPE
    return subprocess.Popen(
        command, env=os.environ | variables, stdout=pipe, stderr=pipe, text=True
    )


def fail(folder, *arguments, **statements):
    """Run a worker to its failure, and return its stdout and stderr."""
    with serving(folder) as coordinator:
        worker = start_worker(folder, coordinator.url, *arguments, **statements)
        output = worker.communicate(timeout=HANG_SECONDS)
    assert worker.returncode != 0
    return output


def kept(folder, place="run"):
    return {file.name: file.read_text() for file in folder.glob(f"{place}/failures/*")}


def files_with_marker(run_dir):
    files = [file for file in run_dir.rglob("*") if file.is_file()]
    assert "events.jsonl" in {file.name for file in files}
    return [file for file in files if MARKER.encode() in file.read_bytes()]


@pytest.mark.integration
@pytest.mark.parametrize(
    "statement",
    [
        {"at_import": RAISE},
        {"in_round": f"print('{MARKER}', file=sys.stderr); {RAISE} from KeyError('{MARKER}')"},
        # The coordinator ends the job as soon as this worker leaves.
        {"at_creation": f'raise TaskRefusedError("no", "{MARKER}")'},
    ],
    ids=str,
)
def test_the_text_stays_with_the_worker_and_the_coordinator_gets_the_frames(tmp_path, statement):
    _, stderr = fail(tmp_path, **statement)
    assert MARKER in stderr
    assert MARKER in kept(tmp_path, "logs")["worker-0-1.log"].splitlines()[-1]
    assert 'task.py", line ' in kept(tmp_path)["worker-0-1.log"]
    assert files_with_marker(tmp_path / "run") == []


@pytest.mark.integration
def test_the_coordinator_gets_the_frames_of_a_script(tmp_path):
    (tmp_path / "train.py").write_text(f"def read():\n    {RAISE}\nread()\n")
    fail(tmp_path, entrypoint="train.py")
    assert MARKER in kept(tmp_path, "logs")["worker-0-1.log"].splitlines()[-1]
    assert 'train.py", line 2, in read\nRuntimeError\n' in kept(tmp_path)["worker-0-1.log"]
    assert files_with_marker(tmp_path / "run") == []


@pytest.mark.integration
def test_all_output_is_passed_on_and_its_end_is_kept(tmp_path):
    flood = "print('x' * 500_000, flush=True); subprocess.run(['echo', 'from a child'])"
    stdout, _ = fail(tmp_path, in_round=f"{flood}; {RAISE}")
    assert stdout == "x" * 500_000 + "\nfrom a child\n"
    log = kept(tmp_path, "logs")["worker-0-1.log"]
    assert len(log) <= MAX_LOG_BYTES
    assert "from a child\n" in log
    assert "Traceback" in log


@pytest.mark.integration
def test_the_watchdog_keeps_the_log_of_a_worker_that_dies(tmp_path):
    fail(tmp_path, in_round="os.write(2, b'last words'); os.kill(os.getpid(), signal.SIGKILL)")
    assert kept(tmp_path, "logs")["worker-0-1.log"].endswith("last words\n")
    assert kept(tmp_path) == {}


@pytest.mark.integration
def test_a_worker_waits_for_a_coordinator_that_starts_later(tmp_path):
    port = free_port()
    worker = start_worker(tmp_path, f"http://localhost:{port}", at_import=RAISE)
    next(line for line in worker.stderr if "waiting_to_send_log" in line)
    coordinator = start_coordinator(tmp_path, ALONE, "--port", port)
    try:
        worker.communicate(timeout=HANG_SECONDS)
    finally:
        stop_coordinator(coordinator)
    assert "RuntimeError" in kept(tmp_path)["worker-0-1.log"]


@pytest.mark.integration
@pytest.mark.parametrize("variables", [{}, SEND | {"FEDCORE_COLLUDING": "1"}], ids=str)
def test_no_log_leaves_by_default_or_from_a_worker_with_demands(tmp_path, variables):
    _, stderr = fail(tmp_path, variables, at_import=RAISE)
    assert MARKER in stderr
    assert "log_not_kept" not in stderr
    assert kept(tmp_path) == {}


@pytest.mark.parametrize(
    "demand",
    [
        {"secure_aggregation": True},
        {"privacy_ledger": "ledger"},
        {"policy": "policy.yaml", "job": "j", "state_dir": "state"},
        {"site_key": "key"},
    ],
    ids=str,
)
def test_a_site_or_a_worker_with_demands_may_not_send(demand):
    options = WorkerOptions(
        coordinator="http://localhost", entrypoint="a:b", token_file="token", send_log=True
    )
    assert options.may_send_log
    assert not options.model_copy(update=demand).may_send_log


@pytest.mark.integration
@pytest.mark.parametrize(
    ("spec", "token", "refusal"),
    [
        ("", token_of(0)[:-1] + "x", "only a worker with a token"),
        ("  privacy: {epsilon: 1}\n", token_of(0), "keeps no logs"),
        ("  security: {secureAggregation: {mode: required}}\n", token_of(0), "keeps no logs"),
    ],
    ids=["wrong token", "privacy", "masks"],
)
def test_the_coordinator_refuses(tmp_path, spec, token, refusal):
    with (
        serving(tmp_path, JOB.replace("replicas: 2", "replicas: 3") + spec) as coordinator,
        pytest.raises(xmlrpc.client.Fault, match=refusal),
    ):
        Worker(coordinator, 0).rpc.fedcore.keep_log(token, xmlrpc.client.Binary(b"log"))
    assert kept(tmp_path) == {}
