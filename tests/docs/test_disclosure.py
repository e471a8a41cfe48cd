"""The disclosure page lists exactly the tensors and files that sites receive in real jobs."""

import json
import re
from pathlib import Path
from pkgutil import resolve_name

import numpy as np
import pytest

from fedcore.aggregation.tensors.request import EXTRA, REQUEST
from fedcore.protocol.run_files import MODEL
from fedcore.spec.analyses import BUILT_IN_ANALYSES
from support.received import run_and_record

pytestmark = pytest.mark.studies

PAGE = Path(__file__).parents[2] / "docs/explanation/disclosure.md"
CODEBOOK = {"variables": {"age": {}, "days": {}, "died": {}, "arm": {"categories": ["a", "b"]}}}
FIT = json.dumps(
    {"model": "logistic", "formula": "arm ~ age", "levels": [[]], "coefficients": [-0.5, 0.01]}
)
BINS = {"binWidth": "50", "maxTime": "200"}
JOBS = {
    "statistics": [{"by": "arm", "bySite": "true", "propensity": FIT}, {"thresholds": "pooled"}],
    "regression": [
        {
            "model": "cox",
            "formula": "Surv(days, died) ~ rcs(age, c(40, 50, 60)) + arm",
            "times": "100",
            "heterogeneity": "true",
        },
        {"model": "linear", "formula": "days ~ arm", "propensity": FIT},
        {"model": "logistic", "formula": "died ~ age", "ridge": "1"},
        {"model": "poisson", "formula": "died ~ site", "thresholds": "pooled"},
    ],
    "validation": [{"fit": FIT, "calibration": "true"}],
    "curves": [{"formula": "Surv(days, died) ~ arm", **BINS}],
    "incidence": [{"formula": "Surv(days, arm) ~ 1", **BINS}],
    "boosting": [{"target": "days", "features": "age, arm", "maxDepth": "2", "maxBins": "4"}],
}
"""Task parameters. Together, they must turn on every request and result of their analysis."""
OPTIONS = {"boosting": {"strategy.parameters": {"trees": "2"}, "workers.evaluators": 1}}


def draw_table(seed):
    random = np.random.default_rng(seed)
    return {
        "age": random.normal(50, 12, 60),
        "days": random.exponential(100, 60),
        "died": random.integers(2, size=60),
        "arm": random.choice(["a", "b"], 60),
    }


def read_page(analysis):
    """Return the names of the tensors and of the files that the page lists for an analysis."""
    section = PAGE.read_text("utf-8").partition("\n## What sites receive")[2].partition("\n## ")[0]
    rows = re.findall(rf"^\| (?:All|`{analysis}`) \|(.*)\|(.*)\|$", section, re.MULTILINE)
    assert len(rows) == 2, f"add a row for {analysis} to {PAGE.name}"
    return [set(re.findall(r"`(.+?)`", " ".join(cells))) for cells in zip(*rows, strict=True)]


def as_listed(tensor):
    """Return the name of a tensor as the page spells it."""
    variables = "|".join(CODEBOOK["variables"])
    return re.sub(rf"/({variables})$", "/VARIABLE", tensor.removeprefix(EXTRA))


@pytest.mark.integration
@pytest.mark.parametrize("name", BUILT_IN_ANALYSES)
def test_the_page_lists_what_sites_receive(tmp_path, name):
    assert name in JOBS, "add a job for the new analysis"
    analysis = BUILT_IN_ANALYSES[name]
    tables = [draw_table(0), draw_table(1)]
    runs = [
        run_and_record(tmp_path / str(number), name, tables, CODEBOOK, job, OPTIONS.get(name, {}))
        for number, job in enumerate(JOBS[name])
    ]
    # A validation site can also get the finished model in a job of its own.
    if analysis.has_evaluators:
        options = {"workers.evaluators": 2, "task.initialWeights": str(runs[0].run_dir / MODEL)}
        folder = tmp_path / "validation"
        runs.append(run_and_record(folder, name, tables, CODEBOOK, JOBS[name][0], options))
    downloads = [download for run in runs for download in run.downloads]

    # The jobs have made every kind of request, and none has data in its settings.
    calls = [json.loads(file[REQUEST].tobytes()) for file in downloads if REQUEST in file]
    sums = {call["config"].get("sum") for call in calls}
    assert sums >= set(resolve_name(analysis.entrypoint).list_sums())
    assert {call["method"] for call in calls} >= set(analysis.methods)
    assert {setting for call in calls for setting in call["config"]} <= {"sum", "step"}

    listed_tensors, listed_files = read_page(name)
    assert {as_listed(tensor) for file in downloads for tensor in file} == listed_tensors
    assert {file for run in runs for file in run.files} == listed_files
