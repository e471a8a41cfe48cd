"""The chain of the audit log."""

import hashlib
import json
import os
import random
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from fedcore._util.files.lock import lock_file
from fedcore_studies.federation.site.gate import audit
from fedcore_studies.federation.site.gate.audit import (
    find_last_sequence,
    read_audit,
    read_chain,
    write_audit,
)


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


@pytest.mark.parametrize("seed", range(3))
def test_reading_from_a_write_gives_the_end_of_the_whole_log(tmp_path, seed):
    draw = random.Random(seed)
    log = tmp_path / "audit.jsonl"
    for sequence in range(1, 9):
        write_audit(log, "approved", sync=False, id="job", sequence=sequence)
        config = {"sequence": 1, "text": "x" * draw.choice([0, 40_000, 150_000])}
        write_audit(log, "asked", sync=False, id="job", config=config)
    lines, head = read_chain(log, "job")
    assert find_last_sequence(log) == 8
    for after in range(1, 9):
        expected = lines[2 * after - 1 :]
        assert read_chain(log, "job", after=after) == (expected, head)
        assert list(read_audit(log, after)) == expected
