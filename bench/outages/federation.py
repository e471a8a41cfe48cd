"""A real coordinator and real workers, which can be killed, cut off, stopped and resumed."""

from __future__ import annotations

import contextlib
import os
import socket
import subprocess
import threading
from typing import TYPE_CHECKING

import psutil

from bench.harness.job import FEDCORE
from fedcore.jobs.local.credentials import RunCredentials

if TYPE_CHECKING:
    from pathlib import Path

_STOP_SECONDS = 60


class Link:
    """Forwards connections to a port on loopback. While it is down, it passes on nothing."""

    def __init__(self, target_port: int) -> None:
        self._target = ("127.0.0.1", target_port)
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port = self._listener.getsockname()[1]
        self._is_up = threading.Event()
        self._is_up.set()
        threading.Thread(target=self._accept, daemon=True).start()

    def cut(self, seconds: float) -> None:
        """Take the link down for a while, and return at once."""
        self._is_up.clear()
        repair = threading.Timer(seconds, self._is_up.set)
        repair.daemon = True
        repair.start()

    def close(self) -> None:
        self._listener.close()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                threading.Thread(target=self._connect, args=(client,), daemon=True).start()

    def _connect(self, client: socket.socket) -> None:
        self._is_up.wait()
        with contextlib.suppress(OSError), client, socket.create_connection(self._target) as server:
            threading.Thread(target=self._forward, args=(server, client), daemon=True).start()
            self._forward(client, server)

    def _forward(self, source: socket.socket, target: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(2**16):
                self._is_up.wait()
                target.sendall(data)
        for end in (source, target):
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)


class Federation:
    """Runs ``job.yaml`` and ``train.py`` of a folder, with the FedCore of a checkout."""

    def __init__(self, folder: Path, workers: int, checkout: Path) -> None:
        self._folder = folder
        self._environment = os.environ | {"PYTHONPATH": str(checkout)}
        self.run_dir = folder / "run"
        self.run_dir.mkdir()
        self._credentials = RunCredentials(self.run_dir)
        self._credentials.make_key()
        with socket.create_server(("127.0.0.1", 0)) as probe:
            self._port = probe.getsockname()[1]
        self.links = [Link(self._port) for _ in range(workers)]
        self._attempts = [0] * workers
        self.workers: dict[int, subprocess.Popen[bytes]] = {}
        self.start_all()

    def start_all(self) -> None:
        self.start_coordinator()
        for index in range(len(self.links)):
            self.start_worker(index)

    def start_coordinator(self) -> None:
        self.coordinator = self._start(
            "coordinator",
            "coordinator",
            "--job=job.yaml",
            f"--run-dir={self.run_dir}",
            "--host=127.0.0.1",
            f"--port={self._port}",
            "--metrics-port=0",
            f"--token-key={self._credentials.token_key}",
        )

    def start_worker(self, index: int) -> None:
        self._attempts[index] += 1
        attempt = self._attempts[index]
        self.workers[index] = self._start(
            f"worker-{index}",
            "worker",
            f"--coordinator=http://127.0.0.1:{self.links[index].port}",
            f"--index={index}",
            f"--attempt={attempt}",
            "--entrypoint=train.py",
            f"--job-dir={self._folder}",
            "--state-dir=state",
            f"--token-file={self._credentials.make_token(index, attempt)}",
        )

    def _start(self, name: str, *arguments: str) -> subprocess.Popen[bytes]:
        with (self._folder / f"{name}.log").open("ab") as log:
            return subprocess.Popen(
                [*FEDCORE, *arguments],
                cwd=self._folder,
                env=self._environment,
                stdout=log,
                stderr=log,
            )

    def stop_all(self) -> None:
        stop(self.coordinator, *self.workers.values())

    def close(self) -> None:
        for process in (self.coordinator, *self.workers.values()):
            kill(process)
        for link in self.links:
            link.close()


def stop(*processes: subprocess.Popen[bytes]) -> None:
    """End processes with a warning, and wait until they have exited."""
    for process in processes:
        process.terminate()
    for process in processes:
        process.wait(_STOP_SECONDS)


def kill(process: subprocess.Popen[bytes]) -> None:
    """End a process and all that it has started, without a warning."""
    if process.poll() is not None:
        return
    descendants = psutil.Process(process.pid).children(recursive=True)
    process.kill()
    for descendant in descendants:
        with contextlib.suppress(psutil.NoSuchProcess):
            descendant.kill()
    process.wait()
