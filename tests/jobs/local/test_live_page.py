"""The live page in a real browser, from the start of a run with faults to what is left when its
coordinator has ended.
"""

import os
import re
from pathlib import Path

import pytest

from support.browser import Tab
from support.runs import hold, release

pytestmark = pytest.mark.slow

JOB = """\
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata: {name: faults}
spec:
  rounds: 12
  task: {entrypoint: "fedcore.tasks.mnist:numpy_task"}
  workload: {policy: fixed}
  quorum: {percent: 60, graceSeconds: 0, lossGracePeriodSeconds: 20}
  workers: {replicas: 5}
  failurePolicy: {restartBackoffSeconds: 300}
"""


def test_the_page_names_the_causes_of_faults_the_end_and_where_the_results_are(runs, tmp_path):
    runs.job.write_text(JOB)
    faults = [part for index in (2, 3, 4) for part in ("--kill", f"worker-{index}@6")]
    process = runs.start(*faults, *hold(runs.folder, "fedcore.tasks.mnist:numpy_task", 6))
    address = runs.wait_for(process, "run_started").split("page=")[1].strip()
    with Tab(tmp_path / "browser", address) as tab:
        tab.wait_for(r"worker-2 is missing: killed \(exit 137\), restart 1 of 3 in 300 s")
        shown = tab.wait_for(
            "No quorum: 2 of 3 required workers are live; the job fails in [0-9]+ s"
        )
        assert "Degraded" in shown
        assert "Round 6 of 12" in shown
        for width in (400, 1400):
            for theme in ("light", "dark"):
                tab.picture(
                    Path(os.environ.get("FEDCORE_PICTURES", tmp_path))
                    / f"faults-{width}-{theme}.png",
                    width,
                    theme,
                )
        wide = tab.run(
            "document.documentElement.scrollWidth > document.documentElement.clientWidth"
        )
        tab.wait_for("Failed: QuorumLost after 5 rounds")
        release(runs.folder)
        ended = tab.wait_for("Failed: QuorumLost after 5 rounds", "The coordinator has ended")
        assert "there were too few workers for longer than quorum.lossGracePeriodSeconds" in ended
        assert "The results are in run, with the report in report.html." in ended
        assert "Round 6 of 12" in ended
        assert not wide
        assert tab.errors == []
        assert {url.split("?")[0] for url in tab.requests if url.startswith("http")} == {
            address,
            f"{address}news",
        }
    assert runs.finish(process).exit_code == 3


def test_the_page_stays_green_after_a_success_and_marks_the_best_round(runs, tmp_path):
    runs.job.write_text(JOB)
    process = runs.start(
        "--rounds", "2", "--workers", "1", *hold(runs.folder, "fedcore.tasks.mnist:numpy_task", 2)
    )
    address = runs.wait_for(process, "run_started").split("page=")[1].strip()
    with Tab(tmp_path / "browser", address) as tab:
        tab.wait_for("Round 2 of 2")
        release(runs.folder)
        tab.wait_for("Succeeded: 2 rounds", r"best 0\.\d+ in round [12]")
        assert runs.finish(process).exit_code == 0
        # It has noticed that the coordinator is gone, and tries again.
        while tab.requests.count(f"{address}news") < 2:
            tab.run("new Promise((resolve) => setTimeout(resolve, 50))")
        assert "The coordinator has ended" not in tab.text()
        red, green, _ = map(
            int,
            re.findall(
                r"\d+", tab.run("getComputedStyle(document.getElementById('end')).borderTopColor")
            ),
        )
        assert green > 2 * red
        assert (
            tab.run("document.querySelector('#metrics section').querySelectorAll('.best').length")
            == 1
        )
        assert tab.errors == []
