"""The commands that measure differential privacy and secure aggregation."""

from pathlib import Path
from typing import Annotated, Literal

import typer

from bench.harness.figures import report
from bench.harness.options import (
    MaskedWorkers,
    Megabytes,
    Repeats,
    Seeds,
    python_with,
)

app = typer.Typer()


@app.command()
def masks(
    workers: MaskedWorkers = 8,
    mb: Megabytes = 100,
    flower: Annotated[Path | None, python_with("flwr")] = None,
    repeats: Repeats = 3,
) -> None:
    """Time the masking of an update, optionally against Flower's SecAgg+."""
    from bench.privacy.masks import measure_masks

    report(measure_masks(workers, mb, repeats, flower))


@app.command()
def privacy(seeds: Seeds = 3) -> None:
    """Compare accuracy with and without DP-SGD, and epsilon with that of Opacus."""
    from bench.privacy.record_level import measure_privacy

    report(measure_privacy(seeds))


@app.command()
def client_privacy(
    epsilon: Annotated[
        list[float] | None, typer.Option(help="Privacy budget. Repeatable.", show_default="2 and 8")
    ] = None,
    seeds: Seeds = 1,
) -> None:
    """Compare the accuracy of 1,000 clients with and without client-level privacy."""
    from bench.privacy.client_level import measure_client_privacy

    report(measure_client_privacy(epsilon or [2.0, 8.0], seeds))


@app.command()
def audit(
    epsilon: Annotated[float, typer.Option(min=0.1, help="Privacy budget.")] = 3,
    trials: Annotated[
        int, typer.Option(min=1, help="Number of planted records or patients.")
    ] = 2000,
) -> None:
    """Look for planted records in private updates, and in updates without noise."""
    from tests.support.privacy_audit import measure_audit

    report(measure_audit(epsilon, trials))


@app.command()
def private_step(
    model: Annotated[Literal["mlp", "resnet18"], typer.Option(help="What to train.")] = "mlp",
    steps: Annotated[
        int | None,
        typer.Option(min=1, help="Number of steps in each run.", show_default="by model"),
    ] = None,
    threads: Annotated[int, typer.Option(min=1, help="Number of PyTorch threads.")] = 1,
    repeats: Repeats = 5,
) -> None:
    """Time a step of DP-SGD against the faster mode of Opacus."""
    from bench.privacy.step import measure_private_step

    report(measure_private_step(model, repeats, steps, threads))


@app.command()
def private_device(repeats: Repeats = 3) -> None:
    """Time a step of DP-SGD on a simulated GPU, against drawing the noise afterwards."""
    from bench.privacy.device import measure_private_device

    report(measure_private_device(repeats))
