"""The commands that measure the project, and fill in docs/benchmarks.md."""

from pathlib import Path
from typing import Annotated

import typer

from bench.harness.figures import report
from bench.harness.options import (
    python_with,
)

app = typer.Typer()


@app.command()
def page(
    sections: Annotated[
        list[str] | None,
        typer.Argument(help="Anchors of sections, such as slow-workers.", show_default="all"),
    ] = None,
    flower: Annotated[Path | None, python_with("flwr")] = None,
) -> None:
    """Run the commands in the tables of docs/benchmarks.md, and fill in their results."""
    from bench.project.page import PAGE, update_page

    update_page(PAGE, sections, flower)


@app.command()
def surface() -> None:
    """Count lines, commands, flags, fields, refused pairs of options and words of docs."""
    from bench.project.surface import measure_surface

    report(measure_surface())


@app.command()
def imports(
    checkout: Annotated[
        Path | None, typer.Option(exists=True, file_okay=False, help="Another checkout to compare.")
    ] = None,
) -> None:
    """Count the lines of FedCore that each process of a plain NumPy job imports."""
    from bench.project.imported_lines import measure_imports

    report(measure_imports(checkout))


@app.command()
def coverage(command: Annotated[list[str], typer.Argument(help="The command, after --.")]) -> None:
    """List the statements that a command such as .ci/run never reaches."""
    from bench.harness.job import ROOT
    from bench.project.line_coverage import measure_coverage

    report(measure_coverage(ROOT, command))


@app.command()
def flower_examples(
    folder: Annotated[
        Path, typer.Argument(exists=True, file_okay=False, help="Flower's examples folder.")
    ],
    names: Annotated[
        list[str] | None, typer.Argument(help="The examples to try.", show_default="all")
    ] = None,
) -> None:
    """Try Flower's examples with FedCore. Needs their packages."""
    from bench.project.flower_examples import try_examples

    report(try_examples(folder.resolve(), names))
