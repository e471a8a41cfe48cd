"""Write predictions, for ``fedcore predict`` and for the script of an exported model."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from fedcore._util.files.csv_text import as_cell
from fedcore._util.text import first_names, printable
from fedcore_studies.analyses.prediction.new_data import find_eligible, read_variables
from fedcore_studies.analyses.tables.reading import read_cells

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence
    from pathlib import Path

    import polars as pl

    from fedcore.spec.sections.codebook import Codebook


def write_predictions(
    predict: Callable[[pl.DataFrame], pl.DataFrame],
    codebook: Codebook,
    inputs: Collection[str],
    source: Path,
    output: Path | None,
    keep: Sequence[str],
) -> None:
    """Write the predictions for a table to a CSV or Parquet file, or to standard output.

    ``predict`` reads the variables ``inputs``. The columns ``keep`` are copied as they are written.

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
    table = read_variables(source, codebook, inputs)
    result = predict(table)

    # Say where the predictions are worth less than they seem.
    for name in inputs:
        if not table[name].count():
            print(printable(f"warning: {name} has no values"), file=sys.stderr)
    has_no_prediction = result.to_series().is_null()
    if table.height and has_no_prediction.all():
        raise ValueError(
            "no row has a prediction, because values are missing or unknown to the model"
        )
    _note_rows(
        "no prediction, because a value is missing, or the model is undefined for it",
        has_no_prediction,
    )
    if codebook.include:
        is_eligible = find_eligible(source, codebook, table.height)
        _note_rows("not eligible for the study that made the model", ~is_eligible)
        result = result.with_columns(eligible=is_eligible)

    is_parquet = output is not None and output.suffix.lower() == ".parquet"
    # The model's author has named its outputs. Kept columns are copied as they are.
    if not is_parquet:
        result = result.rename(as_cell)
    result = _identify_rows(result, source, keep)
    if output is None:
        sys.stdout.write(result.write_csv())
    elif is_parquet:
        result.write_parquet(output)
    else:
        result.write_csv(output)


def _identify_rows(predictions: pl.DataFrame, source: Path, keep: Sequence[str]) -> pl.DataFrame:
    if not keep:
        # Without a number, a row that has no prediction would be an empty line, which readers skip.
        return predictions.with_row_index("row", 1)
    cells = read_cells(source)
    for name in keep:
        if name not in cells or name in predictions:
            raise ValueError(f'cannot keep "{name}": the table lacks it, or the output has it')
    return cells[list(dict.fromkeys(keep))].hstack(predictions)


def _note_rows(remark: str, applies: pl.Series) -> None:
    rows = [f"row {position + 1}" for position in applies.arg_true()]
    if rows:
        print(f"note: {remark}: {first_names(rows, 10)}", file=sys.stderr)
