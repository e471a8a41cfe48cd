"""Put the regressions of one outcome side by side, as in the second table of a paper."""

from __future__ import annotations

import math
from collections import defaultdict
from typing import TYPE_CHECKING, Any

from fedcore.reporting.html_page import Table

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from fedcore_studies.analyses.base.result import AnalysisResult

_MAX_MODELS = 4
"""So many fit across a printed page."""
_ESSENTIAL_FACTS = ("people", "rows", "events", "subset", "weighted", "ridge penalty")
_OTHER_FACTS = ("sites", "stratified by", "standard errors")
_NOTE = (
    "An empty cell means that the model lacks the term. Each model's own section has its "
    "intercept, reference categories, knots and warnings."
)


def compare_models(results: Mapping[str, AnalysisResult]) -> Iterator[Table]:
    """Yield tables for each outcome and measure that several of these named results have."""
    by_title: dict[str, list[str]] = defaultdict(list)
    for name, result in results.items():
        if result.analysis == "regression":
            outcome = _read_facts(result)["outcome"]
            by_title[f"{result.tables['coefficients'].title} for {outcome}"].append(name)

    for title, names in by_title.items():
        if len(names) < 2:
            continue
        # Five models become tables of three and two, not of four and one.
        width = math.ceil(len(names) / math.ceil(len(names) / _MAX_MODELS))
        for start in range(0, len(names), width):
            models = {name: results[name] for name in names[start : start + width]}
            yield _tabulate(f"{title}, continued" if start else title, models)


def _tabulate(title: str, models: Mapping[str, AnalysisResult]) -> Table:
    estimates = [_show_estimates(result) for result in models.values()]
    labels: dict[str, str] = {}
    for result in models.values():
        table = result.tables["coefficients"]
        labels |= dict(zip(table.column("term"), table.column("label"), strict=True))
    labels.pop("Intercept", None)
    rows = [
        [label, *(model.get(term, "") for model in estimates)] for term, label in labels.items()
    ]

    # Below the estimates, describe the rows, and whatever else differs between the models.
    facts = [_read_facts(result) for result in models.values()]
    for name in _ESSENTIAL_FACTS + _OTHER_FACTS:
        cells = [str(model.get(name, "")) for model in facts]
        is_essential = name in _ESSENTIAL_FACTS and any(cells)
        if is_essential or len(set(cells)) > 1:
            rows.append([name.capitalize(), *cells])
    return Table(title, ["", *models], rows, _NOTE)


def _read_facts(result: AnalysisResult) -> dict[Any, Any]:
    table = result.tables["fit"]
    facts = dict(zip(table.column("quantity"), table.column("value"), strict=True))
    if facts["rows"] == facts["people"]:
        del facts["rows"]
    is_weighted = result.parameters.get("weights") or result.parameters.get("propensity")
    facts["weighted"] = "yes" if is_weighted else ""
    facts["subset"] = result.parameters.get("subset", "")
    return facts


def _show_estimates(result: AnalysisResult) -> dict[str, str]:
    """Return each term's ratio, or else its coefficient, with any interval."""
    table = result.tables["coefficients"]
    ratio = next((name for name in table.head if name.endswith("_ratio")), None)
    names = (
        [ratio, "ratio_ci_low", "ratio_ci_high"] if ratio else ["coefficient", "ci_low", "ci_high"]
    )
    # A penalized fit has no intervals.
    columns = [table.column(name) for name in names if name in table.head]
    terms = zip(table.column("term"), *columns, strict=True)
    return {term: _show_estimate(*numbers) for term, *numbers in terms}


def _show_estimate(value: float, *interval: float) -> str:
    if not interval:
        return f"{value:.3g}"
    low, high = interval
    if not 1e-6 < high - low < 1e6:
        return f"{value:.3g} ({low:.3g} to {high:.3g})"
    # A narrow interval, as for a year of age, needs more than the usual two decimals.
    decimals = max(2, 1 - math.floor(math.log10(high - low)))
    return f"{value:.{decimals}f} ({low:.{decimals}f} to {high:.{decimals}f})"
