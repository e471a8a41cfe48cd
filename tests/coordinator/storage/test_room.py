"""What a job needs of the coordinator's disk and memory."""

import errno
import os
from unittest.mock import patch

import numpy as np
import pytest

from fedcore._util.files import array_store
from fedcore.aggregation.tensors.errors import InvalidResultError
from fedcore.aggregation.tensors.weights_file import encode_header
from fedcore.coordinator.assembly import choose_scheme
from fedcore.coordinator.storage import room
from fedcore.spec import Spec
from tests.coordinator.storage.test_lost_work import SECURE, assert_same_result
from tests.reference.harness import run_job
from tests.reference.jobs import Faults, Scenario, expand, nest

GB = 10**9
MODEL, _ = encode_header({"w": np.broadcast_to(np.float32(0), GB)})
"""A billion parameters."""


def make_spec(options):
    usual = {"task.entrypoint": "a:b", "rounds": 10, "workers.replicas": 4}
    return Spec.model_validate(nest(usual | options))


@pytest.mark.parametrize(
    ("options", "models"),
    [
        ({}, (5, 4, 0)),
        ({"rounds": 2, "workers.replicas": 2}, (3, 2, 0)),
        ({"workers.replicas": 100}, (5, 13, 2)),
        ({"workers.replicas": 100, "aggregation.algorithm": "trimmedmean"}, (5, 100, 0)),
        ({"aggregation.serverOptimizer": "nesterov"}, (10, 4, 0)),
        ({"aggregation.serverOptimizer": "fedadam"}, (15, 4, 0)),
        ({"transport.compression": True}, (6.25, 4, 0)),
        ({"privacy.unit": "client", "privacy.epsilon": 3}, (5, 4, 2)),
        (SECURE, (5, 5, 1.25)),
        (SECURE | {"workers.replicas": 5}, (5, 6.25, 3.25)),
    ],
    ids=str,
)
def test_the_disk_space_in_models_is_that_of_the_guide(options, models):
    needs = room.estimate_disk(choose_scheme(make_spec(options)), MODEL)
    assert [size / (4 * GB) for size in needs] == pytest.approx(models, abs=0.03)


def test_a_refusal_has_the_figures_and_the_field():
    room.check_room(choose_scheme(make_spec({})), MODEL, room.Room(37 * GB))
    with pytest.raises(room.NoRoomError, match=r"needs 36.0 GB .* 35.0 GB .*expand its claim"):
        room.check_room(choose_scheme(make_spec({})), MODEL, room.Room(35 * GB))


def test_only_a_strategy_needs_memory_for_the_model(tmp_path, monkeypatch):
    (tmp_path / "unlimited").write_text("max\n")
    (tmp_path / "limited").write_text("500000000\n")
    monkeypatch.setattr(room, "_MEMORY_LIMIT_FILES", list(tmp_path.iterdir()))
    room.check_room(choose_scheme(make_spec({})), MODEL, room.Room(1000 * GB))
    with pytest.raises(InvalidResultError, match=r"8.0 GB of memory .* 500.0 MB"):
        room.check_room(
            choose_scheme(make_spec({"strategy.entrypoint": "a:b"})), MODEL, room.Room(1000 * GB)
        )


@pytest.mark.long
@pytest.mark.parametrize("options", [{}, SECURE], ids=["plain", "secure"])
@pytest.mark.parametrize("failing_write", [1, 9])
def test_a_disk_that_fills_while_a_sum_is_written_ends_a_job_that_can_resume(
    tmp_path, options, failing_write
):
    def run(name):
        (tmp_path / name).mkdir(exist_ok=True)
        spec = expand({"workload.policy": "fixed", "workers.replicas": 4, **options})
        spec |= {"quorum.percent": 100, "task.parameters": {"traits": "personal", "odd": ""}}
        # With an odd seed, the sums are in a file.
        return run_job(Scenario(1, spec, Faults()), tmp_path / name)

    writes = []

    def write_until_full(*arguments, write=array_store._write):
        writes.append(arguments)
        if len(writes) >= failing_write:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        write(*arguments)

    with patch.object(array_store, "_write", write_until_full):
        failed = run("parts").summary
    assert failed["reason"] == "CheckpointFailed"
    assert "No space left on device" in failed["message"]
    assert_same_result(run("parts"), run("whole"))
