"""The form on which a steward maps the site's table to the codebook of a study."""

from __future__ import annotations

from typing import TYPE_CHECKING
from urllib.parse import quote, unquote

import polars as pl
import yaml

from fedcore_studies.analyses.cohort.building import build_cohort
from fedcore_studies.analyses.cohort.loading import read_mapping
from fedcore_studies.analyses.cohort.mapping import ColumnMapping, MismatchError, expected_codes
from fedcore_studies.analyses.tables.categories import as_categories, sort_categories, stored_name
from fedcore_studies.analyses.tables.reading import read_table
from fedcore_studies.federation.site.verdicts import Finding, list_mismatches

if TYPE_CHECKING:
    from collections.abc import Mapping

    from fedcore_studies.federation.site.frozen_data import DataVault
    from fedcore_studies.federation.site.records import OfferRecord

_MAX_CODES = 255


class MappingForm:
    """A mapping, and how well it fits. Raises ValueError if it or the table cannot be read.

    The name of a field is the quoted name of its variable, a colon, and that of the setting.
    """

    def __init__(self, vault: DataVault, record: OfferRecord) -> None:
        use = record.verdict.use
        codebook = record.offer.study.codebook
        if codebook is None or use is None or use.dataset.path is None:
            raise ValueError("this request has no table to map")
        dataset = use.dataset
        stored = read_mapping(vault.find_mapping(record.study_id, dataset))
        self.codebook = codebook
        self.mapping = {name: stored.get(name, ColumnMapping()) for name in codebook.variables}
        self._stored = stored
        self._table = read_table(
            use.dataset.path,
            person=dataset.person,
            usecols=dataset.columns,
            codes=expected_codes(codebook.variables, stored),
        )
        self.columns = [name for name in self._table.columns if name != dataset.person]
        self.mismatches: tuple[Finding, ...] = ()
        try:
            cohort = build_cohort(self._table, codebook, stored, dataset.person)
            self.account = cohort.list_counts(codebook)
        except MismatchError as error:
            self.mismatches = list_mismatches(error)

    def list_codes(self, name: str) -> dict[str, str]:
        """Return the values of a variable's column that need a meaning, each with any it has."""
        entry = self.mapping[name]
        variable = self.codebook.variables[name]
        source = entry.column or name
        if source not in self.columns or variable.type != "number":
            return entry.codes

        # 1. List the values that are not missing. Without categories, numbers speak for themselves.
        column = self._table[source]
        values = as_categories(column).drop_nulls().unique()
        if not variable.categories:
            values = values.filter(values.cast(pl.Float64, strict=False).is_null())
        missing = {stored_name(code, column.dtype) for code in entry.missing}
        codes = dict.fromkeys(sort_categories(set(values) - missing)[:_MAX_CODES], "")

        # 2. Fill in the saved meanings. Without any, suggest the category that is spelled the same.
        for code, meaning in entry.codes.items():
            codes[stored_name(code, column.dtype)] = meaning
        if not entry.codes:
            for category in variable.categories:
                spelling = stored_name(category, column.dtype)
                if spelling in codes:
                    codes[spelling] = category
        return codes

    def read(self, fields: Mapping[str, str]) -> str:
        """Return the mapping in a submitted form as YAML, or raise ValueError."""
        # Other versions of the codebook may have further variables.
        mapping = self._stored | {name: self._read_entry(name, fields) for name in self.mapping}
        entries = {name: entry.model_dump(exclude_defaults=True) for name, entry in mapping.items()}
        return yaml.safe_dump(entries, allow_unicode=True)

    def _read_entry(self, name: str, fields: Mapping[str, str]) -> ColumnMapping:
        prefix = quote(name)
        column = fields.get(f"{prefix}:column") or name
        codes = {
            unquote(field.rpartition(":")[2]): meaning
            for field, meaning in fields.items()
            if meaning and field.startswith(f"{prefix}:code:")
        }
        # If another column has been chosen, the submitted codes are still those of the old one.
        if column != (self.mapping[name].column or name):
            codes = {}
        return ColumnMapping(
            column=column,
            codes=codes,
            missing=tuple(filter(None, fields.get(f"{prefix}:missing", "").splitlines())),
            times=float(fields.get(f"{prefix}:times") or 1),
            plus=float(fields.get(f"{prefix}:plus") or 0),
            absent=f"{prefix}:absent" in fields,
        )
