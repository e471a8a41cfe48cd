"""A fitted regression as JSON, which a later job gets as a task parameter."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Literal

import numpy as np
from pydantic import BaseModel, Field

from fedcore.tasks.errors import InvalidParameterError
from fedcore_studies.analyses.regression.design import check_design, list_columns
from fedcore_studies.analyses.regression.formula import FormulaParser
from fedcore_studies.analyses.regression.model_frame import ModelFrame
from fedcore_studies.analyses.regression.site_model import SiteModel

if TYPE_CHECKING:
    import polars as pl

    from fedcore_studies.analyses.base.parameter_reader import ParameterReader
    from fedcore_studies.analyses.base.rows import SiteRows
    from fedcore_studies.analyses.regression.blocks import Floats
    from fedcore_studies.analyses.regression.design import Levels
    from fedcore_studies.analyses.regression.formula import ModelFormula

_Number = Annotated[float, Field(gt=-1e100, lt=1e100)]


class BaselineHazard(BaseModel):
    """A Cox model's cumulative hazard at some times, where the linear predictor is ``center``."""

    times: list[_Number]
    cumulative_hazard: list[_Number]
    center: _Number

    def model_post_init(self, _context: object) -> None:
        """Raise ValueError unless there is a hazard for each time, in ascending order."""
        if self.times != sorted(set(self.times)) or len(self.times) != len(self.cumulative_hazard):
            raise ValueError("the baseline needs ascending times, with a hazard for each")


class FittedModel(BaseModel):
    """The content of ``results/fit.json``. A site cannot verify it."""

    model: Literal["linear", "logistic", "poisson", "cox"]
    formula: str
    levels: list[list[str]]
    """Each predictor's categories, reference first. A number has none."""
    coefficients: list[_Number]
    baseline: BaselineHazard | None = None
    subset: str = ""
    is_weighted: bool = False

    @property
    def predicts_risks(self) -> bool:
        """Whether it gives each row the probability of an event."""
        return self.model == "logistic" or self.baseline is not None

    def find_levels(self, formula: ModelFormula) -> Levels:
        """Return the codes of `levels`, or raise ValueError if the codebook lacks any."""
        levels = []
        for variable, names in zip(formula.predictors, self.levels, strict=True):
            known = set(names) & set(variable.categories)
            if len(known) < len(names) or (variable.categories and not names):
                raise ValueError(f"{variable.name} has other categories in the codebook")
            levels.append([variable.categories.index(name) for name in names])
        return levels

    def linear_predictor(self, rows: SiteRows, formula: ModelFormula) -> Floats:
        """Return float64 of shape (rows,) for complete rows, or raise `DeclinedError`."""
        model = SiteModel(ModelFrame(rows, formula, self.model), self.find_levels(formula))
        coefficients = np.array(self.coefficients)
        return model.predictor(coefficients, np.zeros_like(coefficients))


def read_fit(
    parameters: ParameterReader, name: str, schema: pl.DataFrame
) -> tuple[FittedModel, ModelFormula]:
    """Return the fit in a parameter with its formula, or raise `InvalidParameterError`."""
    try:
        fit = FittedModel.model_validate_json(parameters.text(name, ""))
        formula = FormulaParser(fit.formula, schema).formula()
        check_design(formula)
        columns = list_columns(formula, fit.find_levels(formula))
        if len(columns) != len(fit.coefficients) or bool(formula.time) != (fit.model == "cox"):
            raise ValueError("its model or coefficients do not match its formula")  # noqa: TRY301
    except ValueError as error:
        allowed = "the results/fit.json of a regression"
        raise InvalidParameterError(name, "", allowed, str(error)) from None
    return fit, formula
