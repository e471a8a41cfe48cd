"""The benches run and say what they promise to say.

What they measure is for docs/benchmarks.md; no time is asserted here.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from bench.harness.figures import cpu_seconds
from bench.network.slow_link import run_over_links
from support.limits import HANG_SECONDS
from support.programs import leave_out
from support.seaweedfs import find_seaweedfs

pytestmark = pytest.mark.linux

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


@pytest.mark.long
@pytest.mark.parametrize("tls", [[], ["--tls"]], ids=["plain", "TLS"])
def test_round(tls):
    found = bench("round", "--workers", 2, "--mb", 1, "--rounds", 3, "--repeats", 1, *tls)
    assert {
        "ratio",
        "ratio_min",
        "ratio_max",
        "round_s",
        "control_s",
        "fsync_s",
        "ratio_durable",
        "peak_rss_mb",
        "machine",
    } <= found.keys()
    assert (found["workers"], found["mb"], found["tls"], found["repeats"]) == (2, 1.0, bool(tls), 1)
    assert 0 < found["ratio"] < found["ratio_durable"]
    assert found["fsync_s"] > 0


@pytest.mark.long
def test_a_secure_round_over_slow_links_takes_a_round_trip_for_each_step():
    found = bench("latency", "--workers", 3, "--round-trip-ms", 20, "--rounds", 2, "--repeats", 1)
    assert found["round_s"] >= 5 * 0.02


@pytest.mark.long
def test_a_compressed_masked_round_takes_two_bytes_a_value_up_and_one_down():
    values = 2_000_000  # the delta of a small model would travel as base64
    cost = run_over_links("transformer", megabytes=8, rounds=2, compression=True)
    assert cost.first.down_bytes == pytest.approx(4 * values, rel=0.1)
    assert cost.later.down_bytes == pytest.approx(values, rel=0.1)
    assert cost.later.up_bytes == pytest.approx(2 * values, rel=0.1)
    seconds_on_link = 8 * cost.later.total_bytes / 100e6
    assert cost.later.seconds > seconds_on_link


@pytest.mark.long
def test_a_compressed_masked_job_learns_from_small_uploads():
    digits = bench("compression", "digits-4", "--seeds", 1)
    assert digits["upload_ratio"] < 0.1
    assert digits["compressed"]["accuracy"] > 0.85


@pytest.mark.slow
def test_the_cpu_time_of_a_process_includes_a_child_that_has_ended():
    """A worker may exit before the last reading, which would make a difference negative."""
    spin = "import time\nwhile time.process_time() < 0.2: pass"
    before = cpu_seconds([os.getpid()])
    subprocess.run([sys.executable, "-c", spin], check=True, timeout=HANG_SECONDS)
    assert cpu_seconds([os.getpid()]) - before > 0.15  # the readings are rounded to ticks


@pytest.mark.long
def test_against_another_checkout():
    found = bench("against", ROOT, "--workers", 2, "--rounds", 3, "--repeats", 2)
    assert 0 < found["cpu_ratio_min"] <= found["cpu_ratio"] <= found["cpu_ratio_max"]


@pytest.mark.long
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


@pytest.mark.long
def test_wire_needs_hardly_more_than_the_parameters():
    found = bench("wire", "--workers", 1, "--mb", 10)
    assert 1 <= found["up_ratio"] <= 1.01
    assert 1 <= found["down_ratio"] <= 1.01


@pytest.mark.long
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


@pytest.mark.slow
@pytest.mark.parametrize("workers", [2, 17], ids=["real workers", "simulated workers"])
def test_memory_costs_at_most_two_models(workers):
    found = bench("memory", "--workers", workers, "--mb", 20)
    assert found["base_mb"] < found["peak_mb"] < found["base_mb"] + 2 * 20 + 64


@pytest.mark.long
@pytest.mark.parametrize("kind", ["plain", "masked"])
def test_the_coordinator_holds_no_large_model(kind):
    found = bench("large-model", kind, "--workers", 6, "--mb", 200, "--limit-mb", 0)
    assert found["peak_mb"] < 350, "the sums alone have 400 MB"


@pytest.mark.long
@pytest.mark.torch
def test_a_worker_holds_no_model_for_its_script():
    found = bench("standstill", "--mb", 100, "--repeats", 1, "--evaluate")
    assert found["standstill_s"] > 0
    assert found["worker_models"] < 0.3


@pytest.mark.long
def test_outages_leave_the_model_as_it_is():
    found = bench("outages", "--seeds", 1, timeout=1200)
    assert found["same_model"]
    assert found["wasted"] < 0.05


@pytest.mark.slow
def test_scale_costs_no_thread_per_worker():
    found = bench("scale", "--workers", 150, "--rounds", 1, "--repeats", 1)
    assert found["threads"] < 30
    assert found["descriptors"] < 2 * 150 + 100
    assert found["cost_ratio"] > 0


@pytest.mark.long
def test_masks_cost_few_bytes():
    found = bench("masks", "--mb", 1, "--repeats", 1)
    assert found["compressed"]["masks_s"] > 0
    assert 0.49 < found["compressed"]["bytes_ratio"] < 0.5
    assert 1.24 < found["full"]["bytes_ratio"] < 1.25


@pytest.mark.long
def test_start():
    found = bench("start", "--workers", 2, "--repeats", 1)
    assert found["start_s"] > 0
    assert found["ratio"] > 0


@pytest.mark.long
def test_memory_growth_says_what_grew():
    found = bench("memory-growth", "--workers", 2, "--minutes", 0.1)
    assert found["rounds"] > 3
    assert {"rss_mb_growth", "descriptors_growth", "threads_growth"} <= found.keys()


@pytest.mark.long
def test_history_memory_sees_each_process():
    found = bench("history-memory", "--workers", 1, "--rounds", 10)
    for process in ("run", "coordinator", "resume", "report", "report_without_plots"):
        assert found[process]["short_mb"] > 0
        assert found[process]["growth_mb"] <= 20


@pytest.mark.long
def test_the_coordinator_holds_no_model_that_it_publishes_or_restores():
    if find_seaweedfs() is None:
        leave_out("SeaweedFS needs micromamba, or weed on the PATH")
    found = bench("bucket-memory", "--mb", 400)
    assert max(found["peak_mb"], found["restore_peak_mb"], found["download_peak_mb"]) < 400
    assert (found["parts"], found["parts_sent_again"]) == (24, 1)


@pytest.mark.long
def test_against_runs_the_code_of_the_other_checkout(tmp_path):
    (tmp_path / "fedcore").mkdir()
    (tmp_path / "fedcore/_kernels.so").touch()
    (tmp_path / "fedcore/__init__.py").write_text("raise SystemExit('marker')")
    with pytest.raises(AssertionError, match="marker"):
        bench("against", tmp_path)
