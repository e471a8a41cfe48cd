"""A real Slurm with two nodes on loopback, from Debian's packages, which are only unpacked.

It needs root. ``python -m tests.support.slurm FOLDER`` runs one until it is interrupted.
"""

from __future__ import annotations

import os
import shutil
import signal
import socket
import stat
import subprocess
import sys
import sysconfig
import tempfile
from contextlib import closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING

import psutil

from fedcore._util.files.lock import lock_file

from .ports import free_port
from .waiting import eventually

if TYPE_CHECKING:
    from collections.abc import Sequence

_PACKAGES = ["slurmctld", "slurmd", "slurm-client", "slurm-wlm-basic-plugins", "munge"]
_NODES = ("node1", "node2")
_GPUS = 2
_LIBRARIES = f"usr/lib/{sysconfig.get_config_var('MULTIARCH')}"
_CONFIGURATION = """
ClusterName=test
SlurmctldHost={host}(127.0.0.1)
SlurmctldPort={port}
CommunicationParameters=NoInAddrAny,NoCtldInAddrAny
SlurmUser=root
SlurmdUser=root
AuthInfo=socket={folder}/munge.socket
PluginDir={programs}/{libraries}/slurm-wlm
PlugStackConfig={folder}/plugstack.conf
StateSaveLocation={folder}/state
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/%n.pid
SlurmdSpoolDir={folder}/%n
SlurmdParameters=config_overrides
ProctrackType=proctrack/{tracking}
TaskPlugin=task/none
TaskProlog={folder}/prolog
MpiDefault=none
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SchedulerParameters=sched_interval=1
ReturnToService=2
EnforcePartLimits=ALL
GresTypes=gpu
{nodes}
PartitionName=main Nodes=ALL Default=YES
PartitionName=short Nodes=ALL MaxTime=1
"""
# A process on a node has no route, and cannot see the folders that are named before `--`.
_NODE = """
import fcntl, os, socket, struct, subprocess, sys
end = sys.argv.index("--")
fcntl.ioctl(socket.socket(), 0x8914, struct.pack("16sH22x", b"lo", 1))  # loopback up
for folder in sys.argv[1:end]:
    subprocess.run(["mount", "-t", "tmpfs", "none", folder], check=True)
os.chdir("/")
os.execv(sys.argv[end + 1], sys.argv[end + 1 :])
"""


def is_available() -> bool:
    """Return whether this machine can run it."""
    return os.getuid() == 0 and shutil.which("apt-get") is not None


def on_isolated_node(*unshared: Path) -> list[str]:
    """Return what follows ``srun``'s options, for a node without a network or these folders."""
    return ["unshare", "--net", "--mount", sys.executable, "-c", _NODE, *map(str, unshared), "--"]


def _install() -> Path:
    """Return a folder in the user's cache with the packages, and the libraries that they lack."""
    cache = Path(os.environ.get("FEDCORE_CACHE") or Path.home() / ".cache" / "fedcore").absolute()
    folder = cache / "slurm"
    cache.mkdir(parents=True, exist_ok=True)
    lock = lock_file(cache / "slurm.lock", 600)
    assert lock is not None
    try:
        if not (folder / "installed").exists():
            _unpack_packages(folder)
            (folder / "installed").touch()
    finally:
        os.close(lock)
    return folder


def _unpack_packages(folder: Path) -> None:
    with tempfile.TemporaryDirectory() as downloads:
        apt = ["apt-get", "-qq", "-o", "APT::Sandbox::User=root", "-o", "DPkg::Lock::Timeout=300"]
        options = ["--download-only", "--reinstall", "--no-install-recommends", "--yes"]
        archives = ["-o", f"Dir::Cache::archives={downloads}"]
        subprocess.run([*apt, "update"], check=True)
        subprocess.run([*apt, *archives, "install", *options, *_PACKAGES], check=True)
        for package in Path(downloads).glob("*.deb"):
            subprocess.run(["dpkg-deb", "--extract", package, folder], check=True)
    # A daemon that is started under its packaged name ignores the nodes' GPUs.
    for daemon in (folder / "usr/sbin").glob("*-wlm"):
        daemon.replace(daemon.with_name(daemon.name.removesuffix("-wlm")))


