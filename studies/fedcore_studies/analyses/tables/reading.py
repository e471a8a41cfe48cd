"""Find a worker's table, and read files and folders."""

from __future__ import annotations

import re
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedcore._util.extras import install_hint
from fedcore.tasks.errors import InvalidParameterError, TableError, TaskSetupError
from fedcore_studies.analyses.tables.table_format import Selection, find_format_file, read_format

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping

    import polars as pl

    from fedcore.tasks.context import Context
    from fedcore_studies.analyses.tables.table_format import TableFormat

SUFFIXES = (".csv", ".parquet")
_TABLE_LIKE = re.compile(
    r"(?i)(?!\.|readme|license).*"
    r"\.(csv|tsv|tab|txt|dat|parquet|pq|feather|arrow|jsonl|xls.?|ods|sav|dta|sas7bdat|xpt|rds|zip)"
    r"(\.(gz|bz2|xz|zst))?"
)
_PARAMETER = "table"


def site_table(context: Context) -> Path:
    """Find a worker's table.

    It is `Context.data_dir`, unless the job has the task parameter ``table``. That is a path within
    `Context.data_dir` if the worker has one. Without one, and without a policy, it is within the
    job's folder. ``{index}`` in it stands for the worker's index, as in ``site-{index}.csv``.

    Parameters
    ----------
    context : Context
        The argument of the entrypoint.

    Returns
    -------
    Path
        A file or folder for `read_table`.

    Raises
    ------
    InvalidParameterError
        ``table`` leads out of that folder. Only a link to a file, which the folder's owner has put
        there, may do so.
    TaskSetupError
        The worker has no table.
    """
    pattern = context.parameters.get(_PARAMETER)
    folder = context.data_dir
    if folder is None and context.dataset is None:
        folder = context.job_dir
    advice = "set the dataset's path in the site's policy, or FEDCORE_DATA"
    if pattern is None:
        if context.data_dir is None:
            raise TaskSetupError(f"the worker has no table: {advice}, or the task parameter table")
        return context.data_dir
    relative = Path(pattern.replace("{index}", str(context.index)))
    allowed = "a relative path within the data folder, such as site-{index}.csv"
    if not pattern or "\0" in pattern or relative.is_absolute() or ".." in relative.parts:
        raise InvalidParameterError(_PARAMETER, pattern, allowed)
    if folder is None:
        raise TaskSetupError(f"the worker has no folder in which to find {relative}: {advice}")
    if folder.is_file():
        raise TaskSetupError(
            "the worker's data is a single file, so the job must not have the task parameter table",
            str(folder),
        )
    path = folder / relative
    if not (path if path.is_dir() else path.parent).resolve().is_relative_to(folder.resolve()):
        raise InvalidParameterError(_PARAMETER, pattern, allowed)
    if not path.exists():
        raise TaskSetupError(f"the worker has no table {relative}", f"searched {folder}")
    return path


def read_table(
    path: Path | str,
    *,
    person: str | None = None,
    usecols: Collection[str] | None = None,
    codes: Mapping[str, Collection[str]] | None = None,
    **settings: Any,
) -> pl.DataFrame:
    r"""Read a CSV or Parquet file, or a folder of them with the same columns.

    The format of ``stays.csv`` is declared in ``stays.format.yaml``, or else in ``format.yaml`` in
    the same folder; see docs/reference/tables.md. Without one, empty cells, ``NA`` and ``?`` are
    missing, dates must be ISO 8601, and whatever is ambiguous is refused.

    Parameters
    ----------
    path : Path or str
        The file or the folder.
    person : str, optional
        The column that identifies a person. It is not converted, so 3.1 and 3.10, or 007 and 7,
        stay different. Codes for missing values still apply. In a Parquet file it keeps its type,
        and in a folder whose files have different types it becomes String.
    usecols : collection of str, optional
        Keep only these columns and ``person``. The others are not converted, and those of a single
        Parquet file are not even read.
    codes : mapping of str to collection of str, optional
        Categorical columns, with their expected codes. Unless the format declares a type, they stay
        text, even ``01``, ``250.00`` or an expected ``NA``.
    **settings
        Override the declared format: ``header``, ``columns``, ``separator``, ``encoding``,
        ``skip_lines``, ``footer_lines``, ``decimal``, ``thousands``, ``missing``, ``missing_in``,
        ``default_missing``, ``date_format``, ``dates``, ``earliest_year``, ``text`` and
        ``numbers``.

    Returns
    -------
    polars.DataFrame
        Missing values are null. The columns of a CSV file are Int64, Float64 (also if all are
        missing), Boolean, Date, Datetime or String.

    Raises
    ------
    TableError
        A ValueError: there is no table, it is ambiguous or does not fit its format, or the files
        of a folder do not fit together.
    ImportError
        polars is not installed.

    Examples
    --------
    >>> from fedcore_studies.analyses import read_table
    >>> from pathlib import Path
    >>> _ = Path("stays.csv").write_text("age;ward\n61;north\nNA;south\n")
    >>> read_table("stays.csv", separator=";").rows()
    [(61, 'north'), (None, 'south')]
    """
    selection = Selection(person, usecols, codes or {})
    tables = _read_files(
        Path(path), lambda file: _read_file(file, read_format(file, settings), selection)
    )
    if len(tables) == 1:
        return next(iter(tables.values()))

    from fedcore_studies.analyses.tables.folders import (
        check_missing_codes,
        check_repeats,
        check_same_columns,
        concatenate,
    )

    check_same_columns(tables)
    check_missing_codes(tables)
    check_repeats(tables, _read_file_cells)
    return concatenate(tables, selection)


