"""The record through which the core finds this package. See `fedcore.extension`.

A process imports only the parts that it uses, so each function here imports its own.
"""

from __future__ import annotations

from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedcore._util.installation import Analyses
from fedcore.extension import Extension

if TYPE_CHECKING:
    from collections.abc import Sequence
    from contextlib import AbstractContextManager

    import typer

    from fedcore.client.options import WorkerOptions
    from fedcore.coordinator.site_service_interface import MakeSiteService
    from fedcore.extension import SitePreparation
    from fedcore.jobs.interface import Backend, Messenger
    from fedcore.jobs.kubernetes.kubectl import Target
    from fedcore.runs.summary import RunSummary
    from fedcore.spec import FederatedJob, Spec
    from fedcore.spec.loading import Draft
    from fedcore.worker.extensions import SiteParts

_ANALYSES = Analyses(
    package="fedcore_studies.analyses",
    classes={
        "statistics": "statistics.analysis:TableOne",
        "regression": "regression.analysis:Regression",
        "validation": "validation.analysis:Validation",
        "curves": "curves:SurvivalCurves",
        "incidence": "incidence:CumulativeIncidence",
        "boosting": "boosting.analysis:Boosting",
    },
    preloaded=(
        "fedcore_studies.analyses.boosting.analysis",
        "fedcore_studies.analyses.regression.analysis",
        "fedcore_studies.analyses.tables.columns",
        "fedcore_studies.analyses.tables.delimited",
        "fedcore.strategy.check",
    ),
)


def _add_commands(program: typer.Typer) -> None:
    from fedcore_studies.cli.commands import add_commands

    add_commands(program)


def _add_codebook(draft: Draft, job_dir: Path | None, data_dir: Path | None) -> None:
    from fedcore_studies.jobs.codebook import add_codebook

    add_codebook(draft, job_dir, data_dir)


def _load_preparation() -> SitePreparation:
    from fedcore_studies.jobs import preparation

    return preparation


def _open_hub(directory: Path, messenger: Messenger) -> Backend:
    from fedcore_studies.jobs.hub.backend import HubBackend

    return HubBackend(directory, messenger)


def _open_cluster(
    target: Target, messenger: Messenger, program: str
) -> AbstractContextManager[Backend]:
    from fedcore_studies.jobs.kubernetes.backend import GatewayBackend

    return GatewayBackend(target, messenger, program)


def _load_site_service() -> MakeSiteService:
    from fedcore_studies.federation.coordinator_api import SiteApi

    return SiteApi


def _load_site_parts(options: WorkerOptions) -> SiteParts:
    from fedcore_studies.federation.site.gate.worker_parts import SITE_PARTS

    if options.finish_only:
        # Import it before the job's folder is on the path, where a file may hide a library.
        import_module("fedcore_studies.federation.site.gate.download")
    return SITE_PARTS


def _serve_gateway() -> int:
    from fedcore_studies.gateway import run_hub

    return run_hub()


def _describe_disclosure(spec: Spec) -> list[str]:
    from fedcore_studies.disclosure_wording import describe_disclosure

    return describe_disclosure(spec)


def _write_job_report(run_dir: Path, summary: RunSummary) -> Path:
    from fedcore_studies.analyses.study_report.page import write_job_report

    return write_job_report(run_dir, summary)


def _write_study_report(run_dirs: Sequence[Path], file: Path, title: str) -> list[str]:
    from fedcore.jobs.local.runs import current_summary
    from fedcore_studies.analyses.study_report.jobs import read_job
    from fedcore_studies.analyses.study_report.page import write_study_report

    jobs = [read_job(run_dir, current_summary(run_dir)) for run_dir in run_dirs]
    return write_study_report(jobs, file, title)


def _adapt_evaluation(
    spec: dict[str, Any], trained: FederatedJob, run_dir: Path, sites: Sequence[str]
) -> list[str]:
    from fedcore_studies.jobs.validation import adapt_evaluation

    return adapt_evaluation(spec, trained, run_dir, sites)


def _export_table_model(model: Path, folder: Path) -> None:
    from fedcore_studies.analyses.prediction.export import export_model  # needs the extra `tables`

    export_model(model, folder)


EXTENSION = Extension(
    add_commands=_add_commands,
    templates=Path(__file__).parent / "cli/templates",
    analyses=_ANALYSES,
    add_codebook=_add_codebook,
    load_preparation=_load_preparation,
    open_hub=_open_hub,
    open_cluster=_open_cluster,
    load_site_service=_load_site_service,
    load_site_parts=_load_site_parts,
    serve_gateway=_serve_gateway,
    describe_disclosure=_describe_disclosure,
    write_job_report=_write_job_report,
    write_study_report=_write_study_report,
    adapt_evaluation=_adapt_evaluation,
    export_table_model=_export_table_model,
)
