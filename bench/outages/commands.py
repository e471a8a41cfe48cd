"""The command that measures what failures cost."""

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
