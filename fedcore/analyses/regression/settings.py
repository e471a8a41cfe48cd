"""The task parameters of a regression job.

They decide what the sites reveal, so the sites see and approve them.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from fedcore.analyses.regression.formula import ModelFormula, parse_condition, parse_formula
from fedcore.analyses.tables.categories import TREATMENTS
from fedcore.tasks.disclosure_thresholds import DatasetRules
from fedcore.tasks.errors import InvalidParameterError
from fedcore.tasks.job_disclosure_level import Disclosure
from fedcore.tasks.parameters import Parameters

if TYPE_CHECKING:
    from collections.abc import Mapping

MODELS = ("linear", "logistic", "poisson", "cox", "kaplan-meier")
_MAX_BINS = 5000
_SURVIVAL_COUNTS = (
    "survival curves reveal the number of events in each time bin and of people at risk at its "
    "end, which may be 1. No threshold applies, and secure aggregation hides only the site, not "
    "the record"
)
_EXAMPLES = {
    False: "a formula such as outcome ~ age + sex",
    True: "a formula such as Surv(time, event) ~ sex",
}


@dataclass(frozen=True, slots=True)
class RegressionSettings:
    """What a job fits."""

    model: str
    formulas: dict[str, ModelFormula]
    """The formula of the regression as ``fit``, and that of the Kaplan-Meier curves as ``curves``.
    Either may be absent."""
    times: tuple[float, ...]
    """The end of each time bin of the curves. The first bin has only the time 0."""
    limits: DatasetRules
    """The thresholds and the person column of workers without a policy."""
    standard_errors: str
    """``model``, ``robust`` or ``clustered``."""
    has_heterogeneity: bool
    drops_unknown: bool
    """Whether an evaluation leaves out the rows with a category that the model does not know."""

    @property
    def diagnostics(self) -> list[str]:
        """The names of the sums that a site gives after the fit."""
        is_included = {
            "score_products": self.standard_errors != "model",
            "time_trend": self.model == "cox",
            "time_curvature": self.model == "cox",
            "dispersion": self.model == "poisson",
            "own_fit": self.has_heterogeneity,
        }
        return [name for name, included in is_included.items() if included]

    @property
    def disclosure(self) -> Disclosure:
        """What the job reveals about a site's records."""
        columns = tuple(
            dict.fromkeys(name for formula in self.formulas.values() for name in formula.columns())
        )
        sums = Disclosure("aggregate", columns, has_metrics=False, by_site=self.has_heterogeneity)
        if "curves" in self.formulas:
            return replace(sums, level="detailed", warning=_SURVIVAL_COUNTS)
        return sums


def read_settings(values: Mapping[str, str]) -> RegressionSettings:
    """Return the settings in ``spec.task.parameters``.

    Raise `InvalidParameterError` if one is missing, unknown or invalid.
    """
    parameters, default = Parameters(values), DatasetRules()
    model = parameters.choice("model", "", MODELS)
    is_survival = model in {"cox", "kaplan-meier"}
    text = parameters.text("formula", "")
    try:
        formula = parse_formula(text)
        _check_formula(formula, model, is_survival=is_survival)
        formulas = {"curves": _as_groups(formula)} if model == "kaplan-meier" else {"fit": formula}
    except ValueError as error:
        raise InvalidParameterError("formula", text, _EXAMPLES[is_survival], str(error)) from None
    if model == "cox" and (group := parameters.text("curves", "")):
        try:
            formulas["curves"] = replace(
                _as_groups(parse_formula(f"y ~ {group}")),
                outcome=formula.outcome,
                time=formula.time,
            )
        except ValueError:
            raise InvalidParameterError(
                "curves", group, "one variable that defines the groups, or 1 for a single curve"
            ) from None
    if condition := parameters.text("subset", ""):
        try:
            formulas = {
                part: replace(one, subset=parse_condition(condition))
                for part, one in formulas.items()
            }
        except ValueError as error:
            raise InvalidParameterError(
                "subset", condition, 'a condition such as age >= 18 & ward != "burns"', str(error)
            ) from None
    errors = (
        parameters.choice("standardErrors", "model", ("model", "robust", "clustered"))
        if "fit" in formulas
        else "model"
    )
    has_heterogeneity = (
        "fit" in formulas
        and parameters.choice("heterogeneity", "false", ("false", "true")) == "true"
    )
    drops_unknown = (
        "fit" in formulas
        and parameters.choice("unknownCategories", "error", TREATMENTS) == "missing"
    )
    times = _read_times(parameters, values) if "curves" in formulas else ()
    limits = DatasetRules(
        person=parameters.text("person", "") or None,
        min_count=1,
        min_category_count=parameters.integer(
            "minCategoryCount", default.min_category_count, at_least=1
        ),
        max_parameter_ratio=parameters.number(
            "maxParameterRatio", default.max_parameter_ratio, above=0
        ),
    )
    if limits.person is not None:
        _check_person_column(limits.person, formulas)
    parameters.text("table", "")
    parameters.finish()
    return RegressionSettings(
        model, formulas, times, limits, errors, has_heterogeneity, drops_unknown
    )


def _check_formula(formula: ModelFormula, model: str, *, is_survival: bool) -> None:
    terms = formula.terms()
    if (formula.time is not None) != is_survival:
        raise ValueError(
            f"the model {model} {'needs' if is_survival else 'cannot have'} Surv(time, event) on "
            "the left"
        )
    if formula.strata and model != "cox":
        raise ValueError("only a cox model can have strata()")
    if is_survival and [] not in terms:
        raise ValueError("a survival model has no intercept to remove")
    if not (any(terms) if model == "cox" else terms):
        raise ValueError("it has no terms to estimate")


def _check_person_column(person: str, formulas: Mapping[str, ModelFormula]) -> None:
    """Refuse a formula that computes with identifiers.

    They are text in a CSV file, so a number would silently become a category.
    """
    for formula in formulas.values():
        if person in replace(formula, strata=()).columns():
            remedy = "to use its values in the model, copy the column under another name"
            raise InvalidParameterError(
                "person", person, "a column that the model uses only in strata()", remedy
            )


def _as_groups(formula: ModelFormula) -> ModelFormula:
    if (
        len(formula.predictors) > 1
        or formula.offsets
        or formula.strata
        or [] not in formula.terms()
    ):
        raise ValueError(
            "curves need one variable that defines the groups, or 1 for a single curve"
        )
    return replace(
        formula, predictors=tuple(replace(one, is_category=True) for one in formula.predictors)
    )


def _read_times(parameters: Parameters, values: Mapping[str, str]) -> tuple[float, ...]:
    for name in ("binWidth", "maxTime"):
        if name not in values:
            raise InvalidParameterError(
                name,
                "",
                "a number above 0, in the unit of the time column",
                "survival curves need it",
            )
    width, end = parameters.number("binWidth", 0, above=0), parameters.number("maxTime", 0, above=0)
    if end / width > _MAX_BINS:
        raise InvalidParameterError(
            "binWidth", f"{width:g}", f"at least {end / _MAX_BINS:g}, which gives {_MAX_BINS} bins"
        )
    # Rounded, so that the third bin of width 0.3 includes the time 0.9.
    return (
        *(
            float(f"{width * number:.12g}")
            for number in range(max(1, math.ceil(end / width - 1e-9)))
        ),
        end,
    )
