"""Run the study as administrators would: a hub, and ``fedcore site run`` at each site,
restarted like services of systemd.

Each has a small disk of its own, and each site reaches the hub over a link that can break. If
the hub's full disk has failed the job, the organizer resumes it once there is room.
"""

from __future__ import annotations

import ctypes
import json
import os
import random
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter, defaultdict
from contextlib import ExitStack, suppress
from pathlib import Path
from statistics import median
from typing import Any

import psutil
import yaml
from safetensors.numpy import load_file

from bench.federation import soak_task as task
from bench.harness.figures import tell
from fedcore.jobs.interface import RunRequest
from fedcore.jobs.messenger import TerminalMessenger
from fedcore.protocol.reasons import EndReason
from fedcore.runs.event_reader import read_end
from fedcore.runs.locks import find_process
from fedcore_studies.federation.hub.directory import HubDirectory
from fedcore_studies.federation.site.gate.audit import read_audit
from fedcore_studies.federation.site.joining import join_federation
from fedcore_studies.federation.site.steward import Steward
from fedcore_studies.jobs.hub.add_job import add_job
from fedcore_studies.jobs.hub.backend import HubJobHandle
from tests.support.local_federation import STEWARD, write_project
from tests.support.ports import free_port

_FEDCORE = [sys.executable, "-m", "fedcore.cli.main"]
_ENTRYPOINT = "task:SoakTask"
_FAULTS = (
    "site disk",
    "coordinator disk",
    "hang",
    "link",
    "straggler",
    "worker dies",
    "site dies",
    "coordinator dies",
)
_QUIET_SHARE = 0.3
"""The last part of the study has no faults, so that a leak would show in processes that live
long."""
_STUCK_SECONDS = 600.0
_CLONE_NEWNS = 0x20000


class Link:
    """Forwards TCP connections, except while it is broken."""

    def __init__(self, target: int) -> None:
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"https://127.0.0.1:{self._listener.getsockname()[1]}"
        self._target = target
        self._broken_until = 0.0
        self._open: set[socket.socket] = set()
        threading.Thread(target=self._accept, daemon=True).start()

    def break_for(self, seconds: float) -> None:
        self._broken_until = time.monotonic() + seconds
        for connection in list(self._open):
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)

    def _accept(self) -> None:
        while True:
            threading.Thread(
                target=self._serve, args=(self._listener.accept()[0],), daemon=True
            ).start()

    def _serve(self, near: socket.socket) -> None:
        with suppress(OSError), near, socket.create_connection(("127.0.0.1", self._target)) as far:
            if time.monotonic() >= self._broken_until:
                self._open.add(near)
                back = threading.Thread(target=_copy, args=(far, near), daemon=True)
                back.start()
                _copy(near, far)
                back.join()
        self._open.discard(near)


def _copy(source: socket.socket, target: socket.socket) -> None:
    with suppress(OSError):
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while piece := source.recv(2**16):
            target.sendall(piece)
    with suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)


class Service:
    """A process that is started again two seconds after it has failed."""

    def __init__(
        self, arguments: list[str], folder: Path, log: Path, environment: dict[str, str]
    ) -> None:
        self._arguments = arguments
        self.folder = folder
        self._log = log
        self._environment = environment
        self._restart_at: float | None = None
        self.process = self._start()

    def _start(self) -> psutil.Popen:
        with self._log.open("ab") as log:
            return psutil.Popen(
                [*_FEDCORE, *self._arguments],
                cwd=self.folder,
                env=self._environment,
                stdout=log,
                stderr=log,
            )

    def watch(self) -> None:
        if self._restart_at is not None and time.monotonic() > self._restart_at:
            self.process = self._start()
            self._restart_at = None
        elif self._restart_at is None and self.process.poll():
            self._restart_at = time.monotonic() + 2

    def descendants(self) -> list[psutil.Process]:
        with suppress(psutil.Error):
            return self.process.children(recursive=True)
        return []

    def stop(self) -> None:
        for process in (*self.descendants(), self.process):
            with suppress(psutil.Error):
                process.kill()
        self.process.wait()


def _has_code(steward: Steward) -> bool:
    site = steward.store.read_site()
    return site is not None and any(job.verdict.files for job in site.jobs)


