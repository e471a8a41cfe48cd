"""A worker in another language, with a stock XML-RPC client, takes part in a job of the real
coordinator.
"""

from __future__ import annotations

import csv
import json
import os
import signal
import subprocess
import sys
import threading
from pathlib import Path
from xmlrpc.client import Binary
from xmlrpc.server import SimpleXMLRPCServer

import numpy as np
import pytest
from safetensors.numpy import load, load_file, save

from support import warm
from support.limits import HANG_SECONDS
from support.programs import leave_out, program

pytestmark = pytest.mark.long

ROOT = Path(__file__).parents[2]
FEDCORE = str(Path(sys.executable).with_name("fedcore"))
IMAGES = 200

JOB = """\
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata: {name: foreign}
spec:
  rounds: 2
  task: {entrypoint: "fedcore.tasks.mnist:numpy_task", parameters: {images: "400"}}
  workload: {policy: fixed, epochs: 1}
  quorum: {percent: 100, roundTimeoutSeconds: 60}
  workers: {replicas: 2}
"""
SLOW_MASKING = """
HEARTBEATS = Queue.new

module CountedHeartbeats
  def call(method, *) = super.tap { HEARTBEATS << true if method == "heartbeat" }
end

module SlowMasking
  def hide(*) = HEARTBEATS.clear.pop && super
end

class Worker; prepend CountedHeartbeats; end
class MaskedSum; prepend SlowMasking; end
"""
"""Makes masking last until the next heartbeat."""


@pytest.fixture
def ruby():
    found = program("ruby")
    if (
        subprocess.run(
            [found, "-e", 'require "xmlrpc/client"'],
            stderr=subprocess.DEVNULL,
            timeout=HANG_SECONDS,
            check=False,
        ).returncode
        != 0
    ):
        leave_out("ruby has no xmlrpc/client")
    return found


@pytest.fixture
def spawn(tmp_path):
    """Start a process whose stderr goes to a file and, line by line, to a list that ``.seen(text)``
    waits on.
    """
    started = []

    def spawn(*command, **environment):
        process = Observed(command, {**os.environ, **environment})
        started.append(process)
        return process

    yield spawn
    for process in started:
        process.end()


class Observed:
    def __init__(self, command, environment):
        self.lines = []
        self._over = False
        self._changed = threading.Condition()
        self.process = warm.start(command, env=environment, stderr=subprocess.PIPE, text=True)
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self):
        for line in self.process.stderr:
            with self._changed:
                self.lines.append(line)
                self._changed.notify_all()
        with self._changed:
            self._over = True
            self._changed.notify_all()

    def seen(self, text, timeout=HANG_SECONDS):
        with self._changed:
            self._changed.wait_for(
                lambda: self._over or any(text in line for line in self.lines), timeout
            )
            matching = [line for line in self.lines if text in line]
        assert matching, "".join(self.lines)
        return matching[0]

    def wait(self, timeout=HANG_SECONDS):
        code = self.process.wait(timeout)
        self._reader.join(HANG_SECONDS)
        return code

    def end(self):
        if self.process.poll() is None:
            self.process.send_signal(signal.SIGKILL)
        self.wait()
        self.process.stderr.close()


def own_images(path):
    """Write images as a site would have them: a CSV file."""
    with np.load(ROOT / "fedcore/tasks/mnist/data/mnist-subset.npz") as arrays:
        images, labels = arrays["train_images"][-IMAGES:], arrays["train_labels"][-IMAGES:]
    with path.open("w", newline="") as file:
        csv.writer(file).writerows(
            [int(label), *image.ravel().tolist()]
            for label, image in zip(labels, images, strict=True)
        )
    return path


