"""The commands that measure simulations."""

from pathlib import Path
from typing import Annotated

import typer

from bench.harness.figures import report
from bench.harness.options import (
    Repeats,
    Rounds,
    python_with,
)

app = typer.Typer()

_Clients = Annotated[int, typer.Option(min=1, help="Number of clients.")]
_PerRound = Annotated[int, typer.Option(min=1, help="Number of clients that train in a round.")]
_Flower = Annotated[Path | None, python_with("PyTorch, and flwr with its simulation extra")]


@app.command()
def simulate(
    clients: _Clients = 1000,
    per_round: _PerRound = 100,
    dirichlet: Annotated[
        float,
        typer.Option(min=0, metavar="ALPHA", help="Draw unequal client sizes; 0 for equal ones."),
    ] = 0,
    rounds: Rounds = 20,
    repeats: Repeats = 3,
) -> None:
    """Time a round of simulated clients against a plain loop with the same training."""
    from bench.simulation.clients import measure_simulate

    report(measure_simulate(clients, per_round, rounds=rounds, repeats=repeats, alpha=dirichlet))


@app.command()
def peers(
    pfl: Annotated[Path | None, python_with("PyTorch and pfl 0.6")] = None,
    flower: _Flower = None,
    clients: _Clients = 1000,
    per_round: _PerRound = 100,
    rounds: Rounds = 10,
    repeats: Repeats = 5,
) -> None:
    """Time a round of simulated clients against pfl-research and Flower."""
    if pfl is None and flower is None:
        raise typer.BadParameter("give --pfl, --flower or both")
    from bench.simulation.peers import measure_peers

    report(measure_peers(clients, per_round, pfl, flower, rounds=rounds, repeats=repeats))


@app.command()
def sweep(flower: _Flower = None) -> None:
    """Time a sweep of 30 small simulations against a loop of fedcore run."""
    from bench.simulation.sweep import measure_sweep

    report(measure_sweep(flower))