def read_cells(path: Path) -> pl.DataFrame:
    """Read the same rows and columns as `read_table`, but interpret nothing, so that identifiers
    such as 3.10, 007 and NA stay intact.

    The columns of a CSV file are String, and only empty cells are null. Those of a Parquet file
    keep their types, unless the files of a folder disagree. Raises like `read_table`.
    """
    tables = _read_files(path, _read_file_cells)

    import polars as pl

    from fedcore_studies.analyses.tables.folders import check_same_columns

    check_same_columns(tables)
    columns = []
    for name in next(iter(tables.values())).columns:
        parts = [table[name] for table in tables.values()]
        if len({part.dtype for part in parts}) > 1:
            parts = [part.cast(pl.String) for part in parts]
        columns.append(pl.concat(parts))
    return pl.DataFrame(columns)


def table_files(path: Path) -> list[Path]:
    """Return the files of a table in the order of its rows.

    Raise `TableError` if a folder has none, or has other tables too.
    """
    if not path.is_dir():
        return [path]
    files = sorted(file for file in path.iterdir() if file.suffix.lower() in SUFFIXES)
    if not files:
        raise TableError(
            "the data folder has no .csv or .parquet file", f"{path} has no .csv or .parquet file"
        )
    for file in sorted(set(path.rglob("*")) - set(files)):
        if _TABLE_LIKE.fullmatch(str(file.relative_to(path))):
            problem = (
                "would be skipped; move it out, or make it a .csv or .parquet file of the folder"
            )
            raise TableError(f"a table in the data folder {problem}", f"{file} {problem}")
    return files


def _read_files(path: Path, read: Callable[[Path], pl.DataFrame]) -> dict[Path, pl.DataFrame]:
    """Apply ``read`` to a file, or to each table in a folder."""
    try:
        import polars as pl
    except ImportError as error:
        raise ImportError(f"reading tables needs polars; {install_hint('tables')}") from error

    tables = {}
    for file in table_files(path):
        try:
            tables[file] = read(file)
        except (OSError, pl.exceptions.PolarsError) as error:
            raise TableError(
                "the table cannot be read", f"cannot read {file}: {str(error).splitlines()[0]}"
            ) from error
    return tables


def _scan_parquet(file: Path) -> pl.LazyFrame:
    """Open a Parquet file, with timestamps of at most microseconds.

    Polars would read the INT96 timestamps of Spark and Hive as nanoseconds, which end in the year
    2262, and silently change a date such as 9999-12-31.
    """
    import polars as pl

    schema = dict(pl.scan_parquet(file, glob=False).collect_schema())
    for name, dtype in schema.items():
        if isinstance(dtype, pl.Datetime) and dtype.time_unit == "ns":
            schema[name] = pl.Datetime("us", dtype.time_zone)
    casts = pl.ScanCastOptions(datetime_cast="nanosecond-downcast")
    return pl.scan_parquet(file, glob=False, schema=schema, cast_options=casts)


def _read_file_cells(file: Path) -> pl.DataFrame:
    import polars as pl

    from fedcore_studies.analyses.tables.delimited import read_delimited

    if file.suffix.lower() == ".parquet":
        return _scan_parquet(file).collect()
    cells, _separator = read_delimited(file, read_format(file, {}))
    return cells.select(pl.all().replace("", None))


def _read_file(file: Path, declared: TableFormat, selection: Selection) -> pl.DataFrame:
    import polars as pl

    from fedcore_studies.analyses.tables.columns import convert_columns
    from fedcore_studies.analyses.tables.delimited import read_delimited

    if file.suffix.lower() != ".parquet":
        cells, separator = read_delimited(file, declared)
        return convert_columns(
            file, cells.columns, cells.get_column, declared, separator, selection
        )
    for setting in ("header", "columns", "separator", "encoding", "skip_lines", "footer_lines"):
        if getattr(declared, setting) not in {None, ()}:
            problem = f"{setting} does not apply to Parquet files"
            raise TableError(
                problem, f"cannot read {file}: {problem}; remove it from {find_format_file(file)}"
            )
    source = _scan_parquet(file)

    # One at a time, so that only one is ever in memory twice.
    def read_column(name: str) -> pl.Series:
        return source.select(pl.nth(names.index(name))).collect().to_series().rechunk()

    names = source.collect_schema().names()
    return convert_columns(file, names, read_column, declared, None, selection)