def train_together(ruby, spawn, tmp_path, replicas=2, more="", per_round=1000):
    """Run the job with Ruby as worker 1, and return its run directory."""
    tmp_path.mkdir(exist_ok=True)
    job, key, run_dir = tmp_path / "job.yaml", tmp_path / "token.key", tmp_path / "run"
    job.write_text(
        JOB.replace("replicas: 2", f"replicas: {replicas}").replace(
            "quorum: {", f"quorum: {{workersPerRound: {per_round}, "
        )
        + more
    )
    tokens = [tmp_path / f"worker-{index}.token" for index in range(replicas)]
    for index, token in enumerate(tokens):
        token.write_text(
            warm.run(
                [FEDCORE, "token", key, str(index)],
                stdout=subprocess.PIPE,
                text=True,
                timeout=HANG_SECONDS,
                check=True,
            ).stdout
        )
    ports = ("--host", "127.0.0.1", "--port", "0", "--metrics-port", "0")
    coordinator = spawn(
        FEDCORE,
        "coordinator",
        "--job",
        str(job),
        "--run-dir",
        str(run_dir),
        "--token-key",
        str(key),
        *ports,
    )
    listening = coordinator.seen("listening ")
    url = next(
        field.removeprefix("url=") for field in listening.split() if field.startswith("url=")
    ).strip('"')

    ours = [
        spawn(
            *(
                FEDCORE,
                "worker",
                "--coordinator",
                url,
                "--index",
                str(index),
                "--token-file",
                str(tokens[index]),
            ),
            *("--entrypoint", "fedcore.tasks.mnist:numpy_task"),
        )
        for index in range(replicas)
        if index != 1
    ]
    foreign = spawn(
        *(
            ruby,
            str(ROOT / "examples/ruby/worker.rb"),
            url,
            str(own_images(tmp_path / "images.csv")),
        ),
        FEDCORE_INDEX="1",
        FEDCORE_TOKEN_FILE=str(tokens[1]),
    )
    for process in (foreign, coordinator, *ours):
        assert process.wait() == 0, "".join(process.lines)
    return run_dir


def test_a_ruby_worker_masks_its_update_and_helps_to_open_the_sum(ruby, spawn, tmp_path):
    plain = train_together(ruby, spawn, tmp_path / "plain", 4)
    # All but the largest tensor.
    secure = "  security: {secureAggregation: {mode: required}}\n  transport: {exactBytes: 20000}\n"
    masked = train_together(ruby, spawn, tmp_path / "masked", 4, secure)
    for name, expected in load_file(plain / "model.safetensors").items():
        np.testing.assert_allclose(
            load_file(masked / "model.safetensors")[name], expected, atol=1e-5
        )
    assert json.loads((masked / "summary.json").read_text())["metrics"]["accuracy"] > 0.5

    secure = secure.replace("exactBytes: 20000", "compression: true")
    compressed = train_together(ruby, spawn, tmp_path / "compressed", 4, secure)
    for name, expected in load_file(plain / "model.safetensors").items():
        error = load_file(compressed / "model.safetensors")[name] - expected
        assert 0 < np.linalg.norm(error) < 0.05 * np.linalg.norm(expected)


@pytest.mark.long
def test_a_ruby_worker_draws_the_same_groups_and_sends_heartbeats_while_it_masks(
    ruby, spawn, tmp_path, monkeypatch
):
    (tmp_path / "slow.rb").write_text(SLOW_MASKING)
    monkeypatch.setenv("RUBYOPT", f"-r{tmp_path / 'slow.rb'}")
    more = "  security: {secureAggregation: {mode: required}}\n"
    run_dir = train_together(ruby, spawn, tmp_path, 6, more, per_round=3)
    updates = (run_dir / "updates.csv").read_text().splitlines()[1:]
    assert len(updates) == 6
    assert any(",worker-1," in row for row in updates)


def test_a_ruby_worker_trains_beside_ours(ruby, spawn, tmp_path):
    run_dir = train_together(ruby, spawn, tmp_path, more="  transport: {compression: true}\n")
    assert json.loads((run_dir / "summary.json").read_text())["uncompressed"] == ["worker"]
    events = [json.loads(line) for line in (run_dir / "events.jsonl").read_text().splitlines()]
    updates = [event for event in events if event["event"] == "update"]
    assert sorted((update["round"], update["worker"], update["result"]) for update in updates) == [
        (1, "worker-0", "accepted"),
        (1, "worker-1", "accepted"),
        (2, "worker-0", "accepted"),
        (2, "worker-1", "accepted"),
    ]
    theirs = [update for update in updates if update["worker"] == "worker-1"]
    assert all(update["samples"] == IMAGES for update in theirs)
    assert theirs[1]["train_loss"] < theirs[0]["train_loss"]


