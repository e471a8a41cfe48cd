"""Remove what macOS lacks from every Python process that has this folder on its ``PYTHONPATH``."""

import errno
import fcntl
import mmap
import os
import resource
import select
import selectors
import signal
import socket
import sys
import time
from types import SimpleNamespace

_MISSING = {
    os: (
        "fdatasync sched_getaffinity sched_setaffinity pidfd_ memfd_ eventfd O_TMPFILE O_PATH "
        "O_NOATIME posix_fa pipe2 splice waitid copy_file_range getxattr setxattr listxattr "
        "getresuid unshare"
    ),
    fcntl: "F_SETLEASE F_GETLEASE F_SETPIPE_SZ F_GETPIPE_SZ F_NOTIFY F_ADD_SEALS",
    mmap: "MAP_POPULATE MADV_HUGEPAGE MADV_DONTFORK",
    resource: "prlimit RUSAGE_THREAD",
    select: "epoll EPOLL",
    signal: "pidfd_ sigtimedwait sigwaitinfo SIGRTM SIGPWR",
    socket: (
        "SO_PEERCRED SO_PASSCRED TCP_CORK TCP_QUICKACK TCP_KEEPIDLE TCP_USER_TIMEOUT TCP_INFO "
        "MSG_MORE SOCK_CLOEXEC SOCK_NONBLOCK"
    ),
    time: "CLOCK_BOOTTIME",
}
"""The starts of the names, by module."""

# The default selector keeps epoll. Unlike poll, it has a descriptor, as kqueue has on macOS.
selectors.select = SimpleNamespace(**vars(select))
for _module, _starts in _MISSING.items():
    for _name in [name for name in vars(_module) if name.startswith(tuple(_starts.split()))]:
        delattr(_module, _name)
        if _name in getattr(_module, "__all__", ()):
            _module.__all__.remove(_name)
# Since Python 3.13, thread pools call this function, which uses sched_getaffinity on Linux.
if hasattr(os, "process_cpu_count"):
    os.process_cpu_count = os.cpu_count
os.environ["FEDCORE_FORK"] = "0"


def _refuse(event, arguments):
    if event in {"open", "os.listdir", "os.scandir"} and str(arguments[0]).startswith(
        ("/proc/", "/sys/", "/dev/full")
    ):
        frame = sys._getframe()
        # Which has other means on macOS.
        while frame is not None and not frame.f_globals.get("__name__", "").startswith("psutil"):
            frame = frame.f_back
        if frame is None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), arguments[0])
    if event in {"socket.bind", "socket.connect"} and isinstance(arguments[1], str | bytes):
        address = os.fsencode(arguments[1])
        if address.startswith(b"\0") or len(address) >= 104:
            raise OSError(errno.EINVAL, "an abstract address, or one that is too long")


sys.addaudithook(_refuse)
