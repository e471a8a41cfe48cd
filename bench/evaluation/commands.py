"""The commands that measure the accuracy of evaluations."""

from typing import Annotated

import typer

from bench.harness.figures import report
from bench.harness.options import (
    HeartFolder,
    Seeds,
)

app = typer.Typer()


@app.command()
def heart(folder: HeartFolder, seeds: Seeds = 3) -> None:
    """Compare four hospitals' own, federated and pooled models with scikit-learn's."""
    from bench.evaluation.heart import measure_heart

    report(measure_heart(folder, seeds))


@app.command()
def auc(
    folder: HeartFolder,
    splits: Annotated[int, typer.Option(min=1, help="Number of random splits of each size.")] = 50,
) -> None:
    """Measure what a pooled AUC reveals, and how far it is from the exact one."""
    from bench.evaluation.auc import measure_auc

    report(measure_auc(folder, splits))


@app.command()
def intervals(
    patients: Annotated[
        list[int] | None,
        typer.Option(min=50, help="Size of a study. Repeatable.", show_default="200 and 2000"),
    ] = None,
    studies: Annotated[int, typer.Option(min=1, help="Number of studies of each size.")] = 1000,
) -> None:
    """Measure how often confidence intervals cover the true value."""
    from bench.evaluation.intervals import measure_intervals

    report(measure_intervals(patients or [200, 2000], studies))


@app.command()
def patient_intervals(
    patients: Annotated[
        list[int] | None,
        typer.Option(min=10, help="Size of a study. Repeatable.", show_default="10 to 200"),
    ] = None,
    studies: Annotated[int, typer.Option(min=1, help="Number of studies of each size.")] = 1000,
) -> None:
    """Measure the same for patients with several rows, and for missed lesions."""
    from bench.evaluation.patient_intervals import measure_patient_intervals

    report(measure_patient_intervals(patients or [10, 20, 30, 60, 100, 200], studies))


@app.command()
def detection(
    federations: Annotated[int, typer.Option(min=10, help="Number of random federations.")] = 200,
) -> None:
    """Compare the pooled mean average precision with pycocotools': error, bytes and time."""
    from bench.evaluation.detection import measure_detection

    report(measure_detection(federations))
