"""A run that continues with other code must give the result of a plain loop that switches to that
code in the recorded round.
"""

import json
import sys
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import pytest
from obstore.store import MemoryStore

from fedcore.coordinator.job_file import read_job_input
from fedcore.runs.continuation import RunCompleteError
from fedcore.strategy import Done, Request, Strategy
from fedcore.tasks import Trained
from tests.reference import harness
from tests.reference.jobs import Faults, Scenario, expand
from tests.strategy.test_jobs import SECURE, SIMULATED, SITES, ending

BUCKET = {"coordinator.checkpoint.url": "s3://bucket/run"}


@dataclass(frozen=True)
class Code:
    """What an edit may change."""

    initial: float = 1.0
    start: float = 2.0
    factor: float = 1.0
    step: float = 1.0
    fails_in: int = 0
    done_in: int = 0
    in_place: bool = False


CODE = Code()
NEW = Code(initial=3.0, start=5.0, factor=2.0, step=7.0)


class Task:
    def __init__(self, context):
        pass

    def samples(self):
        return 1

    def initial_weights(self, seed):
        return {"x": np.full(1, CODE.initial)}

    def train(self, weights, work):
        return Trained({"x": weights["x"] + CODE.step * work.config.get("factor", 1)}, 1)


class Scaled(Strategy):
    def start(self, weights):
        return {"x": weights["x"] * CODE.start, "requests": 0, "unused": np.zeros(1)}

    def request(self, state, round_number):
        state["requests"] += 1
        state["unused"] += CODE.in_place
        return Request(
            "train", {"x": state["x"]}, config={"factor": CODE.factor * state["requests"]}
        )

    def update(self, state, replies):
        if state["requests"] == CODE.fails_in:
            raise KeyError("typo")
        self.context.metrics["updates"] = state["requests"]
        return (
            Done(dict(replies))
            if state["requests"] == CODE.done_in
            else state | {"x": replies["x"]}
        )


def plain_loop(codes):
    x = codes[0].initial * codes[0].start
    for number, code in enumerate(codes, 1):
        x += code.step * code.factor * number
    return x


@pytest.fixture
def run(tmp_path, monkeypatch):
    store = MemoryStore()
    monkeypatch.setattr(harness, "new_store", lambda: store)

    def run(code, options=None, faults=None, *, rounds=5, strategy=True):
        monkeypatch.setattr(sys.modules[__name__], "CODE", code)
        monkeypatch.setattr(
            harness, "read_job_input", lambda path: replace(read_job_input(path), code=str(code))
        )
        own = {"strategy.entrypoint": f"{__name__}:Scaled"} if strategy else {}
        spec = expand(
            {
                **own,
                "task.entrypoint": f"{__name__}:Task",
                "task.parameters": {},
                "rounds": rounds,
                **(options or {}),
            }
        )
        return harness.run_job(Scenario(0, spec, faults or Faults()), tmp_path)

    return run


def changed_in(record):
    return [event["round"] for event in record.events if event["event"] == "code_changed"]


@pytest.mark.long
@pytest.mark.parametrize("failed", [1, 3])
@pytest.mark.parametrize(
    "options",
    [{}, SECURE, SIMULATED, BUCKET, BUCKET | SECURE],
    ids=["plain", "secure", "clients", "bucket", "both"],
)
def test_the_new_code_computes_all_of_the_round_that_failed(run, options, failed, tmp_path):
    assert ending(run(Code(fails_in=failed), options))[0] == "StrategyFailed"
    record = run(NEW, options)
    assert (ending(record)[0], changed_in(record)) == ("Completed", [failed])
    assert record.model["x"] == plain_loop([Code()] * (failed - 1) + [NEW] * (6 - failed))
    assert [
        line.partition(",")[0]
        for line in (tmp_path / "run/rounds.csv").read_text().splitlines()[-(6 - failed) :]
    ] == [str(number) for number in range(failed, 6)]
    evaluated = {
        event["version"]: event["metrics"]
        for event in record.events
        if event["event"] == "evaluated"
    }
    assert [evaluated[version]["updates"] for version in range(1, 6)] == [1, 2, 3, 4, 5]


@pytest.mark.long
@pytest.mark.parametrize("options", [{}, SECURE, SECURE | SITES], ids=["plain", "secure", "sites"])
def test_the_new_code_computes_the_rounds_that_are_added(run, options):
    run(Code(), options, rounds=2)
    record = run(NEW, options)
    assert (changed_in(record), record.model["x"]) == ([3], plain_loop([Code()] * 2 + [NEW] * 3))
    assert "rollbacks" not in record.summary
    assert (record.summary["coordinator_restarts"], record.summary["worker_restarts"]) == (0, 0)


@pytest.mark.integration
def test_sites_must_approve_a_second_sum_of_the_round(run):
    run(Code(fails_in=3), SECURE | SITES)
    record = run(NEW, SECURE | SITES, Faults(approved_rollback="1:3"))
    assert record.model["x"] == plain_loop([Code()] * 2 + [NEW] * 3)
    assert record.summary["rollbacks"] == [
        {"round": 2, "problem": "the sum of round 3 was discarded because the code has changed"}
    ]


def test_a_task_without_a_strategy_creates_the_initial_weights_again(run):
    assert run(Code(step=np.nan), strategy=False).summary["rounds_completed"] == 0
    assert run(NEW, strategy=False).model["x"] == NEW.initial + 5 * NEW.step


@pytest.mark.long
@pytest.mark.parametrize("failed", [1, 3])
@pytest.mark.parametrize("crash", range(6))
def test_a_restart_during_the_change_makes_no_difference(run, failed, crash):
    run(Code(fails_in=failed), SECURE)
    record = run(NEW, SECURE, Faults(coordinator_crashes={crash, 30 + crash}))
    assert (changed_in(record), record.model["x"]) == (
        [failed],
        plain_loop([Code()] * (failed - 1) + [NEW] * (6 - failed)),
    )
    assert len(record.summary["rollbacks"]) == 1


@pytest.mark.long
@pytest.mark.parametrize("failed", [1, 3])
@pytest.mark.parametrize("suffix", [".safetensors", ".optimizer", ".json"])
def test_a_checkpoint_survives_a_crash_while_it_is_replaced(run, failed, suffix, monkeypatch):
    options = {"coordinator.checkpoint.keep": 2}
    run(Code(fails_in=failed), options)

    def rename(path, target, rename=Path.rename):
        if Path(target).suffix == suffix:
            raise OSError("the disk is gone")
        return rename(path, target)

    with monkeypatch.context() as patch:
        patch.setattr(Path, "rename", rename)
        assert ending(run(NEW, options))[0] == "CheckpointFailed"
    record = run(NEW, options)
    assert record.model["x"] == plain_loop([Code()] * (failed - 1) + [NEW] * (6 - failed))
    assert "rollbacks" not in record.summary


def test_a_request_that_cannot_be_made_again_is_refused(run):
    run(Code(in_place=True), rounds=2)
    reason, message = ending(run(NEW))
    assert (reason, "in place" in message, "start a new run" in message) == (
        "StrategyFailed",
        True,
        True,
    ), message
    assert run(Code(in_place=True)).model["x"] == plain_loop([Code()] * 5)


def test_a_strategy_that_is_done_does_not_continue(run, tmp_path):
    run(Code(done_in=2))
    with pytest.raises(
        RunCompleteError, match="its strategy has completed; start a new run in another directory"
    ):
        run(NEW)
    assert json.loads((tmp_path / "run/summary.json").read_text())["rounds_completed"] == 2
