"""Describe tables on this machine as they are, with no mapping and no thresholds."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.strategy import run_in_process
from fedcore.tasks.context import Context
from fedcore_studies.analyses.base.analysis import NO_THRESHOLDS
from fedcore_studies.analyses.base.result import RESULT_FILE, AnalysisResult
from fedcore_studies.analyses.base.rows import SiteRows
from fedcore_studies.analyses.cohort.building import build_cohort
from fedcore_studies.analyses.cohort.mapping import ColumnMapping
from fedcore_studies.analyses.statistics.analysis import TableOne

if TYPE_CHECKING:
    from collections.abc import Sequence

    import polars as pl

    from fedcore.spec.sections.codebook import Codebook


def describe_tables(
    tables: Sequence[pl.DataFrame], names: Sequence[str], codebook: Codebook, person: str | None
) -> AnalysisResult:
    """Return Table 1, with each table as a site."""

    class LocalTableOne(TableOne):
        def load_rows(self, context: Context) -> SiteRows:
            table = tables[context.index]
            filled = {column.name for column in table if column.count()}
            mapping = dict.fromkeys(codebook.variables.keys() - filled, ColumnMapping(absent=True))
            cohort = build_cohort(table, codebook, mapping, person)
            return SiteRows(cohort, NO_THRESHOLDS, context.index)

    parameters = {
        "codebook": codebook.model_dump_json(),
        "sites": " ".join("_".join(name.split()) for name in names),
        "bySite": "true" if len(tables) > 1 else "false",
    }
    contexts = [Context(index, len(tables), 0, parameters) for index in range(len(tables))]
    tasks = [LocalTableOne.task(context) for context in contexts]
    run = run_in_process(TableOne.strategy, tasks, task_parameters=parameters, rounds=3)
    return AnalysisResult.model_validate_json(run.files[RESULT_FILE])
