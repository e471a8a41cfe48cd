"""The benchmarks over emulated links and disks run, and their emulation slows them down.

A busy machine only makes them slower, so no test has an upper bound on a time.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from bench.emulation.long_links import LINKS_NEED
from bench.emulation.namespaces import Needs, find_lack
from bench.emulation.slow_disk import DISKS_NEED
from support.limits import HANG_SECONDS
from support.programs import leave_out

pytestmark = pytest.mark.linux

ROOT = Path(__file__).parents[2]
ONCE = ["--rounds", 1, "--repeats", 1]


def bench(*arguments, needs):
    if lack := find_lack(*needs):
        leave_out(lack)
    if subprocess.run(["unshare", "--net", "--mount", "true"]).returncode:
        leave_out("this machine allows no new namespaces")
    # The benchmark's own limit comes first, so that it cleans up after a hang.
    words = [*arguments, *ONCE, "--timeout-s", HANG_SECONDS // 2]
    done = subprocess.run(
        [sys.executable, "-m", "bench", *map(str, words)],
        capture_output=True,
        text=True,
        cwd=ROOT,
        timeout=HANG_SECONDS,
    )
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def test_a_user_is_told_to_be_root(monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    assert "run it as root" in find_lack(LINKS_NEED)


def test_a_missing_device_is_named(monkeypatch, tmp_path):
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    assert f"cannot open {tmp_path}/tun" in find_lack(Needs(f"{tmp_path}/tun", programs=()))


@pytest.mark.long
def test_no_transfer_is_faster_than_its_link():
    link = ["--mbit", 10, "--rtt-ms", 10, "--loss-percent", 1]
    found = bench("network", "--mb", 0.5, *link, "--streams", 2, needs=[LINKS_NEED])
    for name in ("download_mbit", "upload_mbit", "tcp_1_mbit", "tcp_2_mbit"):
        assert 0 < found[name] < 10


@pytest.mark.long
def test_a_hub_and_a_site_are_measured_with_and_without_bbr():
    link = ["--mbit", 10, "--rtt-ms", 10]
    found = bench("network-hub", "--mb", 0.5, *link, needs=[LINKS_NEED])
    for figures in (found, found["control"]):
        assert 0 < figures["download_mbit"] < 10
        assert 0 < figures["upload_mbit"] < 10


@pytest.mark.long
def test_many_sites_take_longer_than_the_limit_of_their_links():
    job = ["--sites", 2, "--mb", 0.2, "--train-s", 0.2]
    found = bench("many-sites", *job, "--checkout", ROOT, needs=[LINKS_NEED])
    assert found["ratio"] > 1
    assert found["control"]["ratio"] > 1
    assert found["versus_control"]["round_s"] > 0


@pytest.mark.long
def test_a_commit_takes_as_long_as_the_disk_needs_for_the_model():
    memory = [] if os.access("/sys/fs/cgroup", os.W_OK) else ["--limit-mb", 0]
    found = bench("disk", "--workers", 2, "--mb", 4, "--rate", 10, *memory, needs=[DISKS_NEED])
    assert found["written_models"] >= 1
    assert found["round_s"] > 0.8 * 4 / 10


@pytest.mark.long
@pytest.mark.torch
def test_the_phases_of_a_timeline_add_up_to_its_round():
    job = ["--sites", 1, "--mb", 1, "--train-s", 1, "--evaluate-s", 0.2, "--limit-mb", 0]
    found = bench("timeline", *job, needs=[DISKS_NEED, LINKS_NEED])
    idle_phases = [
        "download_and_load_s",
        "between_steps_s",
        "save_and_upload_s",
        "wait_for_others_s",
        "sum_and_commit_s",
    ]
    assert sum(found[name] for name in idle_phases) == pytest.approx(found["idle_s"], abs=0.001)
    assert found["steps_s"] >= 1
    assert found["evaluation_s"] >= 0.2
    assert found["site_written_models"] >= 2, "AdamW's state alone is two models"
