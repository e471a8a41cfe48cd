"""The chain of the audit log."""

import hashlib
import json
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from fedcore._util.files.lock import lock_file
from fedcore.federation.site.gate import audit
from fedcore.federation.site.gate.audit import read_chain, write_audit


@pytest.fixture
def log(tmp_path):
    return tmp_path / "audit.jsonl"


def append(log, length=0):
    write_audit(log, "sent", sync=False, id="job", text="x" * length)


def test_concurrent_writers_of_short_and_long_lines_form_one_chain(log):
    """Each write reopens the file, so threads contend for the lock as processes do."""
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(append, [log] * 120, [0, 10, 20_000] * 40))
    last = log.read_bytes().splitlines()[-1]
    assert read_chain(log, "job")[1] == (120, hashlib.sha256(last).hexdigest())


@pytest.mark.parametrize(("lost_bytes", "lines"), [(1, 4), (2, 2), (50, 2)])
def test_the_chain_goes_on_after_torn_lines(log, lost_bytes, lines):
    append(log)
    for _ in range(2):
        append(log)
        os.truncate(log, log.stat().st_size - lost_bytes)
    append(log)
    assert len(read_chain(log, "job")[0]) == lines


def test_a_write_reads_only_the_end_of_the_log(log):
    log.touch()
    os.truncate(log, 2**40)  # sparse
    with log.open("a") as file:
        file.write('\n{"line": 7}\n')
    append(log)
    with log.open("rb") as file:
        log.unlink()
        file.seek(2**40)
        assert json.loads(file.readlines()[-1])["line"] == 8


def test_a_pipe_gets_lines_without_a_chain():
    reader, writer = os.pipe()
    with os.fdopen(reader) as received, os.fdopen(writer, "w"):
        write_audit(Path(f"/dev/fd/{writer}"), "sent")
        assert json.loads(received.readline()).keys() == {"at", "event"}


def test_a_lock_that_is_never_released_is_an_error(log, monkeypatch):
    monkeypatch.setattr(audit, "_LOCK_SECONDS", 0.01)
    with os.fdopen(lock_file(log)), pytest.raises(OSError, match="keeps it locked"):
        append(log)
