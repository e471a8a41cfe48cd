"""Check that the files of a folder are parts of one table, and join them."""

from __future__ import annotations

from itertools import combinations
from typing import TYPE_CHECKING

import polars as pl

from fedcore.tasks.errors import TableError
from fedcore_studies.analyses.tables.categories import as_categories, as_float64, as_text
from fedcore_studies.analyses.tables.table_format import Selection, find_format_file, read_format

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping
    from pathlib import Path

_FEW_ROWS = 10
_DISTINCT_SHARE = 0.9
"""Files may share rows by chance if they have few, or if less than this share are distinct."""


def _mismatch(first: Path, second: Path, problem: str) -> TableError:
    return TableError(
        f"the files in the data folder {problem}", f"{first.name} and {second.name} {problem}"
    )


def check_same_columns(tables: Mapping[Path, pl.DataFrame]) -> None:
    """Raise `TableError` unless all files have the same columns, in any order."""
    first, *others = tables
    for file in others:
        if set(tables[file].columns) != set(tables[first].columns):
            raise _mismatch(first, file, "have different columns; use the path of one file")


def check_missing_codes(files: Collection[Path]) -> None:
    """Raise `TableError` if one file has codes for missing values, and another has no format."""
    undeclared = [file for file in files if not find_format_file(file).exists()]
    for file in files:
        declared = read_format(file, {})
        if undeclared and (declared.missing or declared.missing_in or not declared.default_missing):
            problem = "differ in what is missing; write one format.yaml, or a format for each"
            raise _mismatch(file, undeclared[0], problem)


def check_repeats(
    files: Collection[Path], read_all_columns: Callable[[Path], pl.DataFrame]
) -> None:
    """Raise `TableError` if most rows of a file are in another, as those of an old export are."""
    # The selected columns alone may well be equal, as for two visits of the same people.
    hashes = {}
    for file in files:
        rows = _hash_rows(read_all_columns(file))
        if rows.n_unique() >= max(_FEW_ROWS, _DISTINCT_SHARE * len(rows)):
            hashes[file] = rows.unique()
    if not hashes:
        return
    everything = pl.concat(hashes.values())
    repeated = set(everything.filter(everything.is_duplicated()))
    if not repeated:
        return
    repeats = {file: repeated.intersection(rows) for file, rows in hashes.items()}
    for first, second in combinations(hashes, 2):
        if 2 * len(repeats[first] & repeats[second]) > min(len(hashes[first]), len(hashes[second])):
            raise _mismatch(first, second, "repeat the same rows; remove the older export")


def _hash_rows(table: pl.DataFrame) -> pl.Series:
    """Return a hash for each row that is not blank."""
    filled = table.filter(pl.any_horizontal(pl.all().is_not_null()))
    return filled[sorted(table.columns)].hash_rows()


def concatenate(tables: Mapping[Path, pl.DataFrame], selection: Selection) -> pl.DataFrame:
    """Return the rows of all files. Raise `TableError` if a column has different types."""
    first = next(iter(tables))
    columns = []
    for name in tables[first].columns:
        parts = [table[name] for table in tables.values()]
        has_mixed_types = len({part.dtype for part in parts}) > 1
        if has_mixed_types and name == selection.person:
            parts = [as_text(part) for part in parts]
        elif has_mixed_types and selection.codes.get(name):
            parts = [as_categories(part) for part in parts]

        # An empty column says nothing about its type.
        filled = [part for part in parts if part.count()] or parts[:1]
        dtypes = [part.dtype for part in filled]
        kinds = {(dtype.is_numeric(), dtype.is_temporal(), dtype == pl.Boolean) for dtype in dtypes}
        if len(kinds) > 1:
            problem = (
                "has different types in the files of the folder; set text, numbers or dates in "
                "format.yaml"
            )
            raise TableError(f"a column {problem}", f'{first.parent}: column "{name}" {problem}')
        heads = [part.head(0).to_frame() for part in filled]
        dtype = pl.concat(heads, how="vertical_relaxed").dtypes[0]
        parts = [as_float64(part) if dtype == pl.Float64 else part.cast(dtype) for part in parts]
        columns.append(pl.concat(parts, rechunk=True))
    return pl.DataFrame(columns)
