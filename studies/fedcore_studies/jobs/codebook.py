"""Give a job on this machine its codebook: that of its study, or a draft from its tables."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from fedcore.spec import StudySpec
from fedcore.spec.loading import check_draft, load_settings
from fedcore.spec.sections.study import find_study_file
from fedcore.tasks.context import Context
from fedcore.tasks.errors import TaskSetupError

if TYPE_CHECKING:
    from pathlib import Path

    from fedcore.spec import Spec
    from fedcore.spec.loading import Draft
    from fedcore.spec.sections.codebook import Codebook

_LISTS_OF_COLUMNS = {"formula", "variables", "features"}
"""An analysis without one of these parameters may read any column."""


def add_codebook(draft: Draft, job_dir: Path | None, data_dir: Path | None) -> None:
    """Add a codebook to a job that has none. `check_draft` reports any problems."""
    match draft.data:
        case {"spec": {"study": {"codebook": dict()}}}:
            return
        case {"spec": {"task": dict(task)} as spec} if isinstance(spec.get("study") or {}, dict):
            pass
        case _:  # the job is malformed
            return
    file = find_study_file(job_dir) if job_dir else None
    try:
        codebook = load_settings(file, StudySpec).codebook if file else None
        if codebook is None and task.get("analysis"):
            codebook = _draft_from_tables(check_draft(draft).spec, job_dir, data_dir)
    except (ValueError, OSError, ImportError, TaskSetupError) as error:
        draft.add(("spec", "study", "codebook"), str(error))
        return
    if codebook is not None:
        content = codebook.model_dump(mode="json", by_alias=True, exclude_defaults=True)
        spec["study"] = (spec.get("study") or {}) | {"codebook": content}


def _draft_from_tables(spec: Spec, job_dir: Path | None, data_dir: Path | None) -> Codebook:
    # These need the extra `tables`.
    from fedcore_studies.analyses.cohort.drafting import draft_codebook
    from fedcore_studies.analyses.tables.reading import read_table, site_table

    parameters = spec.task.parameters
    person = parameters.get("person")
    text = " ".join(value for name, value in parameters.items() if name != "table")
    tables = []
    for index in range(spec.clients or 1):
        context = Context(index, spec.clients, spec.seed, parameters, data_dir, job_dir=job_dir)
        table = read_table(site_table(context), person=person)
        if _LISTS_OF_COLUMNS.intersection(parameters):
            table = table[_find_named(table.columns, text) or table.columns]
        tables.append(table)

    factors = re.findall(r"\b(?:C|strata)\(([^()<>=]*)[,)]", text)
    groups = " ".join([*factors, parameters.get("by", "")])
    return draft_codebook(tables, _find_named(tables[0].columns, groups), person)


def _find_named(columns: list[str], text: str) -> list[str]:
    return [name for name in columns if re.search(rf"(?<![\w.]){re.escape(name)}(?![\w.])", text)]
