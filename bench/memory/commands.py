"""The commands that measure memory."""

from typing import Annotated, Literal

import typer

from bench.harness.figures import report
from bench.harness.options import (
    Megabytes,
    OtherCheckout,
    Repeats,
    Workers,
)

app = typer.Typer()


@app.command()
def memory(workers: Workers = 4, mb: Megabytes = 100) -> None:
    """Compare the coordinator's peak memory with that for a model of 1 kB."""
    from bench.memory.coordinator import measure_memory

    report(measure_memory(workers, mb))


@app.command()
def large_model(
    kind: Annotated[
        Literal["plain", "masked", "compressed", "fedadam", "private"],
        typer.Argument(help="The options of the job."),
    ] = "plain",
    workers: Workers = 2,
    mb: Megabytes = 4000,
    limit_mb: Annotated[
        int,
        typer.Option(min=0, help="The coordinator's memory. 0 sets no limit, and needs no root."),
    ] = 500,
    checkout: OtherCheckout = None,
) -> None:
    """Run two rounds of a large model, with a coordinator that has little memory."""
    from bench.memory.large_model import measure_large_model

    report(measure_large_model(kind, workers, mb, limit_mb, checkout))


@app.command()
def bucket_memory(mb: Megabytes = 1000) -> None:
    """Publish a model to SeaweedFS while one part fails, and measure the memory and the traffic."""
    from bench.memory.bucket import measure_bucket_memory

    report(measure_bucket_memory(mb))


@app.command()
def standstill(
    *,
    mb: Megabytes = 400,
    repeats: Repeats = 3,
    checkout: OtherCheckout = None,
    evaluate: Annotated[bool, typer.Option(help="Evaluate in each round.")] = False,
) -> None:
    """Time how long a script with AdamW waits between two rounds, and measure its worker."""
    from bench.memory.standstill import measure_standstill

    report(measure_standstill(mb, repeats, checkout, evaluates=evaluate))


@app.command()
def memory_growth(
    workers: Workers = 16,
    mb: Megabytes = 1,
    minutes: Annotated[float, typer.Option(min=0.1, help="Duration of the job.")] = 30,
) -> None:
    """Compare the coordinator's memory early and late in a long job."""
    from bench.memory.coordinator import measure_growth

    report(measure_growth(workers, mb, minutes))


@app.command()
def history_memory(
    workers: Workers = 4,
    rounds: Annotated[int, typer.Option(min=1, help="Number of rounds of the long run.")] = 5000,
) -> None:
    """Compare the peak memory of run, resume and report after many rounds and after a tenth."""
    from bench.memory.history import measure_history_memory

    report(measure_history_memory(workers, rounds))


@app.command()
def torch_memory(mb: Megabytes = 200) -> None:
    """Compare a TorchTask's peak memory with that of training without FedCore."""
    from bench.memory.torch_worker import measure_torch_memory

    report(measure_torch_memory(mb))


@app.command()
def numpy_memory(
    kind: Annotated[
        Literal["secure", "compressed", "secure-compressed"],
        typer.Argument(help="Secure aggregation, compression with clipping, or both."),
    ],
    mb: Megabytes = 400,
) -> None:
    """Compare a worker's peak memory with and without masks or compression."""
    from bench.memory.numpy_worker import measure_numpy_memory

    report(measure_numpy_memory(kind, mb))


@app.command()
def script_memory(
    optimizer: Annotated[
        Literal["SGD", "AdamW"], typer.Option(help="The script's optimizer.")
    ] = "SGD",
    mb: Megabytes = 400,
) -> None:
    """Compare the peak memory of a script and its worker with that of the script alone."""
    from bench.memory.script import measure_script_memory

    report(measure_script_memory(optimizer, mb))
