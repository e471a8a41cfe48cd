"""Draw the dashboards of the job that ``make demo`` has run: ``make dashboards-pictures``.

The overview needs several jobs, so tests/e2e/test_metrics.py draws it.
"""

import json
import os
import sys
from datetime import datetime
from pathlib import Path

from demo.shell import KUBECONFIG, DemoError, Shell
from tests.cluster.build import target
from tests.dashboards.drawing import draw

_PICTURES = (("fedcore-run", "dark"), ("fedcore-run", "light"), ("fedcore-workers", "dark"))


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


def draw_demo(folder):
    """Draw the pictures into a folder, and return a `Drawn` for each file name."""
    shell = open_shell()
    start, end = read_time_range(shell)
    pictures = {}
    with shell.forwarding("prometheus", 9090) as port:
        for uid, theme in _PICTURES:
            name = f"{uid}-{theme}.png"
            pictures[name] = draw(
                uid,
                f"http://127.0.0.1:{port}",
                folder / name,
                theme=theme,
                span_seconds=int(end - start),
                end=end,
                federatedjob="demo",
                window="30s",
            )
    return pictures


if __name__ == "__main__":
    if not KUBECONFIG.exists():
        sys.exit("error: run `make demo` first")
    for name, drawn in draw_demo(Path("docs/dashboards")).items():
        print(f"{name}: {drawn.ok} of {drawn.total} panels have data", *drawn.empty, sep="; not ")
        assert not drawn.errors, drawn.errors
