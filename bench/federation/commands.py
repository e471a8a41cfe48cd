"""The commands that measure a hub and its sites."""

from pathlib import Path
from typing import Annotated

import typer

from bench.harness.figures import report
from bench.harness.options import (
    HeartFolder,
    Megabytes,
    Repeats,
    Rounds,
    Seed,
)

app = typer.Typer()

_Keep = Annotated[
    Path | None, typer.Option(file_okay=False, help="Keep the logs in this new folder.")
]


@app.command()
def analysis(repeats: Repeats = 5) -> None:
    """Time study.glm at three sites against statsmodels on the pooled rows."""
    from bench.federation.analysis import measure_analysis

    report(measure_analysis(repeats))


@app.command()
def sandbox(mb: Megabytes = 100, rounds: Rounds = 3, repeats: Repeats = 3) -> None:
    """Time a masked round at three sites, with and without their sandbox."""
    from bench.federation.sandbox import measure_sandbox

    report(measure_sandbox(mb, rounds, repeats))


@app.command()
def slurm(mb: Megabytes = 400, repeats: Repeats = 3) -> None:
    """Measure how long a small site holds a node of a real Slurm, and time a round through it."""
    from bench.federation.slurm import measure_slurm

    report(measure_slurm(mb, repeats))


@app.command()
def approvals(folder: HeartFolder) -> None:
    """Count the approvals that Table 1, twenty regressions and a validation need."""
    from bench.federation.approvals import measure_approvals

    report(measure_approvals(folder))


@app.command()
def federation(
    jobs: Annotated[int, typer.Option(min=1, help="Number of jobs.")] = 20,
    seed: Seed = 0,
    keep: _Keep = None,
) -> None:
    """Check that each job succeeds once while a hub and its sites are killed at random."""
    from bench.federation.kills import measure_federation

    report(measure_federation(jobs, seed, keep))


@app.command()
def soak(
    sites: Annotated[
        int, typer.Option(min=3, max=4, help="Number of sites. A round needs three.")
    ] = 4,
    rounds: Annotated[int, typer.Option(min=2, help="Number of rounds.")] = 1000,
    faults: Annotated[int, typer.Option(min=0, help="Number of faults.")] = 48,
    seed: Seed = 0,
    keep: _Keep = None,
) -> None:
    """Compare a long job under random faults with a plain loop. Needs root."""
    from bench.federation.soak import measure_soak

    report(measure_soak(sites, rounds, faults, seed, keep))
