"""The answer to "can it be resumed?" agrees with what a coordinator then does."""

from contextlib import nullcontext

import pytest

from fedcore.runs.continuation import RunMismatchError, check_same_run, find_resumption
from fedcore.runs.state import RunState
from fedcore.spec.loading import load_job
from fedcore.strategy import Done, Request, Strategy
from support.events import make_event
from tests.reference import harness
from tests.reference.jobs import BASE, STOP_EARLY, Faults, Scenario


class Once(Strategy):
    def request(self, state, round):  # noqa: A002
        return Request("train", state)

    def update(self, state, replies):
        return Done(state, "converged")


@pytest.mark.parametrize(
    ("options", "answer"),
    [
        ({}, "NeedsMoreRounds"),
        (STOP_EARLY | {"evaluation.metric": "loss"}, "NeedsChange"),
        ({"strategy.entrypoint": f"{__name__}:Once"}, "Impossible"),
    ],
)
def test_more_rounds_are_advised_exactly_if_they_continue_the_run(tmp_path, options, answer):
    job = {
        "rounds": 5,
        "workers.replicas": 2,
        "task.entrypoint": BASE["task.entrypoint"],
        "task.parameters": {"traits": "", "odd": ""},
    }
    harness.run_job(Scenario(0, job | options, Faults()), tmp_path)
    assert find_resumption(tmp_path / "run").reason == answer

    job = load_job(tmp_path / "run/job.yaml")
    longer = job.model_copy(update={"spec": job.spec.model_copy(update={"rounds": 9})})
    with nullcontext() if answer == "NeedsMoreRounds" else pytest.raises(RunMismatchError):
        check_same_run(longer, tmp_path / "run")


def test_attempt_numbers_that_a_stop_has_skipped_are_no_restarts():
    events = [
        make_event("worker_registered", worker="old", attempt=1, resume=0),
        make_event("worker_registered", worker="old", attempt=3, resume=1),
        make_event("worker_registered", worker="added", attempt=3, resume=1),
    ]
    assert RunState.of(events).worker_restarts == 1
