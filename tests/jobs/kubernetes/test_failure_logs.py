"""When ``logs`` and ``why`` turn to the logs that a job has kept, and which of them they show."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from fedcore.jobs.interface import LogSelection
from fedcore.jobs.kubernetes import failure_logs
from fedcore.jobs.kubernetes.failure_logs import find_lost_attempts, quote_lost_logs, read_lost_logs
from fedcore.jobs.kubernetes.fetch import log_reader_manifest
from fedcore.jobs.kubernetes.snapshot import take_snapshot
from fedcore.runs.failure_logs import WorkerAttempt
from support.fedjob_objects import ended, job, problem, running, snapshot, up
from support.messenger import Transcript
from tests.operator.controller.test_diagnosis import Run

RESTARTED = [{"index": 1, "attempt": 2, "restarts": 1}]
KEPT = {WorkerAttempt(0, 1): ["a", "error: x"], WorkerAttempt(1, 1): ["b", "error: x"]}


@pytest.fixture
def source(monkeypatch):
    """A job that has kept two logs. tests/e2e/test_failure_logs.py fetches real ones."""
    monkeypatch.setattr(failure_logs, "_fetch_logs", lambda *_: KEPT)
    return SimpleNamespace(messenger=Transcript(), command=lambda *words: " ".join(words))


def failed(reason):
    return job(("Failed", "True", reason, "message"))


@pytest.mark.parametrize(
    ("raw", "pods", "lost"),
    [
        (running(), [], set()),
        (running(workerIndexes=RESTARTED), [ended(1), up(1, 2)], set()),
        (running(workerIndexes=RESTARTED), [up(1, 2)], {(1, 1)}),
        (running(workerIndexes=[{"index": 1, "attempt": 2, "disruptions": 1}]), [], set()),
        (running(workerIndexes=[{"index": 1, "gaveUp": True}]), [], {(1, 1)}),
        (failed("TaskFailed"), [ended(0), ended(1), ended(2)], {(3, 1)}),
        (failed("StartupDeadlineExceeded"), [], set()),
    ],
)
def test_only_a_failure_without_a_pod_is_looked_up(raw, pods, lost):
    assert find_lost_attempts(snapshot(raw, pods)) == lost


@pytest.mark.parametrize(
    ("selection", "pods", "lines"),
    [
        (LogSelection(), [ended(1)], ["[mnist-worker-0-1] a", "[mnist-worker-0-1] error: x"]),
        (LogSelection(indexes=(1,), tail=1), [], ["[mnist-worker-1-1] error: x"]),
        (LogSelection(previous=True, tail=1), [], ["[mnist-worker-1-1] error: x"]),
        (LogSelection(role="coordinator"), [], []),
        (LogSelection(tail=0), [], []),
    ],
)
def test_the_selection_applies(source, selection, pods, lines):
    job_snapshot = snapshot(running(workerIndexes=RESTARTED), pods)
    assert list(read_lost_logs(source, job_snapshot, selection)) == lines


def test_why_quotes_an_error_once_and_only_while_it_matters(source):
    [remark] = quote_lost_logs(source, snapshot(failed("TaskFailed")))
    assert remark.sentence == 'The pod of worker-0 is gone, and its log ended with "error: x"'

    assert not quote_lost_logs(source, snapshot(running(workerIndexes=RESTARTED)))
    held_up = running(workerIndexes=RESTARTED, problems=[problem("crashed", "1")])
    [remark] = quote_lost_logs(source, snapshot(held_up))
    assert "worker-1" in remark.sentence


def test_a_reader_mounts_only_the_logs_and_is_like_a_worker_without_its_gpu():
    pod = {
        "nodeSelector": {"pool": "gpu"},
        "tolerations": [{"key": "gpu", "operator": "Exists"}],
        "securityContext": {"runAsUser": 1000},
    }
    run = Run({"template": {"spec": pod}, "resources": {"limits": {"nvidia.com/gpu": 1}}})
    variables = run.pod("worker-0-1")["spec"]["containers"][0]["env"]
    folders = {variable["name"]: variable.get("value") for variable in variables}

    reader = log_reader_manifest(take_snapshot(run.cluster.job), "reader", "claim")["spec"]
    [container] = reader["containers"]
    [mount] = container["volumeMounts"]
    assert f"/var/lib/fedcore/{mount['subPath']}" == folders["FEDCORE_LOG_DIR"]
    assert not Path(folders["FEDCORE_STATE_DIR"]).is_relative_to(folders["FEDCORE_LOG_DIR"])
    assert mount["readOnly"]
    assert reader["securityContext"]["runAsUser"] == 1000
    assert pod["tolerations"][0] in reader["tolerations"]
    assert "nodeSelector" not in reader
    assert "nvidia" not in str(container)
