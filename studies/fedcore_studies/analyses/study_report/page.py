"""Write the report of a study, or of one of its jobs."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from fedcore._util.files.sync import write_atomically
from fedcore._util.text import count, join_names, metric_value
from fedcore.protocol.reasons import EndReason
from fedcore.protocol.run_files import REPORT
from fedcore.reporting.html_page import Page, Picture, Section, Table, picture, render_template
from fedcore.reporting.interval_formatting import describe_intervals, limits, name_method
from fedcore.reporting.model_plots import ScoreDetail, SiteGains, model_plots
from fedcore.reporting.model_sections import describe_missing_baselines
from fedcore.reporting.results_by_site import site_results
from fedcore.reporting.shared_phrases import metric_source
from fedcore.reporting.strategy_files import result_files, results_section
from fedcore.reporting.write_report import can_draw, read_spec, write_report
from fedcore.runs.caveats import describe_caveats
from fedcore.spec.main_metric import main_first
from fedcore.tasks.errors import InvalidParameterError
from fedcore_studies.analyses.study_report.cohorts import group_by_cohort
from fedcore_studies.analyses.study_report.comparison import compare_models
from fedcore_studies.analyses.study_report.jobs import UnansweredCall, link_jobs, read_job
from fedcore_studies.analyses.study_report.results import read_result, result_section
from fedcore_studies.disclosure_wording import describe_disclosure, list_protections

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from fedcore.runs.summary import RunSummary
    from fedcore_studies.analyses.base.result import AnalysisResult
    from fedcore_studies.analyses.study_report.jobs import StudyJob

_MAX_COLUMNS = 5


def write_job_report(run_dir: Path, summary: RunSummary) -> Path:
    """Write the report of any job, and return its path. Raise like `write_report`."""
    try:
        result = read_result(run_dir)
    except (OSError, ValueError):  # it is no analysis, or has not finished
        return write_report(run_dir, summary, disclosure=_read_disclosure(run_dir))
    # A model that was trained step by step also has learning curves.
    if summary.metrics:
        return write_report(run_dir, summary, result_section(result), _read_disclosure(run_dir))
    write_study_report([read_job(run_dir, summary)], run_dir / REPORT, summary.job)
    return run_dir / REPORT


def _read_disclosure(run_dir: Path) -> list[str]:
    """Describe the disclosure level of a run's job, if its file can be loaded."""
    spec = read_spec(run_dir)
    try:
        return [] if spec is None else describe_disclosure(spec)
    except InvalidParameterError:
        return []


def write_study_report(
    jobs: Sequence[StudyJob],
    file: Path,
    title: str = "",
    pooled: Sequence[AnalysisResult] = (),
    unanswered: Sequence[UnansweredCall] = (),
) -> list[str]:
    """Write one page, and return its notes on jobs without results. Raise ValueError or OSError."""
    if file.suffix.lower() != ".html":
        raise ValueError(f"{file} must end in .html; for a PDF, print that page from a browser")
    if not jobs:
        raise ValueError("there is nothing to report yet")
    link_jobs(jobs)
    studies = [job.spec.study for job in jobs if job.spec.study]
    title = title or next((study.title for study in studies if study.title), "Study report")
    notes = [
        f"{job.name} has no results here ({job.outcome})." for job in jobs if not job.has_succeeded
    ]
    if unanswered:
        notes.append(f"{count(len(unanswered), 'analysis', 'analyses')} got no result; see below.")
    unfinished = [
        UnansweredCall(job.name, job.question, job.summary.message or job.outcome)
        for job in jobs
        if not job.has_succeeded
    ]
    done = [job for job in jobs if job.has_succeeded]
    done.sort(key=lambda job: job.spec.validates)
    comparisons = compare_models({job.name: job.result for job in done if job.result})
    html = render_template(
        "analyses/study_report/templates/study.html.j2",
        page=Page(title, title, notes=notes, is_document=True),
        studies=studies,
        jobs=jobs,
        done=done,
        unanswered=[*unanswered, *unfinished],
        cohorts=group_by_cohort(done),
        comparison=Section("Models side by side", lead=list(comparisons)),
        results=map(_results, done),
        pooled=pooled,
        result_section=result_section,
        is_measured=any(job.summary.metrics or job.spec.validates for job in done),
        early_stops=(EndReason.TARGET_REACHED, EndReason.NO_IMPROVEMENT),
        count=count,
        join_names=join_names,
        describe_intervals=describe_intervals,
        list_protections=list_protections,
    )
    write_atomically(file, html)
    return notes


def _results(job: StudyJob) -> Section:
    """Return what a job has found, followed by the performance and the inputs of any model."""
    if job.result is not None:
        section = result_section(job.result)
    elif job.spec.only_evaluates:
        section = result_section(job.validation())
    else:
        section = results_section(result_files(job.run_dir))
        section = replace(section, notes=list(filter(None, [job.summary.message])))

    # The pooled metrics of a single validation site would repeat its own.
    performance = []
    if job.summary.metrics and not (job.spec.only_evaluates and len(job.tests) == 1):
        performance.append(_performance(job))
    if not job.spec.only_evaluates:
        performance += map(_upright, site_results(job.history).tables()[:2])
    caveats = [*describe_caveats(job.summary), *describe_missing_baselines(job.history)]
    return replace(
        section,
        notes=[*section.notes, *caveats],
        lead=[*section.lead, *performance],
        pictures=[*section.pictures, *_plots(job)],
    )


def _upright(table: Table) -> Table:
    """Transpose a wide table if that makes it narrower, because paper does not scroll."""
    if len(table.head) <= max(len(table.rows) + 1, _MAX_COLUMNS):
        return table
    head, *rows = zip(table.head, *table.rows, strict=True)
    return replace(table, head=head, rows=rows)


def _performance(job: StudyJob) -> Table:
    history = job.history
    values = job.summary.metrics or {}
    rows = []
    for name in main_first(values, history.main_metric):
        interval = job.summary.metrics_intervals.get(name)
        source = metric_source(
            name, history.pooled, history.evaluators, history.noisy, history.server
        )
        value = metric_value(values[name])
        rows.append((name, value, limits(interval), name_method(interval), source))
    note = " ".join(
        f"Scores in one bin count as ties, which changes {name} by at most {max(error, 1e-4):.4f}."
        for name, error in job.summary.metrics_resolution.items()
    )
    head = ("metric", "value", "95% CI", "method", "source")
    return Table("Performance of the final model", head, rows, note, words=True)


def _plots(job: StudyJob) -> list[Picture]:
    plots = {
        name: plot
        for name, plot in model_plots(job.history).items()
        if isinstance(plot, ScoreDetail | SiteGains)
    }
    if not (plots and can_draw()):
        return []
    from fedcore.reporting.plots import draw_models

    return [picture("", files, plots[name].caption) for name, files in draw_models(plots).items()]
