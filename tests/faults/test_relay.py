"""Relays between a real coordinator and real devices."""

from __future__ import annotations

import re
from pathlib import Path

import numpy as np
import pytest
import safetensors.numpy

from support import warm
from support.coordinator import FEDCORE, JOB, Coordinator, Worker, start_coordinator, stop_coordinator, token_of, until
from support.limits import HANG_SECONDS
from support.tls import certificate_files


class Plant:
    """A coordinator, and the processes that a test starts around it."""

    def __init__(self, folder, job):
        self.folder, self.processes, self.relays = folder, [], []
        self.coordinator = start_coordinator(folder, job)

    def start(self, command, url, index, *more, attempt=1):
        token, log = (self.folder / f"{len(self.processes)}.{suffix}" for suffix in ("token", "log"))
        token.write_text(token_of(index, attempt))
        words = [FEDCORE, command, "--coordinator", url, "--index", index, "--attempt", attempt, "--token-file", token, *more]
        with log.open("w") as errors:
            self.processes.append(warm.start(list(map(str, words)), stderr=errors))
        return self.processes[-1], log

    def worker(self, url, index, *more):
        self.start("worker", url, index, "--entrypoint", "drift_task:Contrary", "--job-dir", Path(__file__).parents[1] / "support", *more)

    def relay(self, devices, *more, attempt=1):
        """Start worker 0 as a relay, and return it as the coordinator of its devices."""
        serving = ["--devices", devices, "--host", "127.0.0.1", "--port", 0, "--token-key", self.folder / "token.key"]
        process, log = self.start("relay", self.coordinator.url, 0, *serving, "--state-dir", self.folder, *more, attempt=attempt)
        until(lambda: " listening " in log.read_text() or process.poll() is not None)
        found = re.search(r"url=https?://127.0.0.1:(\d+)", log.read_text())
        self.relays.append(Coordinator(process, self.folder / "worker-0" / "devices", int(found[1]) if found else 0, 0))
        return self.relays[-1]

    def result(self):
        assert self.coordinator.process.wait(timeout=HANG_SECONDS) == 0
        return safetensors.numpy.load_file(self.coordinator.run_dir / "model.safetensors")["w"]

    def samples(self):
        return [one["samples"] for one in self.coordinator.events("update") if (one["worker"], one["result"]) == ("worker-0", "accepted")]

    def close(self):
        for relay in self.relays:
            self.coordinator.proxies += relay.proxies
        stop_coordinator(self.coordinator)
        for process in self.processes:
            process.kill()
            process.wait()
        for log in sorted(self.folder.glob("*.log")):
            print(log.read_text())


@pytest.fixture
def plant(tmp_path):
    started = []

    def start(replicas, more="", quorum="percent: 100"):
        started.append(Plant(tmp_path, JOB.replace("replicas: 2", f"replicas: {replicas}").replace("percent: 100", quorum) + more))
        return started[-1]

    yield start
    for one in started:
        one.close()


def answer(worker, value, kind="train"):
    """Answer the next task with two weights of this value, and return the task."""
    task = worker.task()
    assert task["kind"] == kind
    assert worker.deliver(task["round"], task.get("base", {}).get("id", ""), weights(value)) == "accepted"
    return task


def weights(value):
    return safetensors.numpy.save({"w": np.full(2, value, np.float32)})


@pytest.mark.smoke
def test_devices_count_as_if_they_were_workers_of_a_masked_job(plant):
    job = plant(3, "  security: {secureAggregation: {mode: required}}\n")
    files = certificate_files(job.folder / "tls")
    relay = job.relay(2, *files.flags)
    for index in range(2):
        job.worker(f"https://localhost:{relay.port}", index, "--ca-file", files.ca)
        job.worker(job.coordinator.url, index + 1)
    step = (100 - 10 * 101 - 10 * 101 + 102) / 404
    np.testing.assert_allclose(job.result(), [2 * 3 * step, 2 * 4 * step], rtol=1e-6)
    assert job.samples() == [201, 201]
    assert [one["samples"] for one in job.coordinator.events("evaluated")] == [40] * 3, "the initial model, and that of each round"
    assert [process.wait(timeout=HANG_SECONDS) for process in job.processes] == [0] * 5


@pytest.mark.slow
def test_a_device_that_comes_late_and_a_relay_that_is_killed(plant):
    job, patient = plant(1), ("--quorum-percent", 50, "--grace-seconds", 60)
    relay = job.relay(2, *patient)
    first = Worker(relay, 0).register()
    answer(first, 0, "init")
    assert first.task()["round"] == 1
    second = Worker(relay, 1).register()
    assert answer(second, 2)["seed"] != answer(first, 4)["seed"]
    task = answer(first, 99)
    assert safetensors.numpy.load(second.rpc.fedcore.weights(second.session, task["base"]["version"]).data)["w"].tolist() == [3, 3]
    assert [one["samples"] for one in job.coordinator.events("worker_registered")] == [100, 200]
    relay.process.kill()
    relay.process.wait()
    relay = job.relay(2, attempt=2)
    devices = [Worker(relay, index).register(tasks=["train", "finish"]) for index in range(2)]
    assert [answer(device, 5 + device.index)["base"] for device in devices] == [task["base"]] * 2
    for device, problem in zip(devices, ("", "patient 7"), strict=True):
        last = device.task()
        assert last["kind"] == "finish"
        device.rpc.fedcore.submit(device.session, 2, {"base": last["base"]["id"], "declined": problem})
    assert [device.task()["reason"] for device in devices] == ["Completed"] * 2
    assert (job.result().tolist(), job.samples()) == ([5.5, 5.5], [100, 200])
    assert [one["reason"] for one in job.coordinator.events("finish_failed")] == ["failed on devices; see the relay's log"]


@pytest.mark.slow
def test_a_round_that_closes_without_the_relay_is_forgotten(plant):
    job = plant(2, quorum="percent: 50, graceSeconds: 0")
    relay = job.relay(2, "--max-norm", 50)
    first, second = (Worker(relay, index).register() for index in range(2))
    answer(first, 0, "init")
    task = answer(first, 30)
    assert second.put(1, task["base"]["id"], weights(99))[1]["result"] == "rejected"
    other = Worker(job.coordinator, 1).register()
    answer(other, 1)
    other.rpc.fedcore.leave(other.session, "left")
    until(lambda: second.rpc.fedcore.heartbeat(second.session, 1, 0.5, 5.0)["superseded"])
    assert [answer(first, 2)["round"], answer(second, 4)["round"]] == [2, 2]
    assert job.result().tolist() == [3, 3]


@pytest.mark.slow
def test_a_device_cannot_download_the_mean(plant):
    job = plant(2)
    device = Worker(job.relay(1), 0).register()
    Worker(job.coordinator, 1).register()
    answer(device, 0, "init")
    answer(device, 1)
    until(job.samples)
    asking = f"GET /v1/weights/%d HTTP/1.1\r\nHost: relay\r\nAuthorization: Bearer {device.session}\r\n\r\n".encode()
    assert [device.coordinator.raw(asking % version) for version in (0, 1)] == [200, 404]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("more", "exit_code", "told"),
    [("", 1, "its devices have failed: StartupDeadlineExceeded"), ("  privacy: {epsilon: 3}\n", 2, "passes the work on to its devices")],
)
def test_the_coordinator_learns_why_a_relay_ends(plant, more, exit_code, told):
    job = plant(2, more, "percent: 50")
    assert job.relay(2, "--startup-deadline-seconds", 1).process.wait(timeout=HANG_SECONDS) == exit_code
    assert job.coordinator.events("worker_left")[0]["reason"].endswith(told)
