"""Intervals of the measures, and their mean over the folds of a cross-validation."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore_studies.analyses.base.result import AnalysisResult, ResultTable
from fedcore_studies.analyses.regression.inference import compare_estimates

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

HEAD = ["site", "rows", "metric", "value", "std_error", "ci_low", "ci_high"]
_Z = 1.959963984540054


def _rescale(metric: str, value: float, error: float) -> tuple[float, float, Callable[[Any], Any]]:
    """Return an estimate and its error on a scale without bounds, and the way back."""
    if metric in {"roc_auc", "concordance", "brier_score", "risk"}:
        logit = np.log(value / (1 - value))
        return logit, error / (value * (1 - value)), lambda logit: 1 / (1 + np.exp(-logit))
    if metric in {"calibration_slope", "calibration_intercept"}:
        return value, error, float
    return np.log(value), error / value, np.exp


def with_interval(metric: str, value: float, error: float) -> list[float | None]:
    """Return the last four cells of `HEAD`. An error of 0 is unknown."""
    if not error:
        return [value, None, None, None]
    center, spread, restore = _rescale(metric, value, error)
    return [value, error, restore(center - _Z * spread), restore(center + _Z * spread)]


def pool_folds(folds: Sequence[AnalysisResult]) -> AnalysisResult:
    """Combine the validations of all folds by random effects."""
    rows: list[Any] = [row for fold in folds for row in fold.tables["performance"].rows]
    spread = ResultTable(
        title="Heterogeneity between the sites",
        head=["metric", "sites", "q", "p_value", "i_squared", "tau_squared"],
        rows=[],
    )
    for metric in folds[0].tables["performance"].column("metric"):
        usable = [
            (size, *_rescale(metric, value, error))
            for _, size, name, value, error, *_ in rows
            if name == metric and error
        ]
        if len(usable) < 2:
            continue
        sizes, values, errors, (restore, *_) = map(np.array, zip(*usable, strict=True))
        weights = errors**-2
        moments = [weights**0, weights, weights**2, weights * values, weights * values**2]
        *test, tau_squared = compare_estimates(np.sum(moments, axis=1))
        spread.rows.append([metric, *test, tau_squared])

        weights = 1 / (errors**2 + tau_squared)
        mean = np.average(values, weights=weights)
        margin = _Z / np.sqrt(weights.sum())
        limits = [restore(mean - margin), restore(mean + margin)]
        rows.append(["all sites", int(sizes.sum()), metric, restore(mean), None, *limits])

    performance = ResultTable(title="Performance at the site left out", head=HEAD, rows=rows)
    tables = {"performance": performance, "heterogeneity": spread}
    if "calibration" in folds[0].tables:
        groups = [row for fold in folds for row in fold.tables["calibration"].rows]
        tables["calibration"] = folds[0].tables["calibration"].model_copy(update={"rows": groups})
    return AnalysisResult(
        title="Cross-validation by site",
        methods=(
            "Each site in turn was left out of the fit, and validated it. Measures with a standard "
            "error were pooled by random effects (DerSimonian and Laird), on the scales of their "
            "intervals."
        ),
        tables=tables,
        warnings=[warning for fold in folds for warning in fold.warnings],
        analysis=folds[0].analysis,
        parameters=folds[0].parameters,
    )
