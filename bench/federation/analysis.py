"""Time a small analysis at a running hub: ``python -m bench analysis``.

Three sites with 2,000 made-up patients each have approved the study. The time is that of
``study.glm``, for a logistic regression with four predictors, with TLS and secure aggregation on
loopback. The control is statsmodels, which reads and fits the pooled rows.
"""

from __future__ import annotations

import json
import random
import time
from contextlib import chdir, closing, suppress
from typing import TYPE_CHECKING, Any

import numpy as np
import pandas as pd
import psutil
import statsmodels.formula.api as smf

from bench.harness.figures import summarize, tell
from bench.harness.job import temporary_folder, write_job
from fedcore_studies import Study
from fedcore_studies.federation.site.joining import add_dataset
from tests.support.local_federation import HUB, LocalFederation

if TYPE_CHECKING:
    from pathlib import Path

_SITES = ("a", "b", "c")
_PARAMETERS = {"model": "logistic", "formula": "y ~ x1 + x2 + x3 + x4"}
_CODEBOOK: dict[str, Any] = {"variables": {name: {} for name in ("y", "x1", "x2", "x3", "x4")}}
_TERMS = {
    "name": "fits",
    "dataset": "cohort",
    "sites": _SITES,
    "kinds": ["regression"],
    "jobs": 1000,
    "until": "2999-01-01",
}
_STUDY = {
    "purpose": "A made-up study.",
    "contact": "office@example.org",
    "codebook": _CODEBOOK,
    "terms": _TERMS,
}
_IDLE_SECONDS = 30.0
_APPROVAL_SECONDS = 300


def measure_analysis(repeats: int) -> dict[str, Any]:
    """Return the time of a new fit, of a stored one and of the control, and the idle CPU use."""
    with temporary_folder() as folder, closing(LocalFederation(folder, _SITES)) as federation:
        _start_study(federation)
        _compare_fits(folder, "warm-up")
        pairs = []
        for repeat in range(repeats):
            # Pause as a person would, so that the sites' polls are met at any phase.
            time.sleep(random.uniform(3, 8))
            pairs.append(_compare_fits(folder, f"fit-{repeat}"))
            tell(f"analysis: {pairs[-1]}")
        return {**summarize(pairs), "idle_cpu_percent": _idle_percent(federation)}


def _start_study(federation: LocalFederation) -> None:
    """Start the hub and the sites, and approve the study with its first job."""
    for seed, site in enumerate(_SITES):
        home = federation.folder / site
        _write_table(home / "cohort.csv", seed)
        add_dataset(home / "site.yaml", "cohort", home / "cohort.csv", {}, {})
    project = federation.folder / "first"
    project.mkdir()
    task = {"analysis": "regression", "dataset": "cohort", "parameters": _PARAMETERS}
    job = federation.add_job(write_job(project / "job.yaml", {"study": _STUDY, "task": task}))
    for name in HUB, *_SITES:
        federation.start(name)

    deadline = time.monotonic() + _APPROVAL_SECONDS
    for site in _SITES:
        while not federation.approve(site, job):
            if time.monotonic() > deadline:
                raise SystemExit(f"site {site} did not ask for approval: {job.current_status()}")
            time.sleep(0.1)


def _write_table(file: Path, seed: int) -> None:
    generator = np.random.default_rng(seed)
    predictors = generator.normal(size=(2000, 4))
    risks = 1 / (1 + np.exp(-predictors @ [0.5, -0.5, 0.2, 0]))
    rows = np.c_[generator.random(2000) < risks, predictors]
    formats = ["%d"] + ["%.4f"] * 4
    np.savetxt(file, rows, fmt=formats, delimiter=",", header="y,x1,x2,x3,x4", comments="")


def _compare_fits(folder: Path, name: str) -> dict[str, float]:
    """Time the regression. Each name has its own stored results, so its first call runs a job."""
    formula = _PARAMETERS["formula"]
    file = folder / name / "study.yaml"
    file.parent.mkdir()
    file.write_text(json.dumps(_STUDY))
    seconds = {}
    with chdir(folder):
        study = Study(file, on="hub")
        for figure in "analysis_s", "repeated_s":
            began = time.monotonic()
            fit = study.glm(formula, family="binomial")
            seconds[figure] = time.monotonic() - began

    began = time.monotonic()
    tables = [pd.read_csv(folder / site / "cohort.csv") for site in _SITES]
    pooled_fit = smf.logit(formula, pd.concat(tables, ignore_index=True)).fit(disp=False)
    seconds["control_s"] = time.monotonic() - began

    for term, expected in pooled_fit.params.items():
        if not np.isclose(fit.params[term], expected, atol=1e-6):
            raise SystemExit(f"the coefficient of {term} differs from that of statsmodels")
    return seconds


def _idle_percent(federation: LocalFederation) -> dict[str, float]:
    """Return the share of a core that the hub and each site use while there is no job."""
    pids = {name: process.pid for name, process in federation.processes.items()}
    before = {name: _family_cpu_seconds(pid) for name, pid in pids.items()}
    time.sleep(_IDLE_SECONDS)
    used = {name: _family_cpu_seconds(pid) - before[name] for name, pid in pids.items()}
    return {name: round(100 * seconds / _IDLE_SECONDS, 2) for name, seconds in used.items()}


def _family_cpu_seconds(pid: int) -> float:
    """Return the CPU time of a process and of all that it has started, even if they have ended."""
    parent = psutil.Process(pid)
    seconds = 0.0
    for process in parent, *parent.children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            times = process.cpu_times()
            seconds += times.user + times.system + times.children_user + times.children_system
    return seconds
