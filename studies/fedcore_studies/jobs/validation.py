"""Turn the evaluation of a finished job into a validation that sites can approve."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedcore.protocol.run_files import RESULTS
from fedcore.spec import StudySpec
from fedcore.spec.loading import load_settings
from fedcore.spec.sections.study import STUDY_FILE

if TYPE_CHECKING:
    from collections.abc import Sequence

    from fedcore.spec import FederatedJob

_METRICS = (
    "roc_auc",
    "brier_score",
    "calibration",
    "calibration_slope",
    "calibration_intercept",
    "rmse",
    "r2",
)
"""What a validation asks the sites for, in addition to the metrics of the training."""


def adapt_evaluation(
    spec: dict[str, Any], trained: FederatedJob, run_dir: Path, sites: Sequence[str]
) -> list[str]:
    """Complete the spec from `fedcore.jobs.evaluation_project.evaluation_job`; return warnings.

    ``run_dir`` is that of the job ``trained``. Without ``sites``, the evaluation runs here.
    """
    if sites or trained.spec.study is not None:
        spec["study"] = _validation_study(trained)
    # A regression has no task that could evaluate it. Another analysis does that.
    if trained.spec.task.analysis == "regression":
        study = StudySpec.model_validate(spec.get("study", {}))
        may_plot = not sites or allows_calibration_plot(study)
        spec["task"] = validation_task(trained, run_dir, may_plot=may_plot)
        del spec["workers"]["evaluators"]
    return _warn_of_trainers(trained, sites)


def allows_calibration_plot(study: StudySpec) -> bool:
    """Return whether a study's sites have agreed to send risks by group."""
    is_detailed = study.terms is not None and study.terms.disclosure == "detailed"
    return is_detailed and "calibration" in study.metrics


def validation_task(job: FederatedJob, run_dir: Path, *, may_plot: bool = False) -> dict[str, Any]:
    """Return the task that validates a finished regression, on the same kind of rows.

    With ``may_plot``, it asks for a calibration plot if the model predicts risks.
    """
    from fedcore_studies.analyses.regression.fitted import FittedModel  # needs polars

    fitted = job.spec.task
    parameters = {
        name: value for name, value in fitted.parameters.items() if name in {"subset", "person"}
    }
    parameters["fit"] = (run_dir / RESULTS / "fit.json").read_text("utf-8")
    if may_plot and FittedModel.model_validate_json(parameters["fit"]).predicts_risks:
        parameters["calibration"] = "true"
    task = fitted.model_dump(include={"dataset"}, exclude_none=True)
    return task | {"analysis": "validation", "parameters": parameters}


def _warn_of_trainers(job: FederatedJob, sites: Sequence[str]) -> list[str]:
    """Return a warning if any of the sites has trained the job's model."""
    workers = job.spec.workers
    trainers = [site.name for site in workers.sites if min(site.slots) < workers.trainers]
    both = ", ".join(name for name in trainers if name in sites)
    if not both:
        return []
    return [
        f"{both} took part in training, so the results are optimistic unless the dataset now "
        "contains different rows; this is not an external validation"
    ]


def _validation_study(job: FederatedJob) -> dict[str, Any]:
    """Return the study that tells the sites what the validation of a job's model is for."""
    study = job.spec.study or StudySpec()
    if study.terms is not None:
        # The terms may have been amended since that job. Any other change would be an amendment.
        if Path(STUDY_FILE).is_file():
            current = load_settings(Path(STUDY_FILE), StudySpec)
            if current.terms is not None and current.terms.name == study.terms.name:
                study = current
        return study.model_dump(mode="json", by_alias=True, exclude_none=True)
    purpose = (
        f"Measure how well the finished model of {job.name} predicts on this site's data. "
        "Nothing is trained."
    )
    if study.purpose:
        purpose += f" The purpose of that job was: {study.purpose}"
    main_metric = (job.spec.evaluation.metric or "").removeprefix("test_")
    metrics = filter(None, [main_metric, *study.metrics, *_METRICS])
    # The texts are cut to the lengths that a study allows.
    return study.model_dump(by_alias=True, exclude_none=True) | {
        "title": f"Validation: {study.title or job.name}"[:200],
        "purpose": purpose[:2000],
        "metrics": list(dict.fromkeys(metrics)),
    }