class Study:
    """The processes, disks and links."""

    def __init__(self, folder: Path, names: str, rounds: int, stack: ExitStack) -> None:
        self.folder = folder
        self.names = names
        self._environment = os.environ | {
            "SOAK_FOLDER": str(folder),
            "OMP_NUM_THREADS": "1",
        }
        for name in ("hub", *names):
            (folder / name).mkdir()
            size = f"size={16_000 + 100 * rounds}k"
            subprocess.run(["mount", "-t", "tmpfs", "-o", size, "tmpfs", folder / name], check=True)
            stack.callback(subprocess.check_call, ["umount", "--lazy", str(folder / name)])
        port = free_port()
        self.links = [Link(port) for _ in names]
        hub = HubDirectory(folder / "hub")
        invitation = hub.create(f"https://127.0.0.1:{port}", list(names), folder / "invitation")
        for name, link in zip(names, self.links, strict=True):
            file = folder / name / "site.yaml"
            join_federation(invitation, name, file, [STEWARD])
            policy = yaml.safe_load(file.read_text())
            policy["hubs"][0]["url"] = link.url
            policy["datasets"] = {"default": {"members": "quorum"}}
            policy["sandbox"] = {"enabled": False}  # the task reports through SOAK_FOLDER
            file.write_text(json.dumps(policy))
        hub.admit([folder / name / f"{name}.reply" for name in names])

        spec = {
            "rounds": rounds,
            "task": {"entrypoint": _ENTRYPOINT, "stallSeconds": 3},
            "workload": {"policy": "fixed"},
            "quorum": {"percent": 75, "graceSeconds": 1},
            "security": {"secureAggregation": {"mode": "required"}},
        }
        project = write_project(folder / "soak", spec, {"task.py": Path(task.__file__).read_text()})
        self.job = add_job(hub, RunRequest(project), TerminalMessenger())
        self.hub = self._start("hub", f"hub serve --hub-dir={hub.path} --page-port=0", stack)
        self.sites = [self._start(name, "site run --console-port=0", stack) for name in names]
        self._ballast: dict[Path, float] = {}
        """The files that fill a disk, and when each is to be removed."""

    def _start(self, name: str, command: str, stack: ExitStack) -> Service:
        service = Service(
            command.split(), self.folder / name, self.folder / f"{name}.log", self._environment
        )
        stack.callback(service.stop)
        return service

    def approve(self) -> None:
        """Approve the job at each site. Nobody is there to approve anything later."""
        deadline = time.monotonic() + _STUCK_SECONDS
        for name in self.names:
            steward = Steward(self.folder / name / "site")
            while not _has_code(steward) and time.monotonic() < deadline:
                time.sleep(0.1)
            job = steward.job("soak")
            steward.review(job.id, job.version, STEWARD)
            steward.approve(job.id, job.version, STEWARD)

    @property
    def is_over(self) -> bool:
        """Whether the job has ended, and all sites have its results."""
        status = self.job.current_status()
        is_delivered = status.has_ended and all(map(status.is_done, self.names))
        return is_delivered and not self._has_failed_on_full_disk

    @property
    def _has_failed_on_full_disk(self) -> bool:
        # The hub goes on by itself only if the disk was too full even to record the failure.
        if self.job.current_status().phase != "Failed":
            return False
        end = read_end(self.job.path)
        return end is not None and end.reason == EndReason.CHECKPOINT_FAILED

    def coordinators(self) -> list[psutil.Process]:
        """Return the job's coordinator, if it is running."""
        pid = find_process(self.job.path)
        return [process for process in self.hub.descendants() if process.pid == pid]

    @property
    def version(self) -> int:
        """Number of the latest global model."""
        return max(
            (int(path.stem) for path in self.job.path.glob("versions/[0-9]*.json")), default=0
        )

    def watch(self) -> None:
        for service in (self.hub, *self.sites):
            service.watch()
        for ballast in [path for path, until in self._ballast.items() if time.monotonic() > until]:
            ballast.unlink(missing_ok=True)
            del self._ballast[ballast]
        for ballast in self._ballast:  # also take what the processes free
            with suppress(OSError), ballast.open("ab", buffering=0) as file:
                while file.write(bytes(2**20)):
                    pass
        if not self._ballast and self._has_failed_on_full_disk:
            HubJobHandle(self.job.path, TerminalMessenger()).resume()

    def inject(self, fault: str, generator: random.Random) -> None:
        index = generator.randrange(len(self.sites))
        seconds = generator.uniform(0.2, 8)
        site = self.sites[index]
        if fault.endswith("disk"):
            owner = site if fault == "site disk" else self.hub
            self._ballast[owner.folder / "ballast"] = time.monotonic() + seconds
        elif fault in {"hang", "straggler"}:
            (self.folder / f"{fault}-{index}").touch()
        elif fault == "link":
            self.links[index].break_for(seconds)
        else:
            victims: dict[str, list[psutil.Process]] = {
                "worker dies": site.descendants(),
                "site dies": [site.process],
                "coordinator dies": self.coordinators(),
            }
            for process in victims[fault]:
                with suppress(psutil.Error):
                    process.kill()

    def memory(self) -> dict[str, float]:
        """Return the resident MB of the largest process of each kind."""
        kinds: dict[str, list[psutil.Process]] = {
            "hub": [self.hub.process],
            "coordinator": self.coordinators(),
            "site": [site.process for site in self.sites],
            "worker": [process for site in self.sites for process in site.descendants()],
        }
        with suppress(psutil.Error, ValueError):
            return {
                kind: max(process.memory_info().rss for process in processes) / 1e6
                for kind, processes in kinds.items()
            }
        return {}


