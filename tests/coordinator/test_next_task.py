"""The answer to an upload has the next task, if there is one, and its global model if that is
small.
"""

import json
from contextlib import closing

import pytest
from safetensors.numpy import save

from fedcore.client.transport.http import HttpClient
from fedcore.protocol.messages import MAX_ATTACHED_BYTES
from support.coordinator import JOB, Worker, model, start_coordinator, stop_coordinator

pytestmark = pytest.mark.long


@pytest.mark.parametrize(("values", "is_attached"), [(100, True), (MAX_ATTACHED_BYTES // 4, False)])
def test_a_small_model_comes_with_its_task_and_counts_as_sent(tmp_path, values, is_attached):
    coordinator = start_coordinator(
        tmp_path, JOB.replace("replicas: 2", "replicas: 1").replace("rounds: 2", "rounds: 4")
    )
    try:
        worker, body, wanted = (
            Worker(coordinator, 0).register(),
            save(model(values=values)),
            {"model": True, "wait_seconds": 5},
        )
        assert worker.task()["kind"] == "init"
        upload = worker.put(0, "", body)[1]["upload"]
        submitted = worker.rpc.fedcore.submit(
            worker.session, 0, {"base": "", "samples": 100, "upload": upload, "next": wanted}
        )
        base = submitted["task"]["base"]["id"]

        def upload_with(round_number, base, request):
            headers = {
                "Fedcore-Report": json.dumps({"base": base, "samples": 100}),
                "Fedcore-Next": json.dumps(request),
            }
            with closing(HttpClient(coordinator.url)) as client:
                return client.upload(
                    round_number,
                    base,
                    memoryview(save(model(round_number, values))),
                    worker.session,
                    headers,
                )

        reply = upload_with(1, base, wanted)
        assert (reply.result, reply.task.round) == ("accepted", 2)
        stored = (coordinator.run_dir / "versions" / "000001.safetensors").read_bytes()
        if is_attached:
            assert (submitted["attached"], submitted["weights"].data) == ("/v1/weights/0", body)
            assert (reply.attached, reply.weights) == ("/v1/weights/1", stored)
        else:
            assert ("weights" in submitted, reply.attached, reply.weights) == (False, None, b"")
        unasked = upload_with(2, reply.task.base.id, {"wait_seconds": 5})
        assert (unasked.task.round, unasked.attached) == (3, None)
        assert coordinator.events("round_opened")[2]["bytes_sent"] == is_attached * (
            len(body) + len(stored)
        )
    finally:
        stop_coordinator(coordinator)
