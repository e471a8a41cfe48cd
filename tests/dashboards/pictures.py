"""Draw the dashboards of the demo's job.

``make dashboards-pictures`` runs that job on this machine, and draws the pictures of the docs. The
overview needs several jobs, so tests/e2e/test_metrics.py draws it.
"""

import json
import os
import subprocess
import sys
import tempfile
from datetime import datetime
from pathlib import Path

from hack.demo.port_forward import forwarding
from hack.demo.shell import DemoError, Shell
from support.ports import free_port
from support.prometheus import serve
from support.watched import target as scrape_target
from tests.cluster.build import target
from tests.dashboards.drawing import draw

_PICTURES = (("fedcore-run", "dark"), ("fedcore-run", "light"), ("fedcore-workers", "dark"))
_PICTURE_ROUND = 30
"""The pictures show the job while it runs, ten rounds after a worker was killed."""


def open_shell():
    """Return a shell for the demo's cluster, of either kind."""
    return Shell({"PATH": f"{target()}:{os.environ['PATH']}"})


def read_time_range(shell):
    """Return when the demo's job first had a quorum and when it ended, as Unix times."""
    status = json.loads(shell.read("kubectl get federatedjob demo --output json"))["status"]
    if "completionTime" not in status:
        raise DemoError("the demo's job has not ended yet")
    fields = ("quorumFirstMetTime", "completionTime")
    return [datetime.fromisoformat(status[name]).timestamp() for name in fields]


def draw_pictures(folder, prometheus_url, start, end):
    """Draw the pictures into a folder, and return a `Drawn` for each file name."""
    pictures = {}
    for uid, theme in _PICTURES:
        name = f"{uid}-{theme}.png"
        pictures[name] = draw(
            uid,
            prometheus_url,
            folder / name,
            theme=theme,
            span_seconds=int(end - start),
            end=end,
            federatedjob="demo",
            window="30s",
        )
    return pictures


def draw_demo(folder):
    """Draw the job that ``make demo`` has run on its cluster."""
    shell = open_shell()
    start, end = read_time_range(shell)
    with forwarding(shell, "prometheus", 9090) as port:
        return draw_pictures(folder, f"http://127.0.0.1:{port}", start, end)


def draw_local_run(folder, scratch):
    """Run the demo's job on this machine, with a slow and a killed worker, and draw it midway."""
    port = free_port()
    scrape = {"job_name": "demo", "static_configs": [scrape_target(port)]}
    command = [Path(sys.executable).with_name("fedcore"), "run", "hack/demo/job.yaml"]
    command += ["--kill", "worker-1@20", "--slow", "worker-3=3.3"]
    command += ["--run-dir", str(scratch / "run"), "--metrics-port", str(port), "--no-report"]
    with serve(scratch, [scrape]) as prometheus:
        subprocess.run(command, check=True)
        start = prometheus.value("last_over_time(fedcore_run_start_timestamp_seconds[1h])")
        midway = f"timestamp(fedcore_current_round <= {_PICTURE_ROUND})"
        end = prometheus.value(f"max_over_time({midway}[1h:1s])")
        return draw_pictures(folder, prometheus.url, start, end)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        pictures = draw_local_run(Path("docs/dashboards"), Path(scratch))
    for name, drawn in pictures.items():
        print(f"{name}: {drawn.ok} of {drawn.total} panels have data", *drawn.empty, sep="; not ")
        assert not drawn.errors, drawn.errors
