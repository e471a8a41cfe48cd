"""The commands about runs on this machine, while one runs and after it was stopped."""

from __future__ import annotations

import pytest

from support.runs import hold, release

pytestmark = pytest.mark.long


def test_a_run_is_listed_explained_watched_and_stopped(runs):
    assert runs.run("--rounds", "1000", "--detach").stdout == "run\n"
    watching = runs._start("watch", "run")
    runs.wait_for(watching, "round_closed")
    second = runs.run()
    assert second.exit_code == 2
    assert "locked: another run is using it" in second.stderr
    listed = runs.command("list", ".")
    assert listed.stdout.splitlines()[1].split()[:2] == ["run", "Running"]
    told = runs.command("why", "run")
    assert told.stdout.startswith("run is running, and has completed "), told.stderr
    assert len(runs.children()) == 7, "the coordinator, and three workers with their watchdogs"
    assert "[worker-1] " in runs.command("logs", "run", "--role", "worker", "--index", "1").stdout
    assert runs.command("resume", "run").stderr.startswith("error: run has not ended")
    assert runs.command("watch", "run", "--timeout", "0").exit_code == 124

    stopped = runs.command("stop", "run")
    assert stopped.stdout.startswith("Stopped run."), stopped.stderr
    watched = runs.finish(watching)
    assert watched.exit_code == 130
    assert "✖ Interrupted" in watched.stdout
    assert runs.command("list", ".").stdout.splitlines()[1].split()[1] == "Interrupted"
    assert "Continue the job: `fedcore resume run`" in runs.command("why", "run").stdout
    assert runs.command("stop", "run").stdout == "run is not running.\n"


def test_why_says_for_whom_a_round_waits(runs):
    process = runs.start("-v", *hold(runs.folder, "steps_task:task", 2))
    runs.wait_for(process, "round_opened round=2")
    told = " ".join(runs.command("why", "run").stdout.split())
    release(runs.folder)
    assert runs.finish(process).exit_code == 0
    assert "Round 2 is 0 % done" in told
    assert "it waits for worker-0 (0 %" in told
    assert "the last round ends in about" in told


def test_a_missing_run_is_a_clear_error(runs):
    for command in ("why", "logs", "watch", "stop"):
        done = runs.command(command)
        assert (done.exit_code, done.stderr) == (
            2,
            "error: no run found in runs/; `fedcore run` starts one\n",
        )
