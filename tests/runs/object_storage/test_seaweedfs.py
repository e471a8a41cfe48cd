"""Real processes with a real S3 server."""

import hashlib
import json
import os
import select
import shutil
import signal
import socket
import subprocess
import threading
from contextlib import ExitStack, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from socketserver import BaseRequestHandler, ThreadingTCPServer
from urllib.parse import urlsplit

import pytest

from fedcore.cli.main import app
from fedcore.jobs.local.runs import find_or_copy_run
from fedcore.protocol.run_files import EVENTS, MODEL, SUM, SUMMARY
from fedcore.runs.object_storage.bucket import Bucket
from fedcore.runs.object_storage.errors import BucketError, BucketUnavailableError
from fedcore.runs.object_storage.manifest import PARTS, Manifest
from support.coordinator import FEDCORE
from support.json_lines import read_json_lines
from support.limits import HANG_SECONDS
from support.messenger import Transcript
from support.ports import free_port
from support.runs import JOB, TASK, Runs
from support.waiting import eventually

SPEC = {
    **JOB["spec"],
    "rounds": 12,
    "task": {"entrypoint": "drift_task:task", "parameters": {"seconds": "0.1", "values": "5000"}},
    "aggregation": {"serverOptimizer": "fedadam"},
    "security": {"secureAggregation": {"mode": "required"}},
}


@pytest.fixture
def local(tmp_path):
    shutil.copy(TASK, tmp_path)
    made = Runs(tmp_path)
    yield made
    made.kill()


@pytest.mark.long
def test_a_run_continues_on_another_machine_and_is_read_from_the_bucket(
    local, url, tmp_path, monkeypatch, capsys
):
    fields = {
        "spec.workers.replicas": 1,
        "spec.task.parameters.seconds": 0,
        "spec.coordinator.checkpoint.url": url,
    }
    first = local.run(fields | {"spec.rounds": 1})
    assert first.exit_code == 0, first.stderr
    second = local.run(fields | {"spec.rounds": 2}, run_dir=tmp_path / "second")
    assert second.exit_code == 0, second.stderr
    assert second.summary["run_id"] == first.summary["run_id"]
    assert [event["round"] for event in second.named("round_opened")] == [1, 2]
    bucket = Bucket(url, 60)
    assert hashlib.sha256(bucket.get(MODEL)[0]).hexdigest() == second.model != first.model
    assert json.loads(bucket.get(SUMMARY)[0])["rounds_completed"] == 2
    assert set(bucket.keys(PARTS)) == Manifest.read(bucket)[0].keys

    monkeypatch.chdir(tmp_path)
    app(["why", url], standalone_mode=False)
    assert "2 of 2 rounds" in " ".join(capsys.readouterr().out.split())
    copy = find_or_copy_run(url, Transcript())
    assert copy == find_or_copy_run(url, Transcript())
    for name in (MODEL, "best.safetensors", EVENTS):
        assert (copy / name).read_bytes() == (second.run_dir / name).read_bytes()


@pytest.mark.long
def test_errors_say_what_is_wrong(url, monkeypatch):
    with pytest.raises(BucketError, match="s3://nowhere/run: NoSuchBucket"):
        Manifest.read(Bucket("s3://nowhere/run", 60))
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
    with pytest.raises(BucketError, match=r"access is denied \(SignatureDoesNotMatch"):
        Manifest.read(Bucket(url, 60))
    monkeypatch.setenv("AWS_ENDPOINT_URL", "http://127.0.0.1:1")
    with pytest.raises(BucketUnavailableError, match=r"is unavailable: .*127.0.0.1:1"):
        Manifest.read(Bucket(url, 0))


