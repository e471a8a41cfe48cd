"""``fedcore stats``: describe tables on this machine, or draft their codebook."""

from __future__ import annotations

from typing import TYPE_CHECKING

import yaml

from fedcore._util.text import count, printable
from fedcore.cli.error_output import fail
from fedcore.reporting.views.terminal import align
from fedcore.strategy import StrategyError
from fedcore.tasks.errors import DeclinedError, TaskSetupError
from fedcore_studies.analyses.tables import read_table

if TYPE_CHECKING:
    from collections.abc import Sequence


def stats(paths: Sequence[str], *, person: str | None, as_codebook: bool) -> int:
    """Print Table 1 or a codebook. Return the exit code: 0, or 2 if a table cannot be used."""
    try:
        tables = [read_table(path, person=person) for path in paths]
        # Only now, because `read_table` says how to install what these need.
        from fedcore_studies.analyses.cohort.drafting import draft_codebook
        from fedcore_studies.analyses.statistics.local import describe_tables

        codebook = draft_codebook(tables, person=person)
        if as_codebook:
            draft = codebook.model_dump(mode="json", by_alias=True, exclude_defaults=True)
            print(yaml.safe_dump({"codebook": draft}, sort_keys=False, default_flow_style=None))
            return 0
        result = describe_tables(tables, paths, codebook, person)
    except (ImportError, ValueError, DeclinedError, StrategyError, TaskSetupError) as error:
        return fail(error)

    table = result.tables.get("by_site", result.tables["table_1"])
    rows = [table.head, *(list(map(str, row)) for row in table.rows)]
    print(align([list(map(printable, row)) for row in rows]))
    notes = ["", *table.notes, *result.warnings]
    if result.account and result.account.blank:
        notes.append(f"Left out: {count(result.account.blank, 'blank row')}.")
    if texts := [name for name, entry in codebook.variables.items() if entry.type == "text"]:
        notes.append(f"Left out as free text: {', '.join(texts)}.")
    print("\n".join(map(printable, notes)))
    return 0
