"""What is seen in a pod."""

from __future__ import annotations

import pytest

from fedcore.jobs.kubernetes.pods import summarize_pods
from support.fedjob_objects import UID, ended, pod, state, up


@pytest.mark.parametrize(
    ("raw", "fields"),
    [
        pytest.param(
            up(3, 2),
            {"index": 3, "attempt": 2, "ready": True, "started": True, "role": "worker"},
            id="ready",
        ),
        pytest.param(up(), {"index": None, "role": "coordinator"}, id="the coordinator"),
        pytest.param(pod(0), {"started": False, "over": False}, id="on its way"),
        pytest.param(ended(0), {"over": True, "started": True}, id="ended"),
        pytest.param(pod(0, phase="Failed", reason="Evicted"), {"over": True}, id="evicted"),
        pytest.param(
            state(0, running={"startedAt": "x"}),
            {"started": True, "ready": False},
            id="runs and is not registered",
        ),
    ],
)
def test_a_pod_as_it_is_seen(raw, fields):
    (seen,) = summarize_pods([raw], UID)
    assert {name: getattr(seen, name) for name in fields} == fields


def test_ignores_pods_of_other_owners():
    strange = pod(0)
    strange["metadata"]["labels"] = {}
    assert summarize_pods([strange, up(uid="another")], UID) == ()
