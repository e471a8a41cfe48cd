"""Disks that are full: of a run, of its spool alone. Real ones, of a few hundred kilobytes."""

from __future__ import annotations

import json
import os
import resource
import subprocess
from contextlib import suppress

import pytest
import xxhash

from support.programs import leave_out
from support.waiting import eventually

pytestmark = pytest.mark.long


@pytest.fixture
def disk(tmp_path):
    """Mount a file system of so many bytes somewhere."""
    if os.geteuid() != 0:
        leave_out("only root mounts file systems")
    mounted = []

    def mount(folder, size_bytes):
        folder.mkdir(parents=True, exist_ok=True)
        done = subprocess.run(
            ["mount", "-t", "tmpfs", "-o", f"size={size_bytes}", "tmpfs", str(folder)],
            capture_output=True,
            text=True,
        )
        if done.returncode != 0:
            leave_out(f"no file system can be mounted here: {done.stderr.strip()}")
        mounted.append(folder)
        return folder

    yield mount
    for folder in mounted:
        subprocess.run(["umount", "--lazy", str(folder)], check=True)


def fill(folder):
    """Take all the space that is left, and return what holds it."""
    ballast = folder / "ballast"
    with ballast.open("wb", buffering=0) as file, suppress(OSError):
        while True:
            file.write(bytes(4096))
    return ballast


def assert_failed_with_the_last_version_intact(done, rounds):
    assert done.exit_code == 1, done.stderr
    assert "reason=CheckpointFailed" in done.stderr
    assert "Traceback" not in done.stderr
    assert "Traceback" not in done.log("coordinator")
    assert "No space left on device" in done.stderr
    summary = json.loads(done.stdout)
    assert (summary["phase"], summary["reason"], summary["rounds_completed"]) == (
        "Failed",
        "CheckpointFailed",
        rounds,
    )
    assert "No space left on device" in summary["message"]
    newest = max(done.run_dir.glob("versions/*.json"))
    assert int(newest.stem) == rounds
    weights = newest.with_suffix(".safetensors").read_bytes()
    assert xxhash.xxh3_128_hexdigest(weights) == json.loads(newest.read_text())["base"]
    assert (done.run_dir / "model.safetensors").read_bytes() == weights


@pytest.mark.parametrize("size_bytes", [700_000, 1_500_000])
def test_a_disk_that_would_fill_up_is_refused_before_round_1(runs, disk, size_bytes):
    disk(runs.run_dir, size_bytes)  # the model has 200 kB, and the optimizer's state 400 kB
    done = runs.run({"spec.aggregation.serverOptimizer": "fedadam"})
    assert (done.exit_code, done.summary["rounds_completed"]) == (1, 0)
    assert "enlarge the volume" in done.summary["message"]
    assert "round_opened" not in {event["event"] for event in done.events}


def test_no_room_for_the_next_version(runs, disk):
    runs.run_dir.mkdir()
    (runs.run_dir / "runner.lock").touch()  # else a directory that holds no run
    disk(runs.run_dir / "versions", 700_000)  # versions of 200 kB each, one after the other kept
    done = runs.run()
    assert_failed_with_the_last_version_intact(done, done.summary["rounds_completed"])
    assert done.summary == json.loads(done.stdout)
    assert done.events[-1]["event"] == "run_finished"
    assert done.rounds[-1]["outcome"] == "aborted"
    assert not list(done.run_dir.rglob("*.tmp"))


def test_no_byte_left_on_the_disk(runs, disk):
    disk(runs.run_dir, 8_000_000)
    process = runs.start({"spec.rounds": 1000})
    runs.wait_for(process, "round_closed", "round=3/1000")
    fill(runs.run_dir)
    done = runs.finish(process)
    summary = json.loads(done.stdout)
    assert_failed_with_the_last_version_intact(done, summary["rounds_completed"])
    assert summary["rounds_completed"] >= 3


@pytest.mark.linux
def test_a_log_that_takes_nothing_more(runs, monkeypatch):
    monkeypatch.setenv("PYTHONDONTWRITEBYTECODE", "1")  # the limit would truncate cached bytecode
    process = runs.start({"spec.rounds": 1000, "spec.task.parameters.values": 100})
    # Its children inherit it; events.jsonl is the first to get there.
    resource.prlimit(process.pid, resource.RLIMIT_FSIZE, (8192, 8192))
    done = runs.finish(process)
    assert done.exit_code == 1, done.stderr
    assert "Traceback" not in done.stderr + done.log("coordinator")
    assert (done.summary["phase"], done.summary["reason"]) == ("Failed", "CheckpointFailed")
    assert done.summary["coordinator_restarts"] == 0
    assert "File too large" in done.summary["message"]
    assert json.loads(done.stdout) == done.summary
    assert all(done.events)


def test_a_disk_that_is_full_from_the_start(runs, disk):
    fill(disk(runs.run_dir.parent / "full", 100_000))
    done = runs.run(run_dir=runs.folder / "full" / "run")
    assert (done.exit_code, done.stdout) == (2, "")
    assert done.stderr.endswith(
        "cannot be a run directory: No space left on device; nothing was started\n"
    )


def test_a_full_spool_only_makes_uploads_wait(runs, disk):
    runs.run_dir.mkdir()
    (runs.run_dir / "runner.lock").touch()  # else a directory that holds no run
    ballast = fill(disk(runs.run_dir / "spool", 200_000_000))
    # The coordinator clears its spool at its start: what is to stay has to be open, and loses its
    # name.
    held = ballast.open("rb")
    # 40 MB: more than the spool keeps in memory
    process = runs.start({"spec.task.parameters.values": "10000000"})
    log = runs.run_dir / "logs" / "worker-0.log"
    eventually(lambda: log.exists() and "HTTP 503" in log.read_text(), "a refusal", log=log)
    assert not (runs.run_dir / "versions" / "000000.json").exists()
    held.close()
    done = runs.finish(process)
    assert done.exit_code == 0, done.stderr
    assert (
        done.summary["phase"],
        done.summary["rounds_completed"],
        done.summary["worker_restarts"],
    ) == ("Succeeded", 4, 0)
    assert "cannot store the upload" in log.read_text()
    assert {row["result"] for row in done.updates} == {"accepted"}
