"""Run an analysis on tables in this process, with the checks and the arithmetic of a job."""

import csv
import tempfile
from dataclasses import replace
from pathlib import Path

import polars as pl

from fedcore.protocol.run_files import PRIVATE_SUFFIX
from fedcore.spec.sections.codebook import Codebook
from fedcore.strategy import run_in_process
from fedcore.tasks import Context
from fedcore_studies.analyses.base.result import FIT_FILE, RESULT_FILE, AnalysisResult, ResultTable
from fedcore_studies.analyses.cohort.drafting import draft_codebook
from fedcore_studies.analyses.regression.fitted import FittedModel


def create_sites(analysis, tables, codebook=None, rules=None, **parameters):
    """Return a task for each table or path, and their parameters.

    ``codebook`` is a dict, and is drafted by default. ``rules`` are one `DatasetRules`, or a list.
    """
    if not isinstance(rules, list):
        rules = [rules] * len(tables)
    if codebook is None:
        person = rules[0].person if rules[0] else parameters.get("person")
        codebook = draft_codebook([pl.DataFrame(table) for table in tables], person=person)
    parameters = {
        "codebook": Codebook.model_validate(codebook).model_dump_json(),
        "sites": " ".join(f"site-{index}" for index in range(len(tables))),
        **{name: str(value) for name, value in parameters.items()},
    }
    tasks = []
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        for index, (table, dataset) in enumerate(zip(tables, rules, strict=True)):
            path = table
            if not isinstance(table, Path):
                path = folder / f"{index}.parquet"
                pl.DataFrame(table).write_parquet(path)
            with_secret = dataset and replace(dataset, secret_file=folder / "secrets/data")
            context = Context(index, len(tables), 0, parameters, path, folder, with_secret)
            tasks.append(analysis.task(context))
    return tasks, parameters


def analyze(analysis, tables, codebook=None, rules=None, **parameters):
    """Return the `AnalysisResult` for the sites of `create_sites`."""
    tasks, parameters = create_sites(analysis, tables, codebook, rules, **parameters)
    run = run_in_process(analysis.strategy, tasks, task_parameters=parameters, rounds=50)
    result = AnalysisResult.model_validate_json(run.files[RESULT_FILE])
    result.model = run.weights
    if FIT_FILE in run.files:
        result.fit = FittedModel.model_validate_json(run.files[FIT_FILE])
    for file, content in run.files.items():
        if file.endswith(PRIVATE_SUFFIX):
            name = file.removesuffix(PRIVATE_SUFFIX)
            head, *rows = csv.reader(content.decode().splitlines())
            result.private_tables[name] = ResultTable(title=name, head=head, rows=rows)
    return result