class Slurm:
    """The cluster. Its commands work in a process that has `variables`.

    With the ``tracking`` ``linuxproc``, a signal reaches every process of a job. With ``pgid``, it
    reaches only the first, as with the cgroups of most real clusters.
    """

    def __init__(self, tracking: str = "pgid") -> None:
        self._programs = programs = _install()
        # The path of a test's folder is too long for a socket.
        self.folder = Path(tempfile.mkdtemp(prefix="slurm-"))
        libraries = [programs / _LIBRARIES, programs / _LIBRARIES / "slurm-wlm"]
        self.variables = {
            "SLURM_CONF": str(self.folder / "slurm.conf"),
            "PATH": f"{programs}/usr/bin:{os.environ['PATH']}",
            "LD_LIBRARY_PATH": ":".join(map(str, libraries)),
        }
        self.gpus = [self.folder / f"nvidia{number}" for number in range(_GPUS)]
        """Devices that are like /dev/null, and that Slurm hands out as GPUs."""
        self._daemons: list[subprocess.Popen[bytes]] = []
        try:
            self._configure(tracking)
            self._start_daemons()
        except BaseException:
            self.close()
            raise

    def _configure(self, tracking: str) -> None:
        folder = self.folder
        host = socket.gethostname().partition(".")[0]
        nodes = [
            f"NodeName={name} NodeHostname={host} NodeAddr=127.0.0.1 Port={free_port()} CPUs=8 "
            f"Gres=gpu:{_GPUS}"
            for name in _NODES
        ]
        configuration = _CONFIGURATION.format(
            host=host,
            port=free_port(),
            folder=folder,
            programs=self._programs,
            libraries=_LIBRARIES,
            tracking=tracking,
            nodes="\n".join(nodes),
        )
        (folder / "slurm.conf").write_text(configuration)
        (folder / "plugstack.conf").touch()
        for device in self.gpus:
            os.mknod(device, stat.S_IFCHR | 0o600, os.stat(os.devnull).st_rdev)  # noqa: PTH116
        gres = [f"Name=gpu File={device}\n" for device in self.gpus]
        (folder / "gres.conf").write_text("".join(gres))
        # Slurm copies what follows `print` to each job's standard output.
        (folder / "prolog").write_text("#!/bin/sh\necho 'print Welcome to the cluster'\n")
        (folder / "prolog").chmod(0o700)
        (folder / "munge.key").write_bytes(os.urandom(128))
        (folder / "munge.key").chmod(0o600)

    def _start_daemons(self) -> None:
        folder = self.folder
        names = {"key-file": "key", "socket": "socket", "seed-file": "seed", "pid-file": "pid"}
        files = [f"--{option}={folder}/munge.{name}" for option, name in names.items()]
        self._start("munged", "--foreground", "--force", *files)
        eventually((folder / "munge.socket").exists, "munged", log=folder / "daemons.log")
        self._start("slurmctld", "-D")
        for name in _NODES:
            stepd = f"{self._programs}/usr/sbin/slurmstepd"
            self._start("slurmd", "-D", "-N", name, "-d", stepd)

        def are_nodes_idle() -> bool:
            states = self.run("sinfo", "-h", "-N", "-p", "main", "-o", "%t", check=False)
            return states.split() == ["idle"] * len(_NODES)

        eventually(are_nodes_idle, "the nodes", log=folder / "daemons.log")

    def _start(self, daemon: str, *arguments: str) -> None:
        with (self.folder / "daemons.log").open("ab") as log:
            process = subprocess.Popen(
                [self._programs / "usr/sbin" / daemon, *arguments],
                env=os.environ | self.variables,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        self._daemons.append(process)

    def run(self, *command: str, check: bool = True) -> str:
        """Return the output of a command of Slurm."""
        environment = os.environ | self.variables
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=check)
        return done.stdout

    def hold_queue(self, *, is_held: bool = True) -> None:
        """Make all new jobs wait, or let them start."""
        for partition in "main", "short":
            state = "DOWN" if is_held else "UP"
            self.run("scontrol", "update", f"PartitionName={partition}", f"State={state}")

    def list_states(self) -> list[str]:
        """Return the state of each job that has not ended, such as PENDING or RUNNING."""
        return self.run("squeue", "--noheader", "--format=%T").split()

    def list_jobs(self, fields: Sequence[str]) -> list[list[str]]:
        """Return these fields of squeue, such as ``%M``, for all jobs of the last minutes."""
        output = self.run("squeue", "--noheader", "--states=all", f"--format={'|'.join(fields)}")
        return [line.split("|") for line in output.splitlines()]

    def close(self) -> None:
        """End the daemons and whatever still runs on the nodes, and delete the cluster's files."""
        for daemon in self._daemons:
            daemon.kill()
            daemon.wait()
        # A job's slurmstepd has left its parent, but listens in this cluster's folder.
        for process in psutil.process_iter():
            with suppress(psutil.Error):
                if not process.name().startswith("slurmstepd"):
                    continue
                if any(str(self.folder) in link.laddr for link in process.net_connections("unix")):
                    for member in *process.children(recursive=True), process:
                        member.kill()
        shutil.rmtree(self.folder)


def main() -> None:
    """Run a cluster, and write the variables that its commands need to FOLDER/slurm.env."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    with closing(Slurm(*sys.argv[2:])) as slurm:
        lines = [f"export {name}={value}\n" for name, value in slurm.variables.items()]
        Path(sys.argv[1], "slurm.env").write_text("".join(lines))
        signal.pause()


if __name__ == "__main__":
    main()
