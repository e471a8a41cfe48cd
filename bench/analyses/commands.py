"""The commands that measure analyses of tables."""

from typing import Annotated, Literal

import typer

from bench.harness.figures import report
from bench.harness.options import (
    Repeats,
    Secure,
    Seed,
)

app = typer.Typer()

_Rows = Annotated[int, typer.Option(min=1000, help="Number of rows of all sites together.")]


@app.command()
def tables(
    kind: Annotated[Literal["boosting", "logistic"], typer.Argument(help="The analysis.")],
    *,
    rows: _Rows = 1_000_000,
    control: Annotated[
        Literal["pooled", "tenth"],
        typer.Option(
            help="XGBoost or statsmodels on the pooled rows, or FedCore on a tenth of them."
        ),
    ] = "pooled",
    secure: Secure = True,
    repeats: Repeats = 3,
) -> None:
    """Time boosting or a logistic regression at three sites."""
    from bench.analyses.tables import measure_tables

    report(measure_tables(kind, rows, repeats, secure=secure, control=control))


@app.command()
def boosting(
    objective: Annotated[
        Literal["binary", "regression", "multiclass"], typer.Option(help="The kind of target.")
    ] = "binary",
    rows: _Rows = 20_000,
    trees: Annotated[int, typer.Option(min=1, help="Number of boosting iterations.")] = 50,
) -> None:
    """Compare the trees of three sites with XGBoost's on the pooled rows."""
    from bench.analyses.boosting import measure_boosting

    report(measure_boosting(objective, rows, trees))


@app.command()
def leverage(
    fits: Annotated[int, typer.Option(min=1, help="Number of random regressions.")] = 200,
    seed: Seed = 0,
) -> None:
    """Count the ordinary regressions that a site's default rules decline."""
    from tests.support.ordinary_fits import measure_leverage

    report(measure_leverage(fits, seed))


@app.command()
def quartiles(
    tables: Annotated[int, typer.Option(min=1, help="Number of random tables.")] = 300,
    seed: Seed = 0,
) -> None:
    """Compare the quartiles that Table 1 prints with those of the rows."""
    from tests.support.printed_quartiles import measure_quartiles

    report(measure_quartiles(tables, seed))
