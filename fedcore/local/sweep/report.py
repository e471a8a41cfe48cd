"""Write the results of a sweep: two CSV files, the plots, and an HTML page."""

from __future__ import annotations

import csv
import io
from typing import TYPE_CHECKING, Any

from fedcore._util.files.sync import write_atomically
from fedcore.protocol.run_files import PLOTS, REPORT

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

    from fedcore.local.sweep.results import SweepResults

SETTINGS_CSV = "settings.csv"
RUNS_CSV = "runs.csv"


def write_tables(path: Path, results: SweepResults) -> None:
    """Write a CSV file with a row for each setting, and one with a row for each run. Remove the page and plots of earlier results."""
    for stale in (path / REPORT, *path.glob(f"{PLOTS}/curves*")):
        stale.unlink(missing_ok=True)
    write_atomically(path / SETTINGS_CSV, _csv(results.setting_rows()))
    write_atomically(path / RUNS_CSV, _csv(results.run_rows()))


def write_page(path: Path, results: SweepResults) -> Path:
    """Write the plots and the page, and return the page's path. Requires matplotlib."""
    from fedcore.local.sweep.plot import CAPTION, draw_curves
    from fedcore.reporting.html_page import Page, Section, Table, number, picture, render

    pictures = draw_curves(results)
    (path / PLOTS).mkdir(exist_ok=True)
    for name, files in pictures.items():
        for kind, content in files.items():
            write_atomically(path / PLOTS / f"{name}.{kind}", content)
    head, *rows = results.table()
    axes = len(results.settings[0].setting)
    runs = [
        [
            *(value for _, value in run.trial.setting),
            str(run.trial.seed),
            run.summary.get("reason", run.phase),
            *(number(run.values.get(column)) or "-" for column in results.columns),
            run.run_dir.name,
        ]
        for run in results.runs
    ]
    job = results.runs[0].trial.job.metadata.name
    page = Page(
        title=f"{job} sweep",
        heading=f"Sweep of {job}",
        notes=results.warnings(),
        tables=[Table("Results", head, rows, " ".join(results.notes()))],
        sections=[
            Section(
                "Details",
                pictures=[picture(name, files, CAPTION) for name, files in pictures.items()],
                tables=[Table("Runs", [*head[:axes], "seed", "end", *head[axes + 1 :], "directory"], runs)],
            )
        ],
    )
    write_atomically(path / REPORT, render(page))
    return path / REPORT


def _csv(rows: Sequence[Mapping[str, Any]]) -> str:
    text = io.StringIO()
    writer = csv.DictWriter(text, list(rows[0]), lineterminator="\n")
    writer.writeheader()
    writer.writerows(rows)
    return text.getvalue()
