"""The arguments and options that several benchmarks have."""

from collections.abc import Collection, Iterable
from pathlib import Path
from typing import Annotated, Any, Literal

import typer

Workers = Annotated[int, typer.Option(min=1, help="Number of workers.")]
MaskedWorkers = Annotated[int, typer.Option(min=3, help="Number of workers.")]
Megabytes = Annotated[float, typer.Option(min=0.001, help="Size of the model in MB.")]
Rounds = Annotated[int, typer.Option(min=1, help="Number of measured rounds in each run.")]
RoundsBySize = Annotated[
    int | None,
    typer.Option(min=1, help="Number of measured rounds in each run.", show_default="by size"),
]
Repeats = Annotated[int, typer.Option(min=1, help="Number of runs of FedCore and of its control.")]
Seeds = Annotated[int, typer.Option(min=1, help="Number of runs, with seeds 0, 1, 2...")]
Seed = Annotated[int, typer.Option(min=0, help="Random seed.")]
Tls = Annotated[bool, typer.Option("--tls", help="Use TLS.")]
Secure = Annotated[bool, typer.Option("--secure/--plain", help="Use secure aggregation.")]
OtherCheckout = Annotated[
    Path | None,
    typer.Option(exists=True, file_okay=False, help="Compare with another checkout of FedCore."),
]
Sites = Annotated[int, typer.Option(min=1, max=250, help="Number of sites, each with one worker.")]
JobKind = Annotated[
    Literal["plain", "masked", "compressed", "fedadam"],
    typer.Argument(help="The options of the job."),
]
LinkMbit = Annotated[float, typer.Option(min=0.01, help="Mbit/s of each site's link.")]
RoundTripMs = Annotated[float, typer.Option(min=1, help="Round-trip time of the links.")]
TrainSeconds = Annotated[float, typer.Option(min=0, help="Seconds of training in each round.")]
TimeoutSeconds = Annotated[int, typer.Option(min=1, help="Give up if one run takes longer.")]
HeartFolder = Annotated[
    Path,
    typer.Argument(
        exists=True,
        file_okay=False,
        help="The UCI heart disease data: cleveland.csv, hungarian.csv, switzerland.csv, va.csv.",
    ),
]


def python_with(packages: str) -> Any:
    """Return an option for the interpreter of a peer's environment."""
    return typer.Option(
        exists=True,
        dir_okay=False,
        metavar="PYTHON",
        help=f"The path of a Python that has {packages}.",
    )


def require_known(flag: str, names: Iterable[str], known: Collection[str]) -> None:
    """Check an option whose choices are in a module that is slow to import."""
    for name in names:
        if name not in known:
            raise typer.BadParameter(f"{name} is not one of {', '.join(known)}", param_hint=flag)