@pytest.mark.long
def test_credentials_from_an_agent_as_with_eks_pod_identity(url, seaweedfs, monkeypatch, tmp_path):
    tokens = []

    class Agent(BaseHTTPRequestHandler):
        def do_GET(self):
            tokens.append(self.headers["Authorization"])
            keys = {
                "AccessKeyId": seaweedfs["AWS_ACCESS_KEY_ID"],
                "SecretAccessKey": seaweedfs["AWS_SECRET_ACCESS_KEY"],
                "Token": "",
            }
            self.wfile.write(
                b"HTTP/1.0 200 OK\r\n\r\n"
                + json.dumps(keys | {"Expiration": "2100-01-01T00:00:00Z"}).encode()
            )

    (tmp_path / "token").write_text("of the pod")
    with HTTPServer(("127.0.0.1", 0), Agent) as agent:
        threading.Thread(target=agent.handle_request, daemon=True).start()
        monkeypatch.delenv("AWS_ACCESS_KEY_ID")
        monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
        monkeypatch.setenv(
            "AWS_CONTAINER_CREDENTIALS_FULL_URI",
            f"http://127.0.0.1:{agent.server_port}/v1/credentials",
        )
        monkeypatch.setenv("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", str(tmp_path / "token"))
        Bucket(url, 60).check_conditional_writes("probes")
    assert tokens == ["of the pod"]


@contextmanager
def failing_at(request, endpoint):
    """Forward connections to the store until a request starts with these bytes, and drop them from
    then on.

    Yield the address.
    """
    is_down = threading.Event()

    class Forwarder(BaseRequestHandler):
        def handle(self):
            with (
                suppress(OSError),
                socket.create_connection(("127.0.0.1", urlsplit(endpoint).port)) as store,
            ):
                other = {self.request: store, store: self.request}
                while data := (source := select.select(list(other), [], [])[0][0]).recv(2**16):
                    if data.startswith(request):
                        is_down.set()
                    if is_down.is_set():
                        return
                    other[source].sendall(data)

    with ThreadingTCPServer(("127.0.0.1", 0), Forwarder) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_address[1]}"
        server.shutdown()


@pytest.mark.long
def test_a_local_run_fails_if_its_results_do_not_reach_the_bucket_and_can_be_continued(
    local, url, seaweedfs, tmp_path
):
    expected = local.run({"spec.rounds": 5}, run_dir=tmp_path / "undisturbed").model
    fields = {"spec.coordinator.checkpoint.url": url, "spec.coordinator.maxRestarts": 2}
    with failing_at(
        f"PUT /{url.removeprefix('s3://')}/{MODEL}".encode(), seaweedfs["AWS_ENDPOINT_URL"]
    ) as endpoint:
        local.environment = {"AWS_ENDPOINT_URL": endpoint, "FEDCORE_BUCKET_RETRY_SECONDS": "1"}
        failed = local.run(fields, "--kill", "coordinator@2", limit=120)
    assert (failed.exit_code, failed.summary["reason"], failed.summary["rounds_completed"]) == (
        1,
        "CoordinatorFailed",
        4,
    ), failed.stderr
    assert f"{url} is unavailable" in failed.summary["message"]
    local.environment = {}
    assert local.run(fields | {"spec.rounds": 5}).exit_code == 0
    assert hashlib.sha256(Bucket(url, 60).get(MODEL)[0]).hexdigest() == expected


class Study:
    """Three workers with secure aggregation, which outlive any number of coordinators.

    Each coordinator has an empty directory.
    """

    def __init__(self, folder, url, stack):
        self._folder, self._stack, self._count = folder, stack, 0
        self.bucket = Bucket(url, 60)
        (folder / "stored.yaml").write_text(
            json.dumps({**JOB, "spec": SPEC | {"coordinator": {"checkpoint": {"url": url}}}})
        )

    def start_coordinator(self, port):
        self._count += 1
        self.run_dir = self._folder / f"coordinator-{self._count}"
        options = [
            "--job",
            self._folder / "stored.yaml",
            "--run-dir",
            self.run_dir,
            "--host",
            "127.0.0.1",
            "--metrics-port",
            0,
        ]
        return self._start(self.run_dir.name, "coordinator", *options, "--port", port)

    def start_workers(self, port, attempt=1):
        options = [
            "--coordinator",
            f"http://127.0.0.1:{port}",
            "--entrypoint",
            "drift_task:task",
            "--state-dir",
            self._folder / "state",
        ]
        return [
            self._start(
                f"worker-{index}", "worker", *options, "--index", index, "--attempt", attempt
            )
            for index in range(3)
        ]

    def _start(self, name, *arguments):
        log = self._stack.enter_context((self._folder / f"{name}.log").open("ab"))
        environment = {**os.environ, "FEDCORE_JOB_DIR": str(self._folder)}
        process = self._stack.enter_context(
            subprocess.Popen([FEDCORE, *map(str, arguments)], stderr=log, env=environment)
        )
        self._stack.callback(process.kill)
        return process

    def log(self, number):
        return (self._folder / f"coordinator-{number}.log").read_text()

    @property
    def manifest(self):
        return Manifest.read(self.bucket)[0]

    def has_held(self, number):
        """Return whether the sum of this round, or anything later, is in the bucket."""
        files = self.manifest.files
        state = (
            self.bucket.get(f"{PARTS}/{files[f'{SUM}/state.json'][0].key}")
            if f"{SUM}/state.json" in files
            else None
        )
        return state is not None and json.loads(state[0])["round"]["number"] >= number

    def has_logged(self, name, number):
        path = self.run_dir / EVENTS
        return path.exists() and any(
            event["event"] == name and event["round"] >= number for event in read_json_lines(path)
        )

    @property
    def model(self):
        return hashlib.sha256(self.bucket.get(MODEL)[0]).hexdigest()


