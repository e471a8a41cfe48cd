"""Draws the pictures of docs/guides/reports.md from a real run: ``make report-pictures``.

``python -m tests.reporting.pictures live-page|report JOB
[OPTION...]`` takes any job, with options of ``fedcore run``.
"""

import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).parents[2]
sys.path[:0] = [str(ROOT / "tests"), str(ROOT)]  # as pytest does

from bench.ports import free_port  # noqa: E402
from support.browser import Tab  # noqa: E402

ASSETS = ROOT / "docs/assets"


def photograph(tab, stem):
    for width in (400, 1400):
        for theme in ("light", "dark"):
            tab.picture(f"{stem}-{width}-{theme}.png", width, theme)
            assert tab.run("document.documentElement.scrollWidth") <= width, (
                f"{stem} is wider than {width} pixels"
            )
    assert tab.errors == []


def main(which, job, *options):
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        run_dir = Path("runs") / (
            Path(job).absolute().parent.name if Path(job).stem == "job" else Path(job).stem
        )
        command = [
            sys.executable,
            "-m",
            "fedcore.cli.main",
            "run",
            Path(job).absolute(),
            "--run-dir",
            run_dir,
            *options,
        ]
        # On the usual port, the page would go on to show the next job.
        command.append(f"--metrics-port={free_port()}")
        # The browser starts first, because a short job would end before it is ready.
        with Tab(folder / "browser", "about:blank") as tab:
            with subprocess.Popen(command, cwd=folder, stderr=subprocess.PIPE, text=True) as run:
                for line in run.stderr:
                    print(line, end="", file=sys.stderr)
                    if " run_started " in line:
                        tab.call("Page.navigate", url=line.split("page=")[1].strip())
            assert run.returncode == 0
            assert "✔ Succeeded" in tab.text(), "the job ended before the page was loaded"
            if which == "report":
                tab.call("Page.navigate", url=(folder / run_dir / "report.html").as_uri())
                tab.wait_for("Written by FedCore")
            photograph(
                tab,
                ASSETS / {"live-page": "live-page/live-page", "report": "reports/report"}[which],
            )


if __name__ == "__main__":
    main(*sys.argv[1:])
