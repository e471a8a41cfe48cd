"""The commands that measure what failures cost."""

from pathlib import Path
from typing import Annotated

import typer

from bench.harness.figures import report
from bench.harness.options import Seeds

app = typer.Typer()


@app.command()
def outages(
    *,
    seeds: Seeds = 3,
    checkout: Annotated[
        Path | None,
        typer.Option(exists=True, file_okay=False, help="Run another checkout of FedCore."),
    ] = None,
) -> None:
    """Count the steps that kills, cut links and a stop waste in a job with long rounds."""
    from bench.outages.measure import measure_outages

    report(measure_outages(seeds, checkout))


@app.command()
def site_outages(
    *,
    minutes: Annotated[float, typer.Option(min=0, help="Length of the round.")] = 25,
) -> None:
    """Cut one masked site's link and kill another, in real time. Needs Lightning."""
    from bench.outages.sites import measure_site_outages

    report(measure_site_outages(minutes))
