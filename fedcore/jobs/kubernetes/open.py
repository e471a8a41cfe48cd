"""``kubectl fedjob open``: show the live page of a job on a cluster in a browser, through
``kubectl port-forward``.
"""

from __future__ import annotations

import os
import sys
import webbrowser
from typing import TYPE_CHECKING

from fedcore._util.process.ports import LOOPBACK, METRICS_PORT
from fedcore.jobs.kubernetes.errors import USAGE, CommandError
from fedcore.jobs.kubernetes.kubectl import serving
from fedcore.jobs.kubernetes.watcher import JobSource, JobWatcher

if TYPE_CHECKING:
    from fedcore.jobs.kubernetes.api_client import Http
    from fedcore.jobs.kubernetes.kubectl import Kubectl
    from fedcore.jobs.kubernetes.snapshot import Snapshot

_LOOK_SECONDS = 1.0
_DELETED = 1


def open_page(http: Http, kubectl: Kubectl, name: str, *, port: int, browser: bool) -> int:
    """Forward the page to a local port until the job ends; 0 picks a free port.

    A restarted coordinator keeps the same port.

    Raises
    ------
    CommandError
        The job was not found, has ended or was deleted, or the port cannot be forwarded.
    """
    source = JobSource(http, kubectl.namespace, name)
    snapshot = source.read()
    report = f"`kubectl fedjob report {name} -n {snapshot.namespace}` writes its report"
    if snapshot.end is not None:
        raise CommandError(
            f"job {name} has ended, so its live page is no longer available; {report}", USAGE
        )
    watcher, shown = JobWatcher(source), False
    watcher.start()
    while snapshot.end is None:
        pod = snapshot.current.get(None)
        if pod is None or not pod.ready:
            snapshot = _next(watcher, snapshot)
            continue
        ports = f"{port or ''}:{METRICS_PORT}"
        command = kubectl.command("port-forward", f"--address={LOOPBACK}", f"pod/{pod.name}", ports)
        with serving(command, "port-forward", "Forwarding from ") as (output, first):
            port = port or int(first.partition(" -> ")[0].rpartition(":")[2])
            if not shown:
                shown = True
                _show(f"http://{LOOPBACK}:{port}/", browser=browser)
            while (
                snapshot.end is None
                and snapshot.current.get(None) is not None
                and not _has_ended(output)
            ):
                snapshot = _next(watcher, snapshot)
    watcher.stop()
    print(f"Job {name} has ended; {report}.")
    return 0


def _next(watcher: JobWatcher, before: Snapshot) -> Snapshot:
    """Wait for a change, at most a second, and return the state of the job."""
    found = watcher.wait(_LOOK_SECONDS)
    if watcher.gone and (found is None or found.end is None):
        raise CommandError(f"job {before.name} was deleted before it ended", _DELETED)
    return found or before


def _has_ended(output: int) -> bool:
    """Drain kubectl's per-connection output and return whether it has exited, which it does when
    the pod is gone.
    """
    os.set_blocking(output, False)
    try:
        while os.read(output, 65536):
            pass
    except BlockingIOError:
        return False
    return True


def _show(address: str, *, browser: bool) -> None:
    """Print the URL and open it in a graphical browser, if there is one.

    A text-mode browser would take over the terminal.
    """
    print(f"Live page: {address}  (Ctrl-C stops forwarding without affecting the job)", flush=True)
    if browser and (
        sys.platform == "darwin"
        or any(os.environ.get(name) for name in ("DISPLAY", "WAYLAND_DISPLAY"))
    ):
        webbrowser.open(address)
