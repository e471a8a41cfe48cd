"""The command that measures refusals."""

from typing import Annotated

import typer

from bench.harness.figures import report

app = typer.Typer()


@app.command()
def limits(
    rows: Annotated[
        list[str] | None,
        typer.Argument(
            help="Measure only the rows of the table whose name has one of these texts."
        ),
    ] = None,
) -> None:
    """Exceed each limit on input, and compare CPU time and peak memory with a valid input."""
    from bench.limits.refusals import measure_refusals

    report(measure_refusals(rows or [""]))
