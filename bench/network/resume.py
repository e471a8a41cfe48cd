"""Measure the bytes of an upload over a link that keeps breaking, or through nginx with its
defaults: ``python -m bench resume``.

A real worker uploads the initial weights and one update to a real coordinator. The figures are
relative to the size of these two bodies. The control is the same job over a link that does not
break.
"""

from __future__ import annotations

import contextlib
import hashlib
import shutil
import subprocess
import tempfile
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

from bench.harness.figures import tell
from bench.harness.job import echo_job, start_coordinator, start_workers
from fedcore.protocol.events import UpdateReceived
from fedcore.protocol.run_files import MODEL
from tests.support.links import BreakingLink
from tests.support.ports import free_port

if TYPE_CHECKING:
    from collections.abc import Iterator

_NGINX = """\
daemon off;
master_process off;
pid pid;
events {{}}
http {{
    access_log off;
    client_body_temp_path body;
    proxy_temp_path responses;
    server {{ listen 127.0.0.1:{port}; location / {{ proxy_pass http://127.0.0.1:{target}; }} }}
}}
"""


@contextlib.contextmanager
def _nginx(target: int) -> Iterator[int]:
    """Run nginx with its default limit and buffering in front of a port, and yield its own port."""
    port = free_port()
    with tempfile.TemporaryDirectory(prefix="fedcore-bench-") as folder:
        Path(folder, "nginx.conf").write_text(
            _NGINX.format(port=port, target=target), encoding="utf-8"
        )
        command = [
            shutil.which("nginx") or "/usr/sbin/nginx",
            "-e",
            "stderr",
            "-p",
            folder,
            "-c",
            "nginx.conf",
        ]
        with subprocess.Popen(command, stderr=subprocess.DEVNULL) as process:
            try:
                yield port  # the worker retries until it listens
            finally:
                process.terminate()


def _run(megabytes: float, every_bytes: float, *, nginx: bool) -> dict[str, Any]:
    with contextlib.ExitStack() as stack:
        coordinator = stack.enter_context(start_coordinator(echo_job(1, megabytes, 1)))
        port = stack.enter_context(_nginx(coordinator.port)) if nginx else coordinator.port
        link = BreakingLink(port, every_bytes)
        stack.callback(link.close)
        began = time.monotonic()
        with start_workers(coordinator, 1, f"http://127.0.0.1:{link.port}"):
            coordinator.finish()
        needed = 2 * (coordinator.events_of(UpdateReceived)[-1].bytes or 0)
        log = (coordinator.run_dir / "worker-0.log").read_text("utf-8").split()
        repeated = sum(
            int(word.partition("=")[2]) for word in log if word.startswith("repeated_bytes=")
        )
        with (coordinator.run_dir / MODEL).open("rb") as file:
            digest = hashlib.file_digest(file, "sha256").hexdigest()
    return {
        "link_ratio": round(link.up / needed, 4),
        "socket_ratio": round(1 + repeated / needed, 4),
        "breaks": link.breaks,
        "requests": len(link.requests),
        "seconds": round(time.monotonic() - began, 1),
        "model_sha256": digest,
    }


def measure_resume(megabytes: float, break_megabytes: float, *, nginx: bool) -> dict[str, Any]:
    """Return the bytes that entered the link and those that the worker wrote to its sockets,
    relative to the bodies.
    """
    found = _run(megabytes, break_megabytes * 1e6 or float("inf"), nginx=nginx)
    control = _run(megabytes, float("inf"), nginx=False)
    same = found.pop("model_sha256") == control.pop("model_sha256")
    tell(
        f"resume {megabytes:g} MB, {found['breaks']} breaks: {found['link_ratio']} times the "
        f"bytes, control {control['link_ratio']}"
    )
    setup = {"mb": megabytes, "break_mb": break_megabytes, "nginx": nginx}
    return {**setup, **found, "same_model": same, "control": control}
