"""An update counts only with the state behind it, although that is saved during the upload."""

import numpy as np
import pytest

from fedcore.protocol.messages import STATE_NOT_SAVED
from support.markers import long_except
from tests.reference.power_cuts.history import (
    ROUNDS,
    UNIT,
    VICTIM,
    WORKERS,
    PowerCutHistory,
    initial_state,
    take_step,
)

TASKS = ["plain", "masked", "private", "site", "site masked", "site masked private"]
SCRIPTS = ["script", "script masked", "script site"]


def expected_weights(members):
    """Return ``w`` after FedAvg, given the workers whose updates have counted in each round."""
    w = np.zeros(8, np.float32)
    momenta = [initial_state()["momentum"] for _ in range(WORKERS)]
    for counted in members.values():
        steps = [take_step(index, w, momenta[index]) for index in counted]
        w = w + UNIT * sum(steps) / len(counted)
    return w


def check(history):
    record = history.play()
    assert not history.problems
    assert record.summary is not None, "the job has not ended"
    assert record.summary["phase"] == "Succeeded", record.summary["message"]

    # 1. The model is that of a job without faults, in which the same updates count.
    attempts = record.model["attempts"]
    members = {number: np.flatnonzero(attempts[number]) for number in range(1, ROUNDS + 1)}
    members = {number: counted for number, counted in members.items() if len(counted)}
    assert record.model["w"].tobytes() == expected_weights(members).tobytes()

    # 2. Each state comes from the very trainings whose updates have counted.
    assert VICTIM in history.final_states or not history.needs_all
    for index, state in history.final_states.items():
        for number, counted in members.items():
            assert state["attempts"][number] * UNIT / len(counted) == attempts[number, index]

    # 3. Only a site or a private worker sits a round out, and only if the job can spare it.
    declines = {event["reason"] for event in record.events if event["event"] == "update_declined"}
    if history.needs_all or not history.answers_only_once:
        assert STATE_NOT_SAVED not in declines
    # Otherwise an update is missing only if it was late, or has dropped out of a masked sum.
    may_be_missing = declines or history.is_late or "masked" in history.kind
    if history.needs_all or not may_be_missing:
        assert all(len(counted) == WORKERS for counted in members.values())
    # A private training that is cut off before it has an answer is charged again.
    if "private" not in history.kind:
        assert len(members) == ROUNDS


@pytest.mark.integration
@pytest.mark.parametrize("kind", TASKS)
@pytest.mark.parametrize("seed", long_except(range(60), [0]))
def test_a_task(kind, seed, tmp_path):
    check(PowerCutHistory(kind, seed, tmp_path))


@pytest.mark.fresh_process
@pytest.mark.long
@pytest.mark.parametrize("kind", SCRIPTS)
@pytest.mark.parametrize("seed", range(20))
def test_a_script(kind, seed, tmp_path):
    pytest.importorskip("torch")
    check(PowerCutHistory(kind, seed, tmp_path))
