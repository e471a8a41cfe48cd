"""What a worker can make the coordinator store is bounded, and harmless to print."""

import os

from fedcore.protocol.messages import MAX_LOG_BYTES
from fedcore.runs.failure_logs import MAX_LOGS, WorkerAttempt, read_failure_logs, store_failure_log


def test_a_worker_has_one_log_and_each_attempt_writes_once(tmp_path):
    assert store_failure_log(tmp_path, WorkerAttempt(0, 1), b"first")
    assert store_failure_log(tmp_path, WorkerAttempt(0, 2), b"second")
    assert not store_failure_log(tmp_path, WorkerAttempt(0, 2), b"again")
    assert not store_failure_log(tmp_path, WorkerAttempt(0, 1), b"late")
    assert read_failure_logs(tmp_path) == {(0, 2): ["second"]}


def test_the_oldest_log_makes_room(tmp_path):
    for index in range(MAX_LOGS):
        store_failure_log(tmp_path, WorkerAttempt(index, 1), b"log")
    os.utime(tmp_path / "failures/worker-7-1.log", (0, 0))
    store_failure_log(tmp_path, WorkerAttempt(MAX_LOGS, 1), b"log")
    workers = {attempt.worker for attempt in read_failure_logs(tmp_path)}
    assert workers == set(range(MAX_LOGS + 1)) - {7}


def test_a_file_stays_within_the_limit_after_escaping(tmp_path):
    store_failure_log(tmp_path, WorkerAttempt(0, 1), b"\x07\xff" * 50_000 + b"the end")
    content = (tmp_path / "failures/worker-0-1.log").read_bytes()
    assert len(content) <= MAX_LOG_BYTES
    assert content.endswith(b"the end\n")
    assert b"\x07" not in content


def test_the_reader_does_not_trust_the_files(tmp_path):
    (tmp_path / "failures").mkdir()
    (tmp_path / "failures/worker-0-1.log").write_text("\x1b[31mred\r\x9b0m\tplain", "utf-8")
    (tmp_path / "failures/other.log").write_text("other")
    assert read_failure_logs(tmp_path) == {(0, 1): ["\\x1b[31mred", "\\x9b0m     plain"]}
