"""Move a benchmark into a network and a mount namespace of its own.

No traffic leaves them, and their links, routes and mounts end with the benchmark.
"""

from __future__ import annotations

import os
import shutil
import signal
import sys
from typing import NamedTuple

from bench.emulation.system import call_libc, run

_CLONE_NEWNS = 0x0002_0000
_CLONE_NEWNET = 0x4000_0000


class Needs(NamedTuple):
    """What a part of the emulation needs of the machine, besides root."""

    device: str
    programs: tuple[str, ...]


def find_lack(*needs: Needs) -> str | None:
    """Return what this machine lacks and what to do about it, or None if it has everything."""
    if sys.platform != "linux" or os.geteuid() != 0:
        return "this benchmark emulates links and disks; run it as root on Linux"
    for device, programs in needs:
        try:
            os.close(os.open(device, os.O_RDWR))
        except OSError as error:
            return (
                f"cannot open {device}: {error.strerror}; "
                "load its kernel module, or give the device to this container"
            )
        for program in ("ip", "mount", "setpriv", *programs):
            if not shutil.which(program):
                return f"{program} is not on the PATH; install it"
    return None


def enter_namespaces(*needs: Needs) -> None:
    """Isolate this thread and all that it starts, for good. Exit if the machine cannot."""
    if lack := find_lack(*needs):
        raise SystemExit(lack)
    try:
        call_libc("unshare", _CLONE_NEWNS | _CLONE_NEWNET)
    except OSError as error:
        raise SystemExit(
            f"cannot create namespaces: {error.strerror}; a container has to be privileged"
        ) from error

    # Otherwise, new mounts could spread to the machine's own namespace.
    run("mount", "--make-rprivate", "/")
    run("ip", "link", "set", "lo", "up")

    # An exception unwinds the `with` blocks, which remove processes, devices and control groups.
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: sys.exit("the benchmark was asked to stop"))
