"""Count what a paper asks of the stewards: ``python -m bench approvals FOLDER``.

Under the terms of examples/heart-study, three hospitals of the UCI heart disease data compute
Table 1 and twenty regressions, and the fourth validates the last model. All sites have the default
rules, and their stewards say yes whenever they are asked. The figures come from the sites' records.
"""

from __future__ import annotations

import shutil
import subprocess
import time
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

from bench.harness.figures import tell
from fedcore.supervision.processes import COMMAND
from fedcore_studies.analyses.cohort.files import mapping_file
from fedcore_studies.federation.hub.jobs import list_jobs
from fedcore_studies.federation.site.decisions import Approval
from fedcore_studies.federation.site.joining import add_dataset
from tests.support.local_federation import HUB, STEWARD, LocalFederation

if TYPE_CHECKING:
    from fedcore_studies.federation.site.steward import Steward

_EXAMPLE = Path(__file__).parents[2] / "examples/heart-study"
_FILES = {
    "hospital-a": "cleveland.csv",
    "hospital-b": "hungarian.csv",
    "hospital-c": "va.csv",
    "hospital-d": "switzerland.csv",
}
_COLUMNS = "age sex cp trestbps chol fbs restecg thalach exang oldpeak slope ca thal num"
_FINDINGS = ("painless", "trestbps", "chol", "thalach", "exang", "oldpeak")
_PREDICTORS = (
    # Each finding alone, and with two adjustments. The columns lack different people.
    *(prefix + finding for prefix in ("", "age + ", "age + sex + ") for finding in _FINDINGS),
    " + ".join(["age", "sex", *_FINDINGS]),
    "age + sex + painless + oldpeak",
)
_STALL_SECONDS = 600


def measure_approvals(source: Path) -> dict[str, Any]:
    """Run the study on the files in a folder. Raise RuntimeError unless every job succeeds."""
    with (
        TemporaryDirectory() as temporary,
        closing(LocalFederation(Path(temporary), list(_FILES))) as federation,
    ):
        for site, file in _FILES.items():
            _add_table(federation.folder / site, source / file)
        for name in HUB, *_FILES:
            federation.start(name)

        began = time.monotonic()
        _complete(federation, "run", "--on=hub", str(_EXAMPLE / "table-1"))
        for predictors in _PREDICTORS:
            formula = f"--set=spec.task.parameters.formula=disease ~ {predictors}"
            _complete(federation, "run", "--on=hub", str(_EXAMPLE / "regression"), formula)
        _complete(federation, "evaluate", "heart-regression", "--sites=hospital-d")
        return {
            "jobs": len(list_jobs(federation.hub.jobs)),
            "sites": {site: _count(federation.steward(site)) for site in _FILES},
            "seconds": round(time.monotonic() - began),
        }


def _add_table(home: Path, file: Path) -> None:
    table_format = {"columns": _COLUMNS.split(), "missing": ["-9"], "missing_in": {"chol": ["0"]}}
    if file.name == "hungarian.csv":
        table_format["separator"] = "blanks"
    table = shutil.copyfile(file, home / file.name)  # its format is saved beside it
    if file.name == "switzerland.csv":  # it has not measured cholesterol
        mapping_file(table).write_text("chol: {absent: true}\n")
    add_dataset(home / "site.yaml", "heart", table, {}, table_format)


def _complete(federation: LocalFederation, *words: str) -> None:
    """Submit a job, and answer the sites' questions until it has ended."""
    command = [*COMMAND, *words, "--detach"]
    subprocess.run(command, cwd=federation.folder, stdout=subprocess.DEVNULL, check=True)
    job = list_jobs(federation.hub.jobs)[-1]
    answered = set()
    deadline = time.monotonic() + _STALL_SECONDS
    while not job.current_status().has_ended and time.monotonic() < deadline:
        time.sleep(0.2)
        for site in federation.sites:
            record = federation.record(site, job)
            if record is None:
                continue
            if record.state == "refused" or "repair" in record.needs:
                raise RuntimeError(f"{site} cannot run {words[-1]}: {record.why} {record.error}")
            question = (site, record.version)
            if {"study", "approval"}.intersection(record.needs) and question not in answered:
                federation.steward(site).approve(record.id, record.version, STEWARD, force=True)
                answered.add(question)

    phase = job.current_status().phase
    if phase != "Succeeded":
        raise RuntimeError(f"{words[-1]}: {phase}")
    tell(f"{job.id}: {phase}")


def _count(steward: Steward) -> dict[str, int]:
    site = steward.site()
    approvals = [entry for entry in steward.store.read_decisions() if isinstance(entry, Approval)]
    overrides = [entry for entry in approvals if entry.accepted_people or entry.warnings]
    return {
        "jobs": sum(job.started_at is not None for job in site.jobs),
        "approvals": len(approvals),
        "warnings_overridden": len(overrides),
        "cohorts": len(steward.store.read_released()),
        "data_versions": len({version for job in site.jobs for version in job.used_data}),
    }
