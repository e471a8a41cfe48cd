"""Hosts with their own network, home directory and OpenSSH server."""

import os
import shlex
import subprocess
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

from support.limits import HANG_SECONDS
from support.programs import leave_out, program
from support.waiting import eventually

_SSHD = """ListenAddress {address}
HostKey {folder}/key
AuthorizedKeysFile {folder}/key.pub
PidFile none
StrictModes no
PasswordAuthentication no
ForceCommand export HOME={home} && cd && eval "$SSH_ORIGINAL_COMMAND"
"""


def _run(*command):
    subprocess.run(list(map(str, command)), check=True, timeout=HANG_SECONDS)


def _inside(pid):
    return ["nsenter", f"--target={pid}", "--net"]


def _network_of(pid):
    return Path(f"/proc/{pid}/ns/net").readlink()


@dataclass
class Host:
    address: str
    home: Path
    holder: int
    """The process that keeps its network alive."""

    def processes(self):
        """Return everything that runs on this host, apart from its holder and OpenSSH."""
        found = []
        for process in self._all_processes():
            with suppress(psutil.Error):
                is_ours = process.pid == self.holder or process.name().startswith("sshd")
                if not is_ours:
                    found.append(process)
        return found

    def kill_all(self):
        for process in self._all_processes():
            with suppress(psutil.Error):
                process.kill()

    def _all_processes(self):
        network = _network_of(self.holder)
        for process in list(psutil.process_iter()):
            with suppress(OSError):
                if _network_of(process.pid) == network:
                    yield process


@dataclass
class Lab:
    hosts: list[Host]
    ssh: list[str]
    """Reaches the hosts from the network that connects them."""

    def start(self, host, command, log):
        """Start a shell command on a host, with its output in a file."""
        with log.open("ab") as output:
            return subprocess.Popen(
                [*self.ssh, host.address, command],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )


@contextmanager
def _network():
    """Yield the ID of a process in a new network namespace, which lasts until this one ends."""
    with subprocess.Popen(["unshare", "--net", "cat"], stdin=subprocess.PIPE) as holder:
        eventually(lambda: _network_of(holder.pid) != _network_of("self"))
        _run(*_inside(holder.pid), "ip", "link", "set", "lo", "up")
        yield holder.pid


@contextmanager
def open_lab(folder, count):
    """Yield hosts on a bridge that has no connection to this machine's network."""
    if os.geteuid() != 0:
        leave_out("network namespaces need root")
    sshd = program("sshd")
    Path("/run/sshd").mkdir(exist_ok=True)  # OpenSSH insists on it
    _run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", folder / "key")

    with ExitStack() as stack:
        switch = stack.enter_context(_network())
        ip = [*_inside(switch), "ip"]
        _run(*ip, "link", "add", "bridge0", "up", "type", "bridge")
        _run(*ip, "address", "add", "192.0.2.254/24", "dev", "bridge0")
        options = ["BatchMode=yes", "StrictHostKeyChecking=no", "UserKnownHostsFile=/dev/null"]
        ssh = [*_inside(switch), "ssh", "-q", "-F", "none", "-i", str(folder / "key")]
        ssh += [f"-o{option}" for option in options]

        hosts = []
        for number in range(1, count + 1):
            holder = stack.enter_context(_network())
            host = Host(f"192.0.2.{number}", folder / f"home-{number}", holder)
            host.home.mkdir()
            cable = ["type", "veth", "peer", "name", "eth0", "netns", holder]
            _run(*ip, "link", "add", f"host{number}", "master", "bridge0", "up", *cable)
            _run(*_inside(holder), "ip", "address", "add", f"{host.address}/24", "dev", "eth0")
            _run(*_inside(holder), "ip", "link", "set", "eth0", "up")

            config = folder / f"sshd-{number}.conf"
            home = shlex.quote(str(host.home))
            config.write_text(_SSHD.format(address=host.address, folder=folder, home=home))
            stack.enter_context(subprocess.Popen([*_inside(holder), sshd, "-D", "-f", config]))
            stack.callback(host.kill_all)
            probe = [*ssh, host.address, "true"]
            eventually(lambda probe=probe: subprocess.run(probe, check=False).returncode == 0)
            hosts.append(host)
        yield Lab(hosts, ssh)