def measure_soak(
    sites: int, rounds: int, faults: int, seed: int, keep: Path | None
) -> dict[str, Any]:
    """Return whether each model equals that of a plain loop, and the memory in the last tenth of
    the rounds relative to the first.
    """
    if sys.platform != "linux" or ctypes.CDLL(None).unshare(_CLONE_NEWNS):
        raise SystemExit(
            "the soak mounts small disks in a namespace of its own, which only root on Linux can"
        )
    subprocess.run(["mount", "--make-rprivate", "/"], check=True)
    generator = random.Random(seed)
    began = time.monotonic()
    plan = sorted(
        (generator.randint(1, int(rounds * (1 - _QUIET_SHARE))), _FAULTS[n % len(_FAULTS)])
        for n in range(faults)
    )
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        study = Study(folder, "abcd"[:sites], rounds, stack)
        if keep is not None:
            stack.callback(
                shutil.copytree,
                folder,
                keep,
                dirs_exist_ok=True,
                ignore=shutil.ignore_patterns("ballast", "*.key"),
            )
        study.approve()
        memory = _run(study, list(plan), generator, rounds)
        if study.version < rounds:
            raise SystemExit(f"the study stopped after {study.version} rounds; --keep has its logs")
        result = {
            "seconds": round(time.monotonic() - began),
            "faults": dict(Counter(fault for _, fault in plan)),
            **_describe_recovery(study),
            **_check_models(study),
            **_compare_memory(first=memory[min(memory)], last=memory[max(memory)]),
        }
    if result["models_wrong"] or not result["completed"]:
        raise SystemExit(f"the study did not complete with the right models: {result}")
    return result


def _read_audits(study: Study) -> list[dict[str, Any]]:
    return [line for file in study.folder.glob("?/site/audit.jsonl") for line in read_audit(file)]


def _describe_recovery(study: Study) -> dict[str, Any]:
    """Return how far the job got, and what it took to get there."""
    end = read_end(study.job.path)
    records = [Steward(study.folder / name / "site").job("soak") for name in study.names]
    logs = [file.read_bytes() for file in study.folder.glob("?/site/*/worker-*.log")]
    return {
        "rounds": study.version,
        "completed": study.job.current_status().phase == "Succeeded",
        "coordinator_restarts": end.resume if end else None,
        "resumed_by_organizer": study.job.read_request().continuations,
        "further_approvals_needed": sum(bool(record.holds) for record in records),
        "requests_repeated": sum("repeated" in line for line in _read_audits(study)),
        "stragglers_canceled": sum(log.count(b" superseded ") for log in logs),
    }


def _check_models(study: Study) -> dict[str, int]:
    """Compare every model that the sites have received with that of a plain loop."""
    # The audit logs say which sites took part in each round.
    by_round = {line["round"]: line["members"] for line in _read_audits(study) if "members" in line}
    members = [by_round[number] for number in sorted(by_round)]
    expected = task.reference(members)

    # The task has noted each model that it trained from. The final one is in files.
    seen = []
    for file in study.folder.glob("seen-*"):
        for line in file.read_text().splitlines():
            number, digest = line.split()
            seen.append((int(number), digest))
    at_sites = list(study.folder.glob("?/site/*/model.safetensors"))
    finals = [*study.job.path.glob("model.safetensors"), *at_sites]
    seen += [(study.version, task.digest(load_file(file)["model"])) for file in finals]
    return {
        "rounds_without_a_site": sum(len(indexes) < len(study.sites) for indexes in members),
        "models_checked": len({version for version, _ in seen}),
        "models_wrong": len({version for version, found in seen if found != expected[version]}),
        "sites_with_final_model": len(at_sites),
    }


def _compare_memory(first: dict[str, list[float]], last: dict[str, list[float]]) -> dict[str, Any]:
    """Return the early and late MB of each kind of process, and the largest ratio of the two."""
    medians = {
        kind: (round(median(first[kind]), 1), round(median(last[kind]), 1)) for kind in first
    }
    ratio = max(late / early for early, late in medians.values())
    return {"memory_mb": medians, "ratio": round(ratio, 3)}


def _run(
    study: Study, plan: list[tuple[int, str]], generator: random.Random, rounds: int
) -> dict[int, dict[str, list[float]]]:
    """Inject each fault when its round has come, until the job is over.

    Return samples of memory by tenth of the rounds.
    """
    memory: dict[int, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    version = 0
    moved_at = time.monotonic()
    while not study.is_over and time.monotonic() < moved_at + _STUCK_SECONDS:
        time.sleep(generator.uniform(0.02, 0.1))
        study.watch()
        if (now := study.version) != version:
            version = now
            moved_at = time.monotonic()
            if version < rounds:
                tenth = 10 * version // rounds
                for kind, megabytes in study.memory().items():
                    memory[tenth][kind].append(megabytes)
        if plan:
            due_round, fault = plan[0]
            if version >= due_round:
                del plan[0]
                tell(f"round {version}: {fault}")
                study.inject(fault, generator)
    return memory
