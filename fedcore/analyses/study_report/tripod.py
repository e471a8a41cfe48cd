"""Which items of TRIPOD+AI a study report covers.

The topics are short reminders, not the checklist's wording.

References
----------
Collins et al., TRIPOD+AI Statement, BMJ 385, 2024, doi:10.1136/bmj-2023-078378.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from fedcore.protocol.interval_types import ConfidenceInterval
from fedcore.reporting.html_page import Table

if TYPE_CHECKING:
    from collections.abc import Sequence

    from fedcore.analyses.study_report.jobs import StudyJob


class _ChecklistItem(NamedTuple):
    number: str
    topic: str
    evidence: str = ""
    """The key of `_find_evidence` on which it depends. Without one, only the authors can fill it
    in."""
    section: str = ""
    remainder: str = ""
    """What the authors still have to add."""


_ITEMS = (
    _ChecklistItem("1, 2", "title and abstract"),
    _ChecklistItem("3a-c", "clinical background, intended use, known inequalities"),
    _ChecklistItem("4", "aims", "purpose", "Study", "the overall aim"),
    _ChecklistItem("5a-b", "where the data comes from, and when it was collected"),
    _ChecklistItem("6a", "centers", "sites", "Study", "their locations and type of care"),
    _ChecklistItem("6b-c", "who was eligible, and how they were treated"),
    _ChecklistItem("7", "cleaning and checks before the analysis"),
    _ChecklistItem("8a", "outcome", "described", "Results", "its clinical definition and timing"),
    _ChecklistItem("8b-c", "who assessed the outcome, and blinding"),
    _ChecklistItem("9a, 9c", "why these predictors, and who assessed them"),
    _ChecklistItem("9b", "predictors", "described", "Results", "units, and how they were measured"),
    _ChecklistItem("10", "why the sample is large enough"),
    _ChecklistItem("11", "missing values", "described", "Methods, Results", "why they are missing"),
    _ChecklistItem(
        "12a", "use of the data", "trained", "Study, Methods", "how any validation split was drawn"
    ),
    _ChecklistItem("12b", "coding of predictors", "described", "Results"),
    _ChecklistItem(
        "12c", "model and fitting", "trained", "Methods", "reasons, tuning, settings in your code"
    ),
    _ChecklistItem("12d", "differences between centers", "heterogeneity", "Methods, Results"),
    _ChecklistItem("12e", "performance measures", "metrics", "Methods", "why these"),
    _ChecklistItem("12f, 24", "any recalibration or other update, and its results"),
    _ChecklistItem("12g", "predictions in the validation", "linked", "Methods"),
    _ChecklistItem("13, 14", "treatment of class imbalance and of fairness"),
    _ChecklistItem(
        "15", "what the model returns", "described", "Results", "reasons for any threshold"
    ),
    _ChecklistItem(
        "16, 20c", "how the setting and patients differ between validation and training"
    ),
    _ChecklistItem("17", "ethics", "ethics", "Study", "the committee, and consent"),
    _ChecklistItem("18a-f", "funding, interests, protocol, registration, access to data and code"),
    _ChecklistItem("19", "involvement of patients and the public"),
    _ChecklistItem(
        "20a", "flow of participants", "table_1", "Participants", "earlier exclusions, follow-up"
    ),
    _ChecklistItem("20b", "characteristics", "table_1", "Participants", "those of each center"),
    _ChecklistItem(
        "21",
        "size of each analysis",
        "trained",
        "Study, Methods",
        "events, except for a regression's fit",
    ),
    _ChecklistItem(
        "22",
        "the model itself",
        "described",
        "Results",
        "where to get its export, and on what terms",
    ),
    _ChecklistItem(
        "23a", "performance with intervals", "intervals", "Results, Validation", "subgroups"
    ),
    _ChecklistItem(
        "23b",
        "performance by center",
        "by_site",
        "Results, Validation",
        "any measure of its spread",
    ),
    _ChecklistItem("25, 26", "interpretation and limitations"),
    _ChecklistItem("27a-c", "use in practice, and further research"),
)


def checklist(jobs: Sequence[StudyJob]) -> list[Table]:
    """Return the items to which these successful jobs contribute, and those that are left to the
    authors.
    """
    evidence = _find_evidence(jobs)
    covered = [item for item in _ITEMS if item.evidence and evidence[item.evidence]]
    rows = [
        (item.number, item.topic, item.section, item.remainder or "nothing") for item in covered
    ]
    others = [(item.number, item.topic) for item in _ITEMS if item not in covered]
    tables = [
        Table(
            "Items that this report fills in",
            ("item", "topic", "section", "the authors add"),
            rows,
            words=True,
        ),
        Table("Items that only the authors can fill in", ("item", "topic"), others, words=True),
    ]
    return [table for table in tables if table.rows]


def _find_evidence(jobs: Sequence[StudyJob]) -> dict[str, bool]:
    models = [job for job in jobs if job.fit or job.kind in {"boosting", "training"}]
    validations = [job for job in jobs if job.kind == "evaluation"]
    studies = [job.spec.study for job in jobs if job.spec.study]
    evaluations = [
        one
        for job in jobs
        if job.summary.metrics
        for one in (job.history.latest, *job.tests.values())
        if one
    ]
    return {
        "purpose": any(study.purpose for study in studies),
        "ethics": any(study.ethics_reference for study in studies),
        "sites": any(job.spec.workers.sites for job in jobs),
        "table_1": any(job.kind == "statistics" and "table_1.csv" in job.files for job in jobs),
        "trained": bool(models),
        "described": bool(models) and all(job.model for job in models),
        "heterogeneity": any(job.fit and "heterogeneity.csv" in job.files for job in jobs),
        "linked": bool(validations) and all(job.source and job.model for job in validations),
        "metrics": bool(evaluations),
        "intervals": any(
            isinstance(interval, ConfidenceInterval)
            for one in evaluations
            for interval in (one.intervals or {}).values()
        ),
        "by_site": any(
            len({one.site for one in job.history.sites if one.metrics}) > 1 for job in jobs
        ),
    }
