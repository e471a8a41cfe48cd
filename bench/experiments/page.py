"""The report of an experiment: its figure, a table with the paper's values, and each run with the
command to repeat it.
"""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING

from fedcore._util.text import count
from fedcore.protocol.reasons import Phase
from fedcore.protocol.run_files import JOB
from fedcore.reporting.html_page import Page, Table, picture, span

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from bench.experiments.experiment import EndedRun, Experiment, ExperimentRun, Row


def arguments(run: ExperimentRun, job: str, run_dir: str) -> list[str]:
    """Return the arguments of ``fedcore`` for a run."""
    return ["run", job, "--seed", str(run.seed), *run.flags, "--run-dir", run_dir]


def experiment_page(
    experiment: Experiment,
    ended: Sequence[EndedRun],
    rows: Sequence[Row],
    figure: Mapping[str, bytes],
    wrong: Sequence[str],
    *,
    planned: int,
    job: str,
) -> Page:
    """Return the report.

    Parameters
    ----------
    experiment, ended, rows
        The experiment and its results.
    figure
        The figure as ``png`` and ``svg``.
    wrong
        Messages about unexpected results.
    planned
        Planned number of runs.
    job
        Text of the job file.
    """
    complete = not wrong and len(ended) == planned
    runs = [
        (
            f"{each.run.title}, seed {each.run.seed}",
            f"{each.summary.get('reason', 'no summary')}, exit {each.exit_code}",
            span(each.summary.get("duration_s")),
            shlex.join(["fedcore", *arguments(each.run, JOB, f"again/{each.run.name}")]),
        )
        for each in ended
    ]
    return Page(
        title=experiment.TITLE,
        heading=experiment.TITLE,
        phase=str(Phase.SUCCEEDED if complete else Phase.FAILED if wrong else Phase.INTERRUPTED),
        ending=f"{len(ended) - len(wrong)} of {count(planned, 'run')} ended as expected",
        notes=[
            *wrong,
            *(
                []
                if len(ended) == planned
                else [f"Interrupted after {len(ended)} of {planned} runs."]
            ),
        ],
        pictures=[picture("figure", figure, experiment.caption(rows))],
        tables=[
            Table("Values", *experiment.table(rows), note=f"Paper: {experiment.PAPER}"),
            Table(
                "Runs",
                ("run", "result", "duration", "command to repeat it in this directory"),
                runs,
                words=True,
            ),
        ],
        job=job,
    )
