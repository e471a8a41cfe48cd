"""One worker was taken over: its attacker knows all that a worker is given, and tries to decide the
job alone.
"""

from __future__ import annotations

import contextlib
import xmlrpc.client

import pytest
from safetensors.numpy import save

from support.coordinator import Worker, model, start_coordinator, stop_coordinator, token_of
from support.waiting import eventually

pytestmark = pytest.mark.integration

JOB = """\
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata: {name: insider}
spec:
  rounds: 1
  task: {entrypoint: "nobody:imports_it"}
  evaluation: {everyRounds: 0}
  quorum: {percent: 60, roundTimeoutSeconds: 100, graceSeconds: 100}
  workers: {replicas: 3}
"""
ATTACKER = "worker=worker-0"


@pytest.fixture
def start(tmp_path):
    """Start the coordinator, again if it was killed, in the same run directory."""
    started = []

    def start(job=JOB):
        started.append(start_coordinator(tmp_path, job))
        return started[-1]

    yield start
    for coordinator in started:
        stop_coordinator(coordinator)


def refused(coordinator, **claims):
    """Register with the attacker's token and these claims; return why that was refused."""
    with pytest.raises(xmlrpc.client.Fault) as fault:
        Worker(coordinator, 0).register(**{"token": token_of(0), **claims})
    return fault.value.faultString


def logged(coordinator, event):
    eventually(lambda: any(f" {event} " in line and ATTACKER in line for line in coordinator.log))


def finish(workers):
    """Take part as honest workers do, until the job has succeeded."""
    for worker in workers:
        task = worker.task()
        if task["kind"] == "init":
            assert worker.deliver(0, "", save(model())) == "accepted"
            task = worker.task()
        assert task["kind"] == "train"
        assert worker.deliver(1, task["base"]["id"], save(model(1.0))) == "accepted"


@pytest.mark.parametrize(
    "claims",
    [
        pytest.param({"index": 1, "name": "worker-1"}, id="another slot"),
        pytest.param({"index": 1}, id="another index"),
        pytest.param({"name": "worker-1"}, id="another name"),
        pytest.param({"attempt": 2}, id="a later attempt of its own slot"),
        pytest.param(
            {"index": 1, "name": "worker-1", "attempt": 99}, id="a later attempt of another slot"
        ),
        pytest.param(
            {"index": 1, "name": "worker-1", "token": token_of(0).replace("worker-0", "worker-1")},
            id="a token made over",
        ),
    ],
)
def test_nobody_takes_a_slot_that_is_not_its_own(start, claims):
    coordinator = start()
    assert refused(coordinator, **claims).startswith("unauthorized")
    assert coordinator.progress()["registered"] == 0
    if "token" not in claims:
        logged(coordinator, "registration_refused")


def test_nobody_is_locked_out_over_a_restart(start):
    coordinator = start()
    for index in range(3):
        refused(coordinator, index=index, name=f"worker-{index}", attempt=1_000_000)
    Worker(coordinator, 0).register(instance="of the attacker")
    honest = [Worker(coordinator, index).register() for index in (1, 2)]
    assert Worker(coordinator, 0).task
    stop_coordinator(coordinator)
    coordinator = start()
    Worker(coordinator, 0).register(attempt=2)  # its pod was replaced
    honest = [Worker(coordinator, index).register(attempt=index) for index in (1, 2)]
    assert refused(coordinator, instance="of the attacker").startswith("replaced")
    assert {worker.rpc.fedcore.status(worker.session)["registered"] for worker in honest} == {3}


def test_no_slot_outvotes_the_others_by_its_samples(start):
    coordinator = start(JOB.replace("replicas: 3", "replicas: 3, maxSamples: 1000"))
    for claim in ("samples", "eval_samples"):
        assert "maxSamples" in refused(coordinator, **{claim: 2**29 - 1})
    logged(coordinator, "registration_refused")
    attacker, honest, _ = (Worker(coordinator, index).register(samples=1000) for index in range(3))
    assert attacker.task()["kind"] == "init"
    assert attacker.deliver(0, "", save(model())) == "accepted"
    base = honest.task()["base"]["id"]
    _, answer = attacker.put(1, base, save(model(9.0)))
    assert attacker.submit(1, base, answer["upload"], samples=1001)["reason"].startswith("samples")


def test_no_slot_keeps_the_others_out_by_its_fingerprint(start):
    coordinator = start()
    Worker(coordinator, 0).register(fingerprint="made up")
    honest = [Worker(coordinator, index) for index in (1, 2)]
    with pytest.raises(xmlrpc.client.Fault, match="busy"):
        honest[0].register(fingerprint="right")
    for worker in reversed(honest):
        worker.register(fingerprint="right")
    assert refused(coordinator, fingerprint="made up").startswith("bad_request")
    logged(coordinator, "worker_left")
    finish(honest)


def test_refused_first_weights_send_the_next_worker_to_make_them(start):
    coordinator = start()
    attacker, *honest = (Worker(coordinator, index).register() for index in range(3))
    assert attacker.task()["kind"] == "init"
    assert attacker.put(0, "", b"\xff" * 4096)[0] == 422
    logged(coordinator, "first_weights_refused")
    assert honest[0].task()["kind"] == "init"
    assert attacker.put(0, "", save(model(9.0)))[0] == 409
    finish(honest)


def test_no_slot_holds_all_upload_slots(start):
    """It registers again for each upload.

    Each ends the one before, so that the others' slots stay free.
    """
    coordinator = start()
    attacker, *honest = (Worker(coordinator, index).register() for index in range(3))
    assert attacker.task()["kind"] == "init"
    assert attacker.deliver(0, "", save(model())) == "accepted"
    base = honest[0].task()["base"]["id"]
    with contextlib.ExitStack() as stack:
        held = []
        for _ in range(9):
            attacker.register()
            held.append(stack.enter_context(coordinator.connect()))
            head = (
                "PUT /v1/uploads/1 HTTP/1.1\r\nHost: x\r\n"
                f"Authorization: Bearer {attacker.session}\r\nFedcore-Base: {base}\r\n"
            )
            held[-1].sendall(
                f"{head}Content-Length: 2000000\r\nExpect: 100-continue\r\n\r\n".encode()
            )
            assert held[-1].recv(100).startswith(b"HTTP/1.1 100"), "it has a slot"
        for sock in held[:-1]:
            with contextlib.suppress(ConnectionResetError):
                assert sock.recv(100) == b"", "it was closed, not answered"
        logged(coordinator, "upload_replaced")
        finish(honest)
