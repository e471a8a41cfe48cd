"""Draws the pictures of docs/guides/reports.md from a real run: ``make report-pictures``.

``python -m tests.reporting.pictures JOB [OPTION...]`` takes any job, with options of
``fedcore run``.
"""

import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).parents[2]
sys.path[:0] = [str(ROOT / "tests"), str(ROOT)]  # as pytest does

from support.browser import Tab  # noqa: E402

ASSETS = ROOT / "docs/assets"


def photograph(tab, stem):
    for width in (400, 1400):
        for theme in ("light", "dark"):
            tab.picture(f"{stem}-{width}-{theme}.png", width, theme)
            assert tab.page.evaluate("document.documentElement.scrollWidth") <= width, (
                f"{stem} is wider than {width} pixels"
            )
    assert tab.errors == []


def main(job, *options):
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
        subprocess.run(command, cwd=folder, check=True)
        with Tab() as tab:
            tab.visit((folder / run_dir / "report.html").as_uri())
            tab.wait_for("Written by FedCore")
            photograph(tab, ASSETS / "reports/report")


if __name__ == "__main__":
    main(*sys.argv[1:])
