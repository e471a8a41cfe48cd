"""What FedCore promises of bytes, memory and threads, measured by the benchmarks."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from bench.network.slow_link import run_over_links
from support.limits import HANG_SECONDS
from support.programs import leave_out
from support.seaweedfs import find_seaweedfs

pytestmark = [pytest.mark.long, pytest.mark.linux]

ROOT = Path(__file__).parents[2]


def bench(*arguments, timeout=HANG_SECONDS):
    done = subprocess.run(
        [sys.executable, "-m", "bench", *map(str, arguments)],
        capture_output=True,
        text=True,
        cwd=ROOT,
        timeout=timeout,
    )
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout.splitlines()[-1])


def test_a_secure_round_over_slow_links_takes_a_round_trip_for_each_step():
    found = bench("latency", "--workers", 3, "--round-trip-ms", 20, "--rounds", 2, "--repeats", 1)
    assert found["round_s"] >= 5 * 0.02


def test_a_compressed_masked_round_takes_two_bytes_a_value_up_and_one_down():
    values = 2_000_000  # the delta of a small model would travel as base64
    cost = run_over_links("transformer", megabytes=8, rounds=2, compression=True)
    assert cost.first.down_bytes == pytest.approx(4 * values, rel=0.1)
    assert cost.later.down_bytes == pytest.approx(values, rel=0.1)
    assert cost.later.up_bytes == pytest.approx(2 * values, rel=0.1)
    seconds_on_link = 8 * cost.later.total_bytes / 100e6
    assert cost.later.seconds > seconds_on_link


def test_a_compressed_masked_job_learns_from_small_uploads():
    digits = bench("compression", "digits-4", "--seeds", 1)
    assert digits["upload_ratio"] < 0.1
    assert digits["compressed"]["accuracy"] > 0.85


@pytest.mark.studies
def test_a_study_survives_random_faults():
    if os.geteuid() != 0:
        leave_out("only root mounts file systems")
    found = bench("soak", "--rounds", 100, "--faults", 8, timeout=1800)
    assert (
        found["completed"],
        found["models_checked"],
        found["models_wrong"],
        found["sites_with_final_model"],
    ) == (True, 101, 0, 4)
    assert found["further_approvals_needed"] == 0


def test_wire_needs_hardly_more_than_the_parameters():
    found = bench("wire", "--workers", 1, "--mb", 10)
    assert 1 <= found["up_ratio"] <= 1.01
    assert 1 <= found["down_ratio"] <= 1.01


@pytest.mark.parametrize(
    ("options", "breaks"), [([], 30), (["--nginx", "--break-mb", 0], 0)], ids=["breaks", "nginx"]
)
def test_a_breaking_link_or_a_proxy_s_limit_costs_at_most_a_tenth_more_bytes(options, breaks):
    found = bench("resume", *options)
    assert found["same_model"]
    assert found["breaks"] >= breaks
    assert found["requests"] > 30
    assert 1 <= found["link_ratio"] <= 1.1
    assert 1 <= found["socket_ratio"] <= 1.1
    assert (found["control"]["requests"], found["control"]["link_ratio"]) == (
        2,
        pytest.approx(1, abs=0.001),
    )


@pytest.mark.parametrize("workers", [2, 17], ids=["real workers", "simulated workers"])
def test_memory_costs_at_most_two_models(workers):
    found = bench("memory", "--workers", workers, "--mb", 20)
    assert found["base_mb"] < found["peak_mb"] < found["base_mb"] + 2 * 20 + 64


@pytest.mark.parametrize("kind", ["plain", "masked"])
def test_the_coordinator_holds_no_large_model(kind):
    found = bench("large-model", kind, "--workers", 6, "--mb", 200, "--limit-mb", 0)
    assert found["peak_mb"] < 350, "the sums alone have 400 MB"


def test_a_worker_holds_no_model_for_its_script():
    found = bench("standstill", "--mb", 100, "--repeats", 1, "--evaluate")
    assert found["standstill_s"] > 0
    assert found["worker_models"] < 0.3


def test_outages_leave_the_model_as_it_is():
    found = bench("outages", "--seeds", 1, timeout=1200)
    assert found["same_model"]
    assert found["wasted"] < 0.05


def test_scale_costs_no_thread_per_worker():
    found = bench("scale", "--workers", 150, "--rounds", 1, "--repeats", 1)
    assert found["threads"] < 30
    assert found["descriptors"] < 2 * 150 + 100
    assert found["cost_ratio"] > 0


def test_masks_cost_few_bytes():
    found = bench("masks", "--mb", 1, "--repeats", 1)
    assert found["compressed"]["masks_s"] > 0
    assert 0.49 < found["compressed"]["bytes_ratio"] < 0.5
    assert 1.24 < found["full"]["bytes_ratio"] < 1.25


def test_no_process_grows_with_the_number_of_rounds():
    found = bench("history-memory", "--workers", 1, "--rounds", 10)
    for process in ("run", "coordinator", "resume", "report", "report_without_plots"):
        assert found[process]["short_mb"] > 0
        assert found[process]["growth_mb"] <= 20


def test_the_coordinator_holds_no_model_that_it_publishes_or_restores():
    if find_seaweedfs() is None:
        leave_out("SeaweedFS needs micromamba, or weed on the PATH")
    found = bench("bucket-memory", "--mb", 400)
    assert max(found["peak_mb"], found["restore_peak_mb"], found["download_peak_mb"]) < 400
    assert (found["parts"], found["parts_sent_again"]) == (24, 1)
