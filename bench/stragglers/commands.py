"""The commands that measure what slow workers cost."""

from pathlib import Path
from typing import Annotated

import typer

from bench.harness.figures import report
from bench.harness.options import (
    Seeds,
    require_known,
)

app = typer.Typer()


@app.command()
def stragglers(
    *,
    scenario: Annotated[
        list[str] | None,
        typer.Option(
            help="A scenario of bench/stragglers/sites.py. Repeatable.",
            show_default="skewed and own-digits",
        ),
    ] = None,
    virtual: Annotated[
        list[str] | None,
        typer.Option(
            metavar="RULE",
            help="Try a rule of bench/stragglers/virtual.py on a virtual clock. Repeatable.",
        ),
    ] = None,
    script: Annotated[
        bool, typer.Option("--script", help="Let real jobs train in a script, not in a task.")
    ] = False,
    rounds: Annotated[int, typer.Option(min=3, help="Number of rounds of the control.")] = 20,
    seeds: Seeds = 3,
    epoch_seconds: Annotated[
        float, typer.Option(min=0, help="Duration of an epoch at a fast site.")
    ] = 1,
    plot: Annotated[
        Path | None,
        typer.Option(dir_okay=False, help="Draw accuracy against time into this PNG file."),
    ] = None,
) -> None:
    """Compare the time to reach an accuracy with that of waiting for every worker."""
    from bench.stragglers.measure import Comparison, measure_stragglers
    from bench.stragglers.sites import SCENARIOS
    from bench.stragglers.virtual import RULES

    scenarios = scenario or ["skewed", "own-digits"]
    require_known("--scenario", scenarios, SCENARIOS)
    require_known("--virtual", virtual or [], sorted(RULES.keys() - {"fixed"}))
    if script and virtual:
        raise typer.BadParameter("it needs real jobs; remove --virtual", param_hint="--script")
    comparison = Comparison(rounds, seeds, epoch_seconds, virtual, script)
    report(measure_stragglers(comparison, scenarios, plot))


@app.command()
def stability(
    *,
    regressions: Annotated[
        int, typer.Option(min=0, help="Number of federations with linear and logistic models.")
    ] = 200,
    transformers: Annotated[
        int, typer.Option(min=0, help="Number of federations with a small transformer.")
    ] = 3,
    rule: Annotated[
        list[str] | None,
        typer.Option(
            help="A rule of bench/stragglers/virtual.py. Repeatable.", show_default="balanced"
        ),
    ] = None,
) -> None:
    """Compare the loss of balanced with that of waiting, in random federations."""
    from bench.stragglers.random_federations import measure_stability
    from bench.stragglers.virtual import RULES

    rules = rule or ["balanced"]
    require_known("--rule", rules, RULES)
    report(measure_stability(regressions, transformers, rules))


@app.command()
def slow_trainers() -> None:
    """Compare the rounds of Hugging Face and Lightning under balanced with those of waiting."""
    from bench.stragglers.within_epochs import measure_trainers

    report(measure_trainers())


@app.command()
def step_overhead(
    *, repeats: Annotated[int, typer.Option(min=1, help="Number of runs of each kind.")] = 3
) -> None:
    """Compare a step of 5 ms inside fedcore.batches with one of the script alone."""
    from bench.stragglers.within_epochs import measure_step_overhead

    report(measure_step_overhead(repeats))