class Script:
    """A coordinator that says what it is told to, and notes what it hears."""

    def __init__(self, superseded=(), work=None, limit=1e9):
        self._work = work or {}
        self._limit = limit
        self._superseded = superseded
        self.heard = []
        weights = {
            "hidden.weight": (784, 2),
            "hidden.bias": (2,),
            "output.weight": (2, 10),
            "output.bias": (10,),
        }
        self._body = Binary(
            save({name: np.full(shape, 0.01, np.float32) for name, shape in weights.items()})
        )
        self._server = SimpleXMLRPCServer(("127.0.0.1", 0), logRequests=False)
        for name in ("register", "next_task", "heartbeat", "weights", "submit"):
            self._server.register_function(getattr(self, name), f"fedcore.{name}")
        self.url = f"http://127.0.0.1:{self._server.server_address[1]}"
        self._thread = threading.Thread(
            target=self._server.serve_forever, kwargs={"poll_interval": 0.01}
        )
        self._thread.start()

    def close(self):
        self._server.shutdown()
        self._thread.join()
        self._server.server_close()

    def register(self, _hello):
        return {"session": "s", "heartbeat_seconds": 0.0}

    def next_task(self, _session, _wait):
        self.heard.append("next_task")
        if "submit" in self.heard or len(self.heard) > 50:
            return {"kind": "stop", "reason": "Completed"}
        base = {"id": "b", "version": 0}
        return {
            "kind": "train",
            "round": 1,
            "base": base,
            "work": {"epochs": 1.0, "deadline_seconds": 60.0, **self._work},
            "seed": 1,
        }

    def heartbeat(self, _session, _round, _done, _wait):
        self.heard.append("heartbeat")
        return {
            "superseded": self.heard.count("heartbeat") in self._superseded,
            "deadline_seconds": 60.0,
            "train_limit_seconds": self._limit,
        }

    def weights(self, _session, _version):
        self.heard.append("weights")
        return self._body

    def submit(self, _session, _round, update):
        self.update = update
        self.heard.append("submit")
        return {"result": "accepted", "reason": ""}


def test_a_superseded_round_that_is_handed_out_again_is_trained_again(ruby, spawn, tmp_path):
    script = Script(superseded={1, 2})
    try:
        (tmp_path / "images.csv").write_text(
            "".join(f"{label},{','.join(['0'] * 783)},255\n" for label in range(3))
        )
        foreign = spawn(
            ruby, str(ROOT / "examples/ruby/worker.rb"), script.url, str(tmp_path / "images.csv")
        )
        assert foreign.wait() == 0, "".join(foreign.lines)
    finally:
        script.close()
    interrupted = ["next_task", "weights", "heartbeat"]
    assert script.heard[:6] == interrupted * 2
    assert script.heard[6:8] == ["next_task", "weights"]
    assert script.heard[-2:] == ["submit", "next_task"]


@pytest.mark.parametrize(("planned", "limit"), [(0.25, 1e9), (1.0, 0.0)], ids=["plan", "limit"])
def test_a_ruby_worker_doubles_the_change_from_a_quarter_of_the_work(
    ruby, spawn, tmp_path, planned, limit
):
    images = own_images(tmp_path / "images.csv")
    images.write_text("\n".join(images.read_text().splitlines()[:8]))

    def train(**work):
        script = Script(work=work, limit=limit)
        try:
            foreign = spawn(ruby, str(ROOT / "examples/ruby/worker.rb"), script.url, str(images))
            assert foreign.wait() == 0, "".join(foreign.lines)
        finally:
            script.close()
        return script.update["fraction"], load(script.update["weights"].data)["output.bias"] - 0.01

    whole, short_change = train(epochs=0.25)
    part, partial_change = train(fraction=planned, min_fraction=0.25)
    assert (whole, part) == (1, 0.25)
    np.testing.assert_allclose(partial_change, short_change, atol=1e-8)
