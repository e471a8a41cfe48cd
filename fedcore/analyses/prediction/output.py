"""Write predictions, for ``fedcore predict`` and for the script of an exported model."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from fedcore.analyses.tables.encoding import select_columns
from fedcore.analyses.tables.reading import read_cells, read_table

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence
    from pathlib import Path

    import polars as pl


def write_predictions(
    predict: Callable[[pl.DataFrame], pl.DataFrame],
    inputs: Collection[str],
    source: Path,
    output: Path | None,
    keep: Sequence[str],
    describe_gaps: Callable[[pl.DataFrame], list[str]] = lambda _: [],
) -> None:
    """Write the columns ``keep`` of a table and its predictions to a CSV or Parquet file, or to
    standard output.

    Only the columns ``inputs``, which ``predict`` reads, are converted to numbers and dates.
    ``keep`` copies cells as they are written. Without ``keep``, the rows are numbered from 1, so
    that a row without a prediction is not an empty line, which readers skip.

    Raises
    ------
    ValueError
        The table does not fit the model, no row has a prediction, or the output would change the
        table.
    OSError
        The output cannot be written.
    """
    if output is not None and source.resolve() in {output.resolve(), output.resolve().parent}:
        raise ValueError(f"writing {output} would change the table {source}; choose another output")
    cells = read_cells(source)
    # The other columns stay in the table, so that the error about an absent column can suggest a
    # similar name.
    table = cells.with_columns(read_table(source, usecols=inputs).get_columns())
    predictions = predict(table)
    if taken := [name for name in keep if name in predictions.columns]:
        raise ValueError(
            f'cannot keep the column "{taken[0]}", because the predictions have that name; rename '
            "it"
        )
    for warning in describe_gaps(table):
        print(warning, file=sys.stderr)
    if incomplete := predictions.to_series().null_count():
        if incomplete == table.height:
            raise ValueError(
                "no row has a value that the model knows in all of its columns; check their "
                "codes, or fill them in"
            )
        print(
            (
                f"note: no prediction for {incomplete} of {table.height} rows, because of missing "
                "values"
            ),
            file=sys.stderr,
        )
    result = (
        select_columns(cells, list(dict.fromkeys(keep))).hstack(predictions)
        if keep
        else predictions.with_row_index("row", 1)
    )
    if output is None:
        sys.stdout.write(result.write_csv())
    elif output.suffix.lower() == ".parquet":
        result.write_parquet(output)
    else:
        result.write_csv(output)
