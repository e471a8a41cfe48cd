"""``python -m bench experiment``: reproduce the figures of the paper."""

from __future__ import annotations

import os
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

if TYPE_CHECKING:
    from bench.experiments.experiment import Experiment

_USAGE = 2
_NEEDED = ("matplotlib",)

app = typer.Typer(
    no_args_is_help=True,
    add_completion=False,
    rich_markup_mode="rich",
    pretty_exceptions_enable=False,
    help="Reproduce the paper's figures with real runs.",
)

_Seeds = Annotated[
    int, typer.Option(min=1, max=100, help="Number of runs per data point, with seeds 0, 1, 2...")
]


def _numbers(flag: str, text: str, minimum: int, maximum: int) -> tuple[int, ...]:
    try:
        numbers = tuple(int(word) for word in text.split(","))
    except ValueError:
        numbers = ()
    if (
        not numbers
        or not all(minimum <= number <= maximum for number in numbers)
        or len(set(numbers)) < len(numbers)
    ):
        raise typer.BadParameter(
            f'"{text}": expected distinct numbers from {minimum} to {maximum}, for example 1,2,4',
            param_hint=flag,
        )
    return numbers


@app.command(
    "accuracy-vs-workers",
    epilog=(
        "Examples: [bold]python -m bench experiment accuracy-vs-workers[/bold]  ·  "
        "[bold]FEDCORE_DATA=FOLDER python -m bench experiment accuracy-vs-workers --images "
        "40000[/bold], as in the paper"
    ),
)
def accuracy_vs_workers(
    *,
    workers: Annotated[
        str, typer.Option(metavar="N,N...", help="Worker counts to compare.")
    ] = "1,2,4,8",
    seeds: _Seeds = 3,
    images: Annotated[
        int,
        typer.Option(
            min=1,
            max=60_000,
            help=(
                "Number of training images. More than 12000 requires the full MNIST dataset in "
                "FEDCORE_DATA."
            ),
        ),
    ] = 6_000,
    rounds: Annotated[int, typer.Option(min=1, help="Number of rounds.")] = 2,
    epochs: Annotated[float, typer.Option(min=0.1, max=1000, help="Epochs per round.")] = 4.5,
) -> None:
    """Measure accuracy by number of workers, who share the same images evenly.

    Exit codes: 0 all runs ended as expected, 1 some did not, 2 nothing was started, 130 interrupted
    (results so far are kept).
    """
    from bench.experiments.accuracy import AccuracyByWorkers

    _run(AccuracyByWorkers(_numbers("--workers", workers, 1, 1000), seeds, images, rounds, epochs))


@app.command(
    "round-trips",
    epilog="Examples: [bold]python -m bench experiment round-trips[/bold]  ·  "
    "[bold]python -m bench experiment round-trips --workers 50 --slow worker-7=4[/bold]",
)
def round_trips(
    *,
    workers: Annotated[int, typer.Option(min=1, max=1000, help="Number of workers.")] = 8,
    rounds: Annotated[int, typer.Option(min=1, help="Number of rounds.")] = 10,
    slow: Annotated[
        list[str] | None,
        typer.Option(
            metavar="WORKER=FACTOR",
            help="Slow down a worker. Repeatable. Default: worker-2=3 and worker-5=6.",
        ),
    ] = None,
    seeds: _Seeds = 3,
) -> None:
    """Measure each worker's round trips while some workers are slowed down, with a quorum of 80 %.

    Exit codes: 0 all runs ended as expected, 1 some did not, 2 nothing was started, 130 interrupted
    (results so far are kept).
    """
    from bench.experiments.round_trips import SLOWED, RoundTrips
    from fedcore.supervision.fault_injection import parse_slow

    try:
        slowed = SLOWED if slow is None else tuple(parse_slow(text) for text in slow)
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint="--slow") from None
    if slow is None:
        slowed = tuple(each for each in slowed if each.index < workers)
    _run(RoundTrips(workers, rounds, slowed, seeds))


@app.command(
    epilog=(
        "Examples: [bold]python -m bench experiment failures[/bold]  ·  [bold]python -m bench "
        "experiment failures --workers 50 --kill 0,4,8,12,14[/bold], as in the paper"
    )
)
def failures(
    *,
    workers: Annotated[int, typer.Option(min=1, max=1000, help="Number of workers.")] = 16,
    quorum: Annotated[int, typer.Option(min=1, max=100, help="Quorum in percent.")] = 75,
    kill: Annotated[
        str,
        typer.Option(metavar="N,N...", help="Numbers of workers to kill at the start of round 2."),
    ] = "0,2,4,5",
    seeds: _Seeds = 3,
) -> None:
    """Measure how killing workers, without restarting them, slows down rounds or fails the run.

    Exit codes: 0 all runs ended as expected, 1 some did not, 2 nothing was started, 130 interrupted
    (results so far are kept).
    """
    from bench.experiments.failures import KilledWorkers

    _run(KilledWorkers(workers, quorum, _numbers("--kill", kill, 0, workers), seeds))


def _run(experiment: Experiment) -> None:
    missing = [name for name in _NEEDED if find_spec(name) is None]
    if missing:
        from fedcore.reporting.write_report import INSTALL_HINT

        print(f"error: {' and '.join(missing)} not installed; {INSTALL_HINT}", file=sys.stderr)
        raise typer.Exit(_USAGE)
    from bench.experiments.runner import FIGURE, RESULTS, run_experiment
    from fedcore._util.text import count
    from fedcore.protocol.run_files import REPORT

    done = run_experiment(experiment, Path("experiments"))
    if done.refused:
        print(done.refused, end="", file=sys.stderr)
        raise typer.Exit(done.exit_code)
    as_planned = len(done.ended) - len(done.wrong)
    print(f"{as_planned} of {count(done.total, 'run')} ended as expected, in {done.seconds:.0f} s")
    for line in done.wrong:
        print(f"  ✖ {line}")
    if done.rows:
        folder = os.path.relpath(done.folder)
        print(
            f"  Report  {folder}/{REPORT}      Data  {RESULTS}  {FIGURE}.png  {FIGURE}.svg  runs/"
        )
    raise typer.Exit(done.exit_code)
