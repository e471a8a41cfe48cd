"""Execute the runs of an experiment, one after the other, and write results.csv, the figure and the
report.

Each run is a ``fedcore run`` in its own process. After Ctrl-C, figure and report contain the
results so far.
"""

from __future__ import annotations

import csv
import io
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime
from importlib.resources import files
from typing import TYPE_CHECKING

from bench.experiments.experiment import EndedRun
from bench.experiments.page import arguments, experiment_page
from fedcore._util.files.sync import write_atomically
from fedcore._util.text import count
from fedcore.protocol.reasons import EXIT_CODE, EndReason
from fedcore.protocol.run_files import JOB, REPORT
from fedcore.runs.directory import new_run_dir
from fedcore.supervision.processes import COMMAND, child_environment
from fedcore.supervision.signals import handled_by, interruptible

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from bench.experiments.experiment import Experiment, ExperimentRun, Row

RESULTS = "results.csv"
FIGURE = "figure"
_INVALID = 2
_LIMIT_SECONDS = 3 * 3600
"""Time limit of a run, in case it hangs. The job itself has a limit of two hours."""
_DRAIN_SECONDS = 60
"""Time for an interrupted run to end. It needs at most 10 s."""


@dataclass
class ExperimentResult:
    """Results of an experiment that has ended or was interrupted."""

    folder: Path
    total: int
    ended: list[EndedRun] = field(default_factory=list)
    rows: list[Row] = field(default_factory=list)
    wrong: list[str] = field(default_factory=list)
    """Messages about unexpected results."""
    refused: str = ""
    """Error message of ``fedcore run`` if the job is invalid."""
    interrupted: bool = False
    seconds: float = 0.0

    @property
    def exit_code(self) -> int:
        """Exit code of ``python -m bench experiment``."""
        if self.refused:
            return _INVALID
        if self.interrupted:
            return EXIT_CODE[EndReason.INTERRUPTED]
        return 1 if self.wrong else 0


def run_experiment(experiment: Experiment, base: Path) -> ExperimentResult:
    """Execute all runs in a new directory in ``base``, and report progress on stderr."""
    began = time.monotonic()
    runs = experiment.runs()
    done = ExperimentResult(new_run_dir(base, experiment.NAME, datetime.now(UTC)), len(runs))
    job = done.folder / JOB
    job.write_text(
        (files("bench.experiments") / "jobs" / f"{experiment.NAME}.yaml").read_text("utf-8"),
        encoding="utf-8",
    )
    for kind in ("runs", "logs"):
        (done.folder / kind).mkdir()
    _print_progress(
        f"{experiment.TITLE}: {count(len(runs), 'run')}, results in "
        f"{os.path.relpath(done.folder)}/\n"
    )
    try:
        with interruptible():
            for number, run in enumerate(runs, 1):
                _print_progress(f"{number:>3}/{len(runs)}  {run.title}, seed {run.seed}: ")
                ended = _make(run, job, done.folder)
                if ended.exit_code == _INVALID:
                    done.refused = ended.log.read_text("utf-8")
                    break
                _take(experiment, ended, done, time.monotonic() - began)
    except KeyboardInterrupt:
        done.interrupted = True
        _print_progress("interrupted\n")
    done.seconds = time.monotonic() - began
    if done.refused and not done.ended:
        shutil.rmtree(done.folder)
        return done
    if done.rows:
        _write_report(experiment, done)
    return done


def _write_report(experiment: Experiment, done: ExperimentResult) -> None:
    from bench.experiments.plots import draw_figure
    from fedcore.reporting.html_page import render

    figure = draw_figure(experiment, done.rows)
    for kind, content in figure.items():
        write_atomically(done.folder / f"{FIGURE}.{kind}", content)
    job = (done.folder / JOB).read_text("utf-8")
    page = experiment_page(
        experiment, done.ended, done.rows, figure, done.wrong, planned=done.total, job=job
    )
    write_atomically(done.folder / REPORT, render(page))


def _take(experiment: Experiment, ended: EndedRun, done: ExperimentResult, seconds: float) -> None:
    wrong = experiment.wrong(ended)
    done.ended.append(ended)
    if ended.summary:
        done.rows += experiment.rows(ended)
        _write_rows(done.folder / RESULTS, experiment.COLUMNS, done.rows)
    if wrong:
        done.wrong.append(f"{ended.run.title}, seed {ended.run.seed}: {wrong}")
    left = seconds / len(done.ended) * (done.total - len(done.ended))
    later = f" · about {left:.0f} s left" if left else ""
    _print_progress(
        f"{wrong or experiment.words(ended)} · {float(ended.summary.get('duration_s', 0)):.1f} "
        f"s{later}\n"
    )


def _make(run: ExperimentRun, job: Path, folder: Path) -> EndedRun:
    run_dir = folder / "runs" / run.name
    log = folder / "logs" / f"{run.name}.jsonl"
    command = [
        *arguments(run, str(job), str(run_dir)),
        "--json",
        "--log-format",
        "json",
        "--no-report",
    ]
    with log.open("wb") as errors:
        child = None
        try:
            with delay_interrupt():
                child = subprocess.Popen(
                    [*COMMAND, *command],
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.PIPE,
                    stderr=errors,
                    env=child_environment(os.environ, {}),
                    # Ctrl-C is forwarded once, because a second one would kill its workers.
                    process_group=0,
                )
            out = _output(child)
            exit_code = child.returncode
        except KeyboardInterrupt:
            if child is not None:
                _stop(child)
            raise
    summary = json.loads(out) if out.strip() else {}
    return EndedRun(run, exit_code, summary, run_dir, log)


def _output(child: subprocess.Popen[bytes]) -> bytes:
    try:
        return child.communicate(timeout=_LIMIT_SECONDS)[0]
    except subprocess.TimeoutExpired:
        return _stop(child)


def _stop(child: subprocess.Popen[bytes]) -> bytes:
    child.send_signal(signal.SIGINT)
    try:
        return child.communicate(timeout=_DRAIN_SECONDS)[0]
    except (subprocess.TimeoutExpired, KeyboardInterrupt):
        child.kill()  # its processes end with it
        return child.communicate()[0]


def _write_rows(path: Path, columns: tuple[str, ...], rows: list[Row]) -> None:
    text = io.StringIO()
    writer = csv.DictWriter(text, columns, lineterminator="\n")
    writer.writeheader()
    writer.writerows(rows)
    write_atomically(path, text.getvalue())


def _print_progress(text: str) -> None:
    print(text, end="", file=sys.stderr, flush=True)


@contextmanager
def delay_interrupt() -> Iterator[None]:
    """Delay an interrupt until the block ends, so that no process starts without being recorded."""
    received: list[int] = []
    try:
        with handled_by(
            lambda number, _: received.append(number), signal.SIGINT, signal.SIGTERM, signal.SIGHUP
        ):
            yield
    finally:
        if received:
            raise KeyboardInterrupt
