"""Read the result of any analysis, and show it."""

from __future__ import annotations

import io
from pkgutil import resolve_name
from typing import TYPE_CHECKING

from fedcore.protocol.run_files import RESULTS
from fedcore.reporting.html_page import Picture, Section, data_url
from fedcore.reporting.strategy_files import printed_tables
from fedcore.spec.analyses import BUILT_IN_ANALYSES
from fedcore_studies.analyses.base.result import RESULT_FILE, AnalysisResult

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

    from matplotlib.figure import Figure

    from fedcore_studies.analyses.base.analysis import Analysis


def create_analysis(name: str, parameters: Mapping[str, str]) -> Analysis:
    """Return a built-in analysis, or raise ValueError or `InvalidParameterError`."""
    if name not in BUILT_IN_ANALYSES:
        raise ValueError(f"there is no analysis {name}; choose from {', '.join(BUILT_IN_ANALYSES)}")
    analysis: Analysis = resolve_name(BUILT_IN_ANALYSES[name].entrypoint)(parameters)
    return analysis


def read_result(run_dir: Path) -> AnalysisResult:
    """Return the result of an analysis, or raise OSError or ValueError."""
    return AnalysisResult.model_validate_json((run_dir / RESULTS / RESULT_FILE).read_bytes())


def draw_figures(result: AnalysisResult) -> dict[str, Figure]:
    """Return the figures of a result by name."""
    if not result.analysis:  # a validation
        return {}
    return create_analysis(result.analysis, result.parameters).draw(result)


def result_section(result: AnalysisResult) -> Section:
    """Return the warnings, the account, the main table, the figures and the other tables."""
    notes = [f"Warning: {warning}" for warning in result.warnings]
    try:
        figures = draw_figures(result)
    except ImportError:  # the job has run on a cluster
        figures = {}
        notes.append("The figures need FedCore's extra tables.")
    pictures = []
    for name, figure in figures.items():
        svg = io.BytesIO()
        figure.savefig(svg, format="svg", bbox_inches="tight")
        caption = name.replace("_", " ").capitalize()
        pictures.append(Picture("", data_url("image/svg+xml", svg.getvalue()), caption))
    tables = printed_tables(result.model_dump())
    return Section(
        result.title,
        notes=notes,
        paragraphs=[("", f"{result.account}.")] if result.account else [],
        lead=tables[:1],
        pictures=pictures,
        tables=tables[1:],
    )
