"""Map, check and derive new data as a cohort does, but only the variables that are needed."""

from __future__ import annotations

from typing import TYPE_CHECKING

import polars as pl

from fedcore_studies.analyses.cohort.building import derive
from fedcore_studies.analyses.cohort.files import mapping_file
from fedcore_studies.analyses.cohort.loading import read_mapping
from fedcore_studies.analyses.cohort.mapping import expected_codes, map_table
from fedcore_studies.analyses.expressions.evaluation import as_numbers, evaluate
from fedcore_studies.analyses.expressions.parser import parse_expression
from fedcore_studies.analyses.tables.encoding import with_sources
from fedcore_studies.analyses.tables.reading import read_cells, read_table

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

    from fedcore.spec.sections.codebook import Codebook


def read_variables(
    source: pl.DataFrame | Path, codebook: Codebook, names: Iterable[str]
) -> pl.DataFrame:
    """Return a table with these variables for each row. Raise ValueError if they do not fit.

    A file or folder is mapped by the file beside it, if there is one.
    """
    needed = with_sources(codebook, names)
    measured = {name: entry for name, entry in codebook.variables.items() if name in needed}
    derived = {name: entry for name, entry in codebook.derived.items() if name in needed}
    mapping = {}
    if isinstance(source, pl.DataFrame):
        table = source
    else:
        mapping = read_mapping(mapping_file(source))
        codes = expected_codes(measured, mapping)
        table = read_table(source, usecols=codes, codes=codes)
        if not table.width:
            table = read_cells(source)  # only for the number of rows
    return derive(table.with_columns(map_table(table, measured, mapping)), derived)


def find_eligible(source: Path, codebook: Codebook, rows: int) -> pl.Series:
    """Return whether each row meets the study's rules, or null where the table does not tell."""
    is_unknown = pl.Series(dtype=pl.Boolean).clear(rows)
    is_eligible = is_unknown.fill_null(value=True)
    for rule in map(parse_expression, codebook.include):
        try:
            table = read_variables(source, codebook, rule.columns())
            is_eligible &= as_numbers(evaluate(rule, table)) != 0
        except ValueError:  # the model itself may not need the rule's variables
            is_eligible &= is_unknown
    return is_eligible