@pytest.fixture
def study(local, url, tmp_path):
    """Return a study, and the checksum of its model without bucket and faults."""
    local.job = {**JOB, "spec": SPEC}
    undisturbed = local.run()
    assert undisturbed.exit_code == 0, undisturbed.stderr
    with ExitStack() as stack:
        yield Study(tmp_path, url, stack), undisturbed.model


@pytest.mark.long
def test_coordinator_killed_and_its_disk_wiped_ten_times(study):
    study, expected = study
    port = free_port()
    workers = study.start_workers(port)
    moments = [
        study.has_held,
        lambda number: study.has_logged("update", number),
        lambda number: any(
            int(path.name[:6]) >= number for path in study.run_dir.glob("versions/[0-9]*")
        ),
        lambda number: study.has_logged("round_closed", number),
    ]
    for number in range(1, 11):
        coordinator = study.start_coordinator(port)
        eventually(lambda: " listening " in study.log(number))  # noqa: B023 - called at once
        eventually(lambda: moments[number % len(moments)](number))  # noqa: B023
        coordinator.kill()
        assert coordinator.wait() == -signal.SIGKILL
        shutil.rmtree(study.run_dir)
    assert study.start_coordinator(port).wait(HANG_SECONDS) == 0, study.log(11)
    assert [worker.wait(HANG_SECONDS) for worker in workers] == [0, 0, 0]
    assert study.model == expected
    events = [json.loads(line) for line in study.bucket.get(EVENTS)[0].splitlines()]
    names = [event["event"] for event in events]
    assert (
        names.count("run_started"),
        names.count("coordinator_resumed"),
        names.count("rolled_back"),
    ) == (1, 10, 0)
    assert [event["round"] for event in events if event["event"] == "round_closed"] == list(
        range(1, 13)
    )
    assert set(study.bucket.keys(PARTS)) == study.manifest.keys


@pytest.mark.long
def test_old_coordinator_continued_after_its_successor_has_started(study):
    study, expected = study
    port = free_port()
    old, workers = study.start_coordinator(port), study.start_workers(port)
    eventually(lambda: study.has_logged("update", 3))
    old.send_signal(signal.SIGSTOP)
    port = free_port()
    new = study.start_coordinator(port)
    eventually(lambda: " listening " in study.log(2))
    taken = study.manifest
    old.send_signal(signal.SIGCONT)  # its workers are still there, and complete its round
    assert old.wait(HANG_SECONDS) == 2
    assert f"error: another coordinator has taken over {study.bucket.url}" in study.log(1)
    assert study.manifest.writer == taken.writer
    assert study.bucket.get(MODEL) is None
    assert taken.keys - set(study.bucket.keys(PARTS)) <= {
        f"{PARTS}/{part.key}" for part in taken.files[EVENTS]
    }
    for worker in workers:
        worker.kill()
        worker.wait()
    study.start_workers(port, attempt=2)
    assert new.wait(HANG_SECONDS) == 0, study.log(2)
    assert study.model == expected
