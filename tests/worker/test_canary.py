"""What a task's errors say stays in the log of its worker: real processes, with every byte between
them recorded.
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
import subprocess
import threading
from pathlib import Path

import pytest

from support import warm
from support.canary_task import CANARY, FAILURES
from support.coordinator import FEDCORE, start_coordinator, stop_coordinator, token_of
from support.limits import HANG_SECONDS

pytestmark = pytest.mark.integration

SUPPORT = Path(__file__).parents[1] / "support"
JOB = f"""\
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata: {{name: canary}}
spec:
  rounds: 1
  task: {{entrypoint: "canary_task:Canary"}}
  quorum: {{percent: 1, graceSeconds: 5, roundTimeoutSeconds: 5}}
  workers: {{replicas: {len(FAILURES)}}}
"""


class Tap:
    """Passes connections on to a coordinator, and keeps all that goes through them."""

    def __init__(self, port):
        self.seen = bytearray()
        self._port = port
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._sockets = [self._listener]
        self._threads = []
        self.url = f"http://127.0.0.1:{self._listener.getsockname()[1]}"
        self._run(self._accept)

    def _run(self, target, *arguments):
        self._threads.append(threading.Thread(target=target, args=arguments, daemon=True))
        self._threads[-1].start()

    def _accept(self):
        with contextlib.suppress(OSError):  # closed
            while True:
                near, far = (
                    self._listener.accept()[0],
                    socket.create_connection(("127.0.0.1", self._port)),
                )
                self._sockets += [near, far]
                self._run(self._pass_on, near, far)
                self._run(self._pass_on, far, near)

    def _pass_on(self, source, target):
        with contextlib.suppress(OSError):  # one side has gone
            while piece := source.recv(65536):
                self.seen += piece
                target.sendall(piece)
            target.shutdown(socket.SHUT_WR)

    def close(self):
        for end in self._sockets:
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)
        for thread in self._threads:
            thread.join(timeout=HANG_SECONDS)
        for end in self._sockets:
            end.close()


def test_the_text_of_an_error_is_in_the_log_of_its_worker_only(tmp_path):
    coordinator = start_coordinator(tmp_path, JOB)
    tap = Tap(coordinator.port)
    workers = []
    try:
        for index in range(len(FAILURES)):
            folder = tmp_path / f"worker-{index}"
            folder.mkdir()
            (folder / "token").write_text(token_of(index))
            own = {
                "FEDCORE_COORDINATOR": tap.url,
                "FEDCORE_ENTRYPOINT": "canary_task:Canary",
                "FEDCORE_INDEX": str(index),
                "FEDCORE_JOB_DIR": str(SUPPORT),
                "FEDCORE_TERMINATION_FILE": str(folder / "end.json"),
                "FEDCORE_TOKEN_FILE": str(folder / "token"),
            }
            with (folder / "log").open("wb") as log:
                workers.append(
                    warm.start(
                        [FEDCORE, "worker"], env={**os.environ, **own}, stdout=log, stderr=log
                    )
                )
        codes = [worker.wait(timeout=HANG_SECONDS) for worker in workers]
        assert "run_finished" in (coordinator.run_dir / "events.jsonl").read_text()
        (tmp_path / "coordinator.log").write_text("\n".join(coordinator.rest_of_log()))
    finally:
        for worker in workers:
            worker.kill()
            worker.wait()
        tap.close()
        stop_coordinator(coordinator)
    logs = {tmp_path / f"worker-{index}" / "log" for index in range(len(FAILURES))}
    assert json.loads((coordinator.run_dir / "summary.json").read_text())["phase"] == "Succeeded"
    warm.run([FEDCORE, "report", coordinator.run_dir], check=True, stdout=subprocess.DEVNULL)
    leaks = {
        str(path.relative_to(tmp_path))
        for path in tmp_path.rglob("*")
        if path.is_file() and CANARY.encode() in path.read_bytes()
    }
    assert leaks == {str(path.relative_to(tmp_path)) for path in logs}, codes
    at = tap.seen.find(CANARY.encode())
    assert at < 0, bytes(tap.seen[max(at - 300, 0) : at + 100])
    for index, (hook, error) in enumerate(FAILURES):
        ending = json.loads((tmp_path / f"worker-{index}" / "end.json").read_text())
        expected = {
            "": "stopped",
            "finish": "stopped",
            "a metric that is no number": "stopped",
        }.get(hook)
        assert (
            ending["reason"] == expected if expected else ending["reason"] in {"crashed", "invalid"}
        ), (hook, error, ending)
