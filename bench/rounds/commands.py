"""The commands that measure the overhead of a round."""

from pathlib import Path
from typing import Annotated

import typer

from bench.harness.figures import report
from bench.harness.options import (
    Megabytes,
    Repeats,
    Rounds,
    RoundsBySize,
    Tls,
    Workers,
    python_with,
)

app = typer.Typer()


@app.command("round")
def round_(
    *,
    workers: Workers = 4,
    mb: Megabytes = 10,
    tls: Tls = False,
    rounds: RoundsBySize = None,
    repeats: Repeats = 5,
) -> None:
    """Time a round against a minimal server that adds up the same bytes."""
    from bench.rounds.overhead import measure_round

    report(measure_round(workers, mb, tls=tls, rounds=rounds, repeats=repeats))


@app.command()
def flower_round(
    *,
    flower: Annotated[Path, python_with("flwr")],
    workers: Workers = 8,
    mb: Megabytes = 0.1,
    rounds: RoundsBySize = None,
    repeats: Repeats = 3,
) -> None:
    """Time a round against Flower's deployment runtime, and against its start_server."""
    from bench.rounds.flower import measure_flower_round

    report(measure_flower_round(flower.absolute(), workers, mb, rounds=rounds, repeats=repeats))


@app.command()
def against(
    checkout: Annotated[
        Path, typer.Argument(exists=True, file_okay=False, help="The other checkout.")
    ],
    *,
    workers: Workers = 8,
    mb: Megabytes = 0.1,
    tls: Tls = False,
    rounds: RoundsBySize = None,
    repeats: Repeats = 10,
) -> None:
    """Time a round against another checkout of FedCore."""
    from bench.rounds.against import measure_against

    report(measure_against(checkout, workers, mb, tls=tls, rounds=rounds, repeats=repeats))


@app.command()
def scale(
    workers: Workers = 1000, mb: Megabytes = 0.1, rounds: Rounds = 3, repeats: Repeats = 3
) -> None:
    """Compare the time per worker with that in a job of 100 workers."""
    from bench.rounds.scale import measure_scale

    report(measure_scale(workers, mb, rounds=rounds, repeats=repeats))


@app.command()
def start(
    workers: Workers = 4,
    repeats: Repeats = 5,
    checkout: Annotated[
        Path | None, typer.Option(exists=True, file_okay=False, help="Another checkout to compare.")
    ] = None,
) -> None:
    """Time the start of a job against the start of as many Python interpreters."""
    from bench.rounds.start import measure_start

    report(measure_start(workers, repeats=repeats, other=checkout))
