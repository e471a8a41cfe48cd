"""The content of the study report, in the order of a paper."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from fedcore._util.text import count, first_names, metric_value, natural_order
from fedcore.analyses.study_report.methods import describe_methods, describe_test_data
from fedcore.analyses.study_report.tripod import checklist
from fedcore.protocol.run_files import MODEL
from fedcore.reporting.caveats import describe_caveats
from fedcore.reporting.disclosure_wording import list_protections
from fedcore.reporting.html_page import Page, Picture, Section, Table, picture
from fedcore.reporting.interval_formatting import limits, name_method
from fedcore.reporting.model_plots import ScoreDetail, SiteGains, model_plots
from fedcore.reporting.model_sections import describe_missing_baselines
from fedcore.reporting.results_by_site import site_results
from fedcore.reporting.shared_phrases import metric_source
from fedcore.reporting.strategy_files import result_pictures, shown_tables
from fedcore.reporting.validation_table import validation_table
from fedcore.reporting.write_report import can_draw
from fedcore.spec.main_metric import main_first

if TYPE_CHECKING:
    from collections.abc import Sequence

    from fedcore.analyses.study_report.jobs import StudyJob

_MAX_SITES, _MAX_COLUMNS = 64, 5
_WARNINGS = ("warnings.csv", "curve_warnings.csv")
_SYMBOLS = {
    "p_value": "p",
    "chi_squared": "χ²",
    "f_statistic": "F",
    "degrees_of_freedom": "df",
    "i_squared": "I²",
    "tau_squared": "τ²",
}
_PROTECTIONS = (
    "With secure aggregation, the organizer receives only sums over several participants. These "
    "sums and the models can still reveal something about individuals; only differential privacy "
    "bounds that. Sites set their own thresholds, which this report does not know. This report "
    "can show results for individual sites, so ask them before you publish it."
)
_TRIPOD = (
    "Items are numbered as in the TRIPOD+AI statement (Collins et al., BMJ 2024;385:e078378), "
    "which gives their full wording. This report covers only the jobs that it was given: also "
    "report any other analyses that you tried."
)


def study_page(jobs: Sequence[StudyJob], title: str) -> Page:
    """Return the report.

    Jobs that have not succeeded are listed, but have neither methods nor results.
    """
    done = [job for job in jobs if job.has_succeeded]
    headings = {"statistics": "Participants", "evaluation": "Validation"}
    ordered = sorted(done, key=lambda job: (job.kind != "statistics", job.kind == "evaluation"))
    sections = [
        Section(
            "Study",
            facts=_contacts(jobs),
            tables=[table for table in (_jobs(jobs), _samples(done)) if table.rows],
        ),
        Section("Methods", paragraphs=[(job.name, describe_methods(job)) for job in ordered]),
        *(_results(job, f"{headings.get(job.kind, 'Results')}: {job.name}") for job in ordered),
        Section("Protections", tables=[_protections(jobs), _provenance(jobs), *_versions(done)]),
        Section("TRIPOD+AI checklist", paragraphs=[("", _TRIPOD)], tables=checklist(done)),
    ]
    notes = [
        f"{job.name} has not succeeded ({job.result}), so it has no results here."
        for job in jobs
        if not job.has_succeeded
    ]
    return Page(title, title, notes=notes, sections=sections, is_document=True)


def _contacts(jobs: Sequence[StudyJob]) -> list[tuple[str, str]]:
    studies = [job.spec.study for job in jobs if job.spec.study]
    found = {
        "contact": [one.contact for one in studies],
        "ethics reference": [one.ethics_reference for one in studies],
    }
    return [
        (name, "; ".join(dict.fromkeys(filter(None, values))))
        for name, values in found.items()
        if any(values)
    ]


def _jobs(jobs: Sequence[StudyJob]) -> Table:
    def purpose(job: StudyJob) -> str:
        if job.kind == "evaluation" and job.source:
            return f"Validate the model from the job {job.source.job.name}."
        return job.spec.study.purpose or job.spec.study.title if job.spec.study else ""

    rows = [
        (job.name, purpose(job), job.dates.replace("-", "\N{NON-BREAKING HYPHEN}"), job.result)
        for job in jobs
    ]
    return Table(
        "Jobs", ("job", "purpose", "date, UTC", "result"), rows, words=True
    ).without_empty_columns()


def _samples(jobs: Sequence[StudyJob]) -> Table:
    columns = {
        job.name: {site: f"{samples:,}" for site, samples in job.samples.items()}
        | {site: f"{one.samples:,} (test)" for site, one in job.tests.items()}
        for job in jobs
    }
    sites = sorted({site for column in columns.values() for site in column}, key=natural_order)
    rows = [
        (site, *(column.get(site, "") for column in columns.values()))
        for site in sites[:_MAX_SITES]
    ]
    note = (
        "The counts that each site reported, which it may have rounded. Samples that it held out "
        "for validation are not included."
    )
    note += f" The first {_MAX_SITES} of {len(sites)} are shown." if len(sites) > _MAX_SITES else ""
    return Table("Samples by site", ("site", *columns), rows, note).without_empty_columns()


def _results(job: StudyJob, title: str) -> Section:
    notes = [*describe_caveats(job.summary), *describe_missing_baselines(job.history)]
    files, lead = dict(job.files), []
    if job.kind == "regression":
        notes += [
            f"Warning: {row['warning']}"
            for name in _WARNINGS
            if files.pop(name, None)
            for row in job.rows(name)
        ]
        lead += [_coefficients(job)] if files.pop("coefficients.csv", None) else []
        files.pop("survival.csv", None)  # the curves show it
    elif job.summary.message:
        notes.append(job.summary.message)
    tables, pictures = shown_tables([*files.values()]), result_pictures([*files.values()])
    if hidden := [
        name
        for name, path in files.items()
        if path.suffix in {".csv", ".png", ".svg"} and path not in {*tables, *pictures}
    ]:
        notes.append(f"Not shown here: {first_names(hidden, 8)}. See the run's results folder.")
    if job.kind == "boosting" and set(job.summary.metrics or ()) == {"trees"}:
        notes.append(
            "No performance was measured. Set validationFraction, or validate the model at "
            "another site."
        )
    elif job.summary.metrics and not (job.kind == "evaluation" and len(job.tests) == 1):
        lead.append(_performance(job))
    if job.kind == "evaluation":
        lead += (
            [_upright(replace(table, title="Performance by site"))]
            if (table := validation_table(job.tests.values()))
            else []
        )
    else:
        lead += map(_upright, site_results(job.history).tables()[:2])
    return Section(
        title,
        notes=notes,
        paragraphs=[("", describe_test_data(job))] if job.kind == "evaluation" else [],
        lead=lead,
        pictures=[
            replace(one, name=f"{job.summary.run_id}-{one.name}")
            for one in (*pictures.values(), *_plots(job))
        ],
        tables=[*map(_with_symbols, tables.values()), *_predictors(job)],
    )


def _upright(table: Table) -> Table:
    """Transpose a wide table if that makes it narrower, because paper does not scroll."""
    if len(table.head) <= max(len(table.rows) + 1, _MAX_COLUMNS):
        return table
    head, *rows = zip(table.head, *table.rows, strict=True)
    return replace(table, head=head, rows=rows)


def _with_symbols(table: Table) -> Table:
    return replace(table, head=[_SYMBOLS.get(name, name) for name in table.head])


def _coefficients(job: StudyJob) -> Table:
    given, fit = job.rows("coefficients.csv"), job.fit
    level = f" ({100 * float(fit['confidence level']):g}% CI)" if "confidence level" in fit else ""
    prefixes = {"coefficient": ""} | {
        name: "ratio_" for name in given[0] if name.endswith("_ratio")
    }

    def estimate(row: dict[str, str], name: str, prefix: str) -> str:
        value, *ends = (
            f"{float(row[key]):#.4g}".removesuffix(".")
            for key in (name, f"{prefix}ci_low", f"{prefix}ci_high")
            if row.get(key)
        )
        return f"{value} ({' to '.join(ends)})" if ends else value

    def p_value(text: str) -> str:
        return text and ("< 0.001" if float(text) < 0.001 else f"{float(text):.3f}")

    rows = [
        (
            row["term"],
            *(estimate(row, *column) for column in prefixes.items()),
            p_value(row.get("p_value", "")),
        )
        for row in given
    ]
    head = ("term", *(name.replace("_", " ") + level for name in prefixes), "p")
    return Table(
        "Coefficients",
        head,
        rows,
        f"Stratified by {fit['stratified by']}." if "stratified by" in fit else "",
    ).without_empty_columns()


def _performance(job: StudyJob) -> Table:
    history = job.history
    values = job.summary.metrics or {}
    intervals = job.summary.metrics_intervals
    rows = [
        (
            *(
                name,
                metric_value(values[name]),
                limits(intervals.get(name)),
                name_method(intervals.get(name)),
            ),
            metric_source(name, history.pooled, history.evaluators, history.noisy, history.server),
        )
        for name in main_first(values, history.main_metric)
    ]
    notes = (
        []
        if job.kind == "evaluation"
        else [f"The final model, after {count(job.summary.rounds_completed, 'round')}."]
    )
    for name, error in job.summary.metrics_resolution.items():
        notes.append(
            f"Scores in one bin count as ties, which changes {name} by at most "
            f"{max(error, 1e-4):.4f}."
        )
    return Table(
        "Performance",
        ("metric", "value", "95% CI", "method", "source"),
        rows,
        " ".join(notes),
        words=True,
    )


def _plots(job: StudyJob) -> list[Picture]:
    plots = {
        name: plot
        for name, plot in model_plots(job.history).items()
        if isinstance(plot, ScoreDetail | SiteGains)
    }
    if not (plots and can_draw()):
        return []
    from fedcore.reporting.plots import draw_models

    return [picture(name, files, plots[name].caption) for name, files in draw_models(plots).items()]


def _predictors(job: StudyJob) -> list[Table]:
    if job.model is None or (job.kind == "evaluation" and job.source):
        return []
    rows = [
        *job.model.columns.items(),
        *((f"{name} (output)", meaning) for name, meaning in job.model.outputs.items()),
    ]
    return [
        Table(
            "Predictors and output",
            ("column", "content"),
            rows,
            " ".join([f"{job.model.summary}.", *job.model.notes]),
            words=True,
        )
    ]


def _protections(jobs: Sequence[StudyJob]) -> Table:
    found = {job.name: list_protections(job.spec, job.summary.epsilon) for job in jobs}
    rows = [(name, *own.values()) for name, own in found.items()]
    return Table(
        "Protections by job", ("job", *found[jobs[0].name]), rows, _PROTECTIONS, words=True
    )


def _provenance(jobs: Sequence[StudyJob]) -> Table:
    def checksum(job: StudyJob) -> str:
        return (
            job.spec.task.initial_weights_sha256
            if job.kind == "evaluation"
            else job.checksums.get(MODEL)
        ) or ""

    rows = [
        (job.name, job.summary.run_id, checksum(job)[:16] if job.kind != "statistics" else "")
        for job in jobs
    ]
    return Table(
        "Provenance", ("job", "run", "start of the model's SHA-256"), rows, words=True
    ).without_empty_columns()


def _versions(jobs: Sequence[StudyJob]) -> list[Table]:
    rows = [
        (job.name, site, versions["fedcore"], versions["data"])
        for job in jobs
        for site, versions in sorted(job.summary.site_versions.items())
    ]
    table = Table("Versions at the sites", ("job", "site", "FedCore", "data"), rows, words=True)
    return [table.without_empty_columns()] if rows else []
