"""Find a worker's cohort."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

import numpy as np
import polars as pl

from fedcore_studies.analyses.cohort.building import CohortAccount, StudyCohort, build_cohort
from fedcore_studies.analyses.cohort.files import ACCOUNT_FILE, mapping_file, typed_file
from fedcore_studies.analyses.cohort.mapping import ColumnMapping, expected_codes
from fedcore_studies.analyses.tables.reading import read_table, site_table, table_files

if TYPE_CHECKING:
    from collections.abc import Collection
    from pathlib import Path

    from fedcore.spec.sections.codebook import Codebook
    from fedcore.tasks.context import Context
    from fedcore_studies.analyses.cohort.mapping import TableMapping


def load_cohort(context: Context, codebook: Codebook, person: str | None) -> StudyCohort:
    """Return the cohort of a worker. Raise like `site_table` and `read_cohort`."""
    path = site_table(context)
    if typed_file(table_files(path)[0]).exists():
        return read_frozen_cohort(path, codebook, person)
    offered = None if context.dataset is None else context.dataset.columns
    return read_cohort(path, codebook, read_mapping(mapping_file(path)), person, offered)


def read_frozen_cohort(path: Path, codebook: Codebook, person: str | None) -> StudyCohort:
    """Read a cohort that a site has built (`fedcore_studies.federation.site.frozen_data`)."""
    files = table_files(path)
    table = pl.concat(pl.read_parquet(typed_file(file), glob=False) for file in files).rechunk()
    nobody = [0] * len(codebook.include)
    account = CohortAccount(excluded=nobody, excluded_people=nobody, removed_people=nobody)
    with suppress(FileNotFoundError):
        account = CohortAccount.model_validate_json(files[0].with_name(ACCOUNT_FILE).read_bytes())
    ids = None if person is None else table[person].cast(pl.String)
    return StudyCohort(table[list(codebook.entries)], ids, np.arange(table.height), account)


def read_cohort(
    path: Path,
    codebook: Codebook,
    mapping: TableMapping,
    person: str | None,
    offered: Collection[str] | None = None,
) -> StudyCohort:
    """Build the cohort of a file or folder. Raise `TableError` or `MismatchError`.

    A column that is not ``offered`` is not read, as if the table lacked it.
    """
    codes = expected_codes(codebook.variables, mapping)
    columns = [name for name in codes if offered is None or name in offered]
    source = read_table(path, person=person, usecols=columns, codes=codes)
    return build_cohort(source, codebook, mapping, person)


def read_mapping(file: Path) -> dict[str, ColumnMapping]:
    """Return the mapping in a file, which need not exist. Raise ValueError if it is invalid."""
    if not file.exists():
        return {}
    from fedcore.spec.loading import load_settings  # slow to import

    return load_settings(file, dict[str, ColumnMapping])
