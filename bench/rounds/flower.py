"""Compare a round with Flower's: ``python -m bench flower-round --flower PYTHON``.

Both frameworks run the job of `bench.harness.echo` in real processes on loopback, without TLS, and
each final model is checked. Flower runs in two ways:

- ``deployment``: a SuperLink and a SuperNode for each worker. In version 1.47, they poll for
  messages every three seconds, and start a process for each message.
- ``legacy``: ``start_server`` and ``start_client``, which are deprecated, but do neither.
"""

from __future__ import annotations

import os
import socket
import subprocess
import time
from contextlib import closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import psutil

from bench.harness.echo import STEP, random_model, require_mean
from bench.harness.figures import summarize, tell
from bench.harness.job import temporary_folder
from bench.rounds.overhead import WARM_UP, rounds_for, run_rounds
from tests.support.ports import free_port

if TYPE_CHECKING:
    from collections.abc import Sequence

_APP = Path(__file__).with_name("flower_app")
_LEGACY_SCRIPT = Path(__file__).with_name("flower_legacy.py")
_DEPLOYMENT_ROUNDS = 3
"""The deployment runtime measures at most this many rounds, because each takes seconds."""
_TIMEOUT_SECONDS = 1200


def measure_flower_round(
    python: Path, workers: int, megabytes: float, *, rounds: int | None, repeats: int
) -> dict[str, Any]:
    """Run FedCore and both of Flower's runtimes in turn, and return their times and ratios."""
    version = _flower_version(python)
    count = rounds or rounds_for(megabytes)
    runs = []
    for _ in range(repeats):
        ours = run_rounds(workers, megabytes, count)["round_s"]
        with temporary_folder() as folder, closing(FlowerJob(python, folder, megabytes)) as job:
            legacy = job.time_legacy(workers, count)
        with temporary_folder() as folder, closing(FlowerJob(python, folder, megabytes)) as job:
            deployment = job.time_deployment(workers, min(count, _DEPLOYMENT_ROUNDS))
        tell(f"FedCore {ours:.4f} s, start_server {legacy:.4f} s, deployment {deployment:.1f} s")
        comparison = {
            "round_s": ours,
            "deployment_s": deployment,
            "deployment_ratio": ours / deployment,
            "legacy_s": legacy,
            "legacy_ratio": ours / legacy,
        }
        runs.append(comparison)
    setup = {"flower": version, "workers": workers, "mb": megabytes, "repeats": repeats}
    return setup | summarize(runs)


def _flower_version(python: Path) -> str:
    command = [str(python), "-Ic", "import flwr; print(flwr.__version__)"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise SystemExit(f"{python} cannot import flwr; install it in that environment")
    return done.stdout.strip()


class FlowerJob:
    """The processes of one job in Flower, which keep their files in ``folder``."""

    def __init__(
        self, python: Path, folder: Path, megabytes: float, host: str = "127.0.0.1"
    ) -> None:
        self._python = python
        self._folder = folder
        self._megabytes = megabytes
        self._host = host
        self._port = free_port()
        self._address = f"{host}:{self._port}"
        self._processes: list[psutil.Popen] = []
        initial = random_model(megabytes)
        self._tensor_names = list(initial)
        np.savez(folder / "initial.npz", *initial.values())

    def time_deployment(self, workers: int, rounds: int) -> float:
        """Return the seconds of a round with a SuperLink and SuperNodes."""
        link = self._start("link", "flower-superlink", "--insecure", f"--port={self._port}")
        self._wait_until_listening(link)
        for index in range(workers):
            options = [
                f"--superlink={self._address}",
                f"--port={free_port()}",
                f"--node-config=step={STEP * (index + 1)}",
            ]
            self._start(f"node-{index}", "flower-supernode", "--insecure", *options)

        # Submit the app, and follow its log until it ends.
        connection = f'[superlink.bench]\naddress = "{self._address}"\ninsecure = true\n'
        (self._folder / "user").mkdir()
        (self._folder / "user/config.toml").write_text(connection)
        config = f'--run-config=folder="{self._folder}" workers={workers} rounds={WARM_UP + rounds}'
        self._start("user", "flwr", "run", _APP, "bench", "--stream", config).wait(_TIMEOUT_SECONDS)
        return self._checked_round_seconds(workers, rounds)

    def time_legacy(self, workers: int, rounds: int, at_clients: Sequence[str] = ()) -> float:
        """Return the seconds of a round with ``start_server`` and ``start_client``.

        The words of ``at_clients`` run a command where the clients are.
        """
        script = (self._python, "-I", _LEGACY_SCRIPT)
        server = self._start("server", *script, "server", self._address, workers, WARM_UP + rounds)
        self._wait_until_listening(server)
        for index in range(workers):
            step = STEP * (index + 1)
            self._start(f"client-{index}", *at_clients, *script, "client", self._address, step)
        server.wait(_TIMEOUT_SECONDS)
        return self._checked_round_seconds(workers, rounds)

    def close(self) -> None:
        """Kill the processes, and those that they have started."""
        for process in self._processes:
            with suppress(psutil.NoSuchProcess):
                for member in (process, *process.children(recursive=True)):
                    with suppress(psutil.NoSuchProcess):
                        member.kill()
            process.wait()

    def _start(self, name: str, *command: object) -> psutil.Popen:
        environment = os.environ | {
            "PATH": f"{self._python.parent}{os.pathsep}{os.environ['PATH']}",
            "FLWR_HOME": str(self._folder / name),
            # Keep Flower off the network.
            "FLWR_TELEMETRY_ENABLED": "0",
            "FLWR_DISABLE_UPDATE_CHECK": "1",
            "FLWR_DISABLE_RUNTIME_DEPENDENCY_INSTALLATION": "1",
        }
        words = [str(word) for word in command]
        with (self._folder / "log").open("ab") as log:
            process = psutil.Popen(words, cwd=self._folder, env=environment, stdout=log, stderr=log)
        self._processes.append(process)
        return process

    def _wait_until_listening(self, server: psutil.Popen) -> None:
        deadline = time.monotonic() + _TIMEOUT_SECONDS
        while server.poll() is None and time.monotonic() < deadline:
            with suppress(OSError), socket.create_connection((self._host, self._port)):
                return
            time.sleep(0.1)
        raise SystemExit(f"Flower's server did not start: {self._end_of_log()}")

    def _checked_round_seconds(self, workers: int, rounds: int) -> float:
        if not (self._folder / "times.npy").exists():
            raise SystemExit(f"Flower's job did not finish: {self._end_of_log()}")
        with np.load(self._folder / "final.npz") as tensors:
            final = dict(zip(self._tensor_names, tensors.values(), strict=True))
        require_mean(final, self._megabytes, workers, WARM_UP + rounds)

        # The first time is that of the initial model.
        times = np.load(self._folder / "times.npy")
        return float(times[WARM_UP + rounds] - times[WARM_UP]) / rounds

    def _end_of_log(self) -> str:
        return (self._folder / "log").read_text("utf-8", "replace")[-3000:]
