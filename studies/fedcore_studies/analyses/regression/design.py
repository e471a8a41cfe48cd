"""The terms of a formula, and the columns of its design matrix with treatment contrasts."""

from __future__ import annotations

import math
import re
from functools import lru_cache
from itertools import product
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

if TYPE_CHECKING:
    from collections.abc import Iterable

    from numpy.typing import NDArray

    from fedcore_studies.analyses.regression.formula import FormulaVariable, ModelFormula
    from fedcore_studies.analyses.regression.prediction import Factors

Levels: TypeAlias = list[list[int]]
"""For each predictor, the codes of the model's categories, reference first. A number has none."""

MAX_PARAMETERS = 150
"""Up to this number, the derivatives fit the default of ``transport.exactBytes``, so secure
aggregation adds them exactly."""
_PLACEHOLDER = re.compile(r"v(\d+)(?:\[(?:T\.)?(\d+)\])?")
_MAIN_EFFECTS = re.compile(r"(1|v\d+)( \+ v\d+)*")
"""Such a formula does not need formulaic, which takes longer to import than most fits take."""


class DesignColumn(NamedTuple):
    """A column of the design matrix, which has one coefficient."""

    name: str
    """Such as ``age:ward[burns]``."""
    term: str
    """Such as ``age:ward``. The intercept has none."""
    factors: Factors

    @property
    def predictors(self) -> list[int]:
        """The index of each factor's predictor."""
        return [index for index, _ in self.factors]


def list_terms(formula: ModelFormula) -> list[list[int]]:
    """Return the indexes of the predictors in each term. The intercept has none."""
    if _MAIN_EFFECTS.fullmatch(formula.placeholders):
        return [[]] + [[index] for index in range(len(formula.predictors))]
    return [
        [int(index) for index, _ in _PLACEHOLDER.findall(str(term))]
        for term in _expand(formula.placeholders)
    ]


def category_shape(formula: ModelFormula) -> tuple[int, int]:
    """Return the shape of an array with a cell for each predictor and category, and at least 1."""
    sizes = [len(variable.categories) for variable in formula.predictors]
    return max(1, len(sizes)), max([1, *sizes])


def choose_levels(formula: ModelFormula, counts: NDArray[Any] | None = None) -> Levels:
    """Return all categories, or those that are not 0 in integers of shape `category_shape`."""
    levels = []
    for index, variable in enumerate(formula.predictors):
        codes = list(range(len(variable.categories)))
        if codes:
            codes.insert(0, codes.pop(variable.reference))
        levels.append([code for code in codes if counts is None or counts[index, code]])
    return levels


def list_columns(formula: ModelFormula, levels: Levels) -> list[DesignColumn]:
    """Return the columns of the design. Fewer categories give a part of the same columns."""
    columns = []
    for placeholder in _name_columns(formula.placeholders, tuple(map(len, levels))):
        indexes = []
        choices = []
        for number, position in _PLACEHOLDER.findall(placeholder):
            index = int(number)
            code = levels[index][int(position)] if position else None
            indexes.append(index)
            choices.append(_name_factors(formula.predictors[index], code).items())
        # A survival model has no intercept.
        if formula.time and not indexes:
            continue
        for chosen in product(*choices):
            name = ":".join(name for name, _ in chosen) or "Intercept"
            factors = tuple(zip(indexes, [code for _, code in chosen], strict=True))
            columns.append(DesignColumn(name, name_term(formula, indexes), factors))
    return columns


def _name_factors(variable: FormulaVariable, code: int | None) -> dict[str, Any]:
    """Return the codes of `Factors` by name. As in rms, a spline has x, x', x'' and so on."""
    if code is not None:
        return {f"{variable.name}[{variable.categories[code]}]": code}
    knots = variable.knots
    codes: dict[str, Any] = {variable.name: None}
    for primes, knot in enumerate(knots[:-2], 1):
        codes[variable.name + "'" * primes] = (knots[0], knot, *knots[-2:])
    return codes


def name_term(formula: ModelFormula, indexes: Iterable[int]) -> str:
    """Return the name of the interaction of these predictors."""
    return ":".join(formula.predictors[index].name for index in indexes)


def check_design(formula: ModelFormula) -> None:
    """Raise ValueError if the design is empty or too large, or an interaction is ambiguous."""
    levels = choose_levels(formula)
    terms = [set(term) for term in list_terms(formula)]
    categorical = {index for index, codes in enumerate(levels) if codes}
    if not any(terms) and (formula.time or not terms):
        raise ValueError("it has no terms to estimate")

    # The cells are an upper bound, which refuses a huge matrix before it is built.
    widths = [
        max(2, len(variable.categories)) if variable.categories else max(1, len(variable.knots))
        for variable in formula.predictors
    ]
    cells = sum(math.prod(widths[index] for index in term) for term in terms)
    if cells > 20 * MAX_PARAMETERS or len(list_columns(formula, levels)) > MAX_PARAMETERS:
        raise ValueError(
            f"the model has more than {MAX_PARAMETERS} parameters; use fewer terms or categories"
        )

    # In x:z + x:group, R takes x:z to include x, and fits no slope for the first group. Formulaic
    # fits one.
    for position, term in enumerate(terms):
        for index in term & categorical:
            margin = term - {index}
            partners = [earlier - margin for earlier in terms[:position] if margin <= earlier]
            if margin and partners and not any(partner <= categorical for partner in partners):
                raise ValueError(
                    f"the interaction {name_term(formula, sorted(term))} is ambiguous without the "
                    f"term {name_term(formula, sorted(margin))}; add it"
                )


@lru_cache(maxsize=8)
def _name_columns(placeholders: str, sizes: tuple[int, ...]) -> list[str]:
    """Return names such as ``v0:v1[T.2]``, given each predictor's number of categories."""
    if _MAIN_EFFECTS.fullmatch(placeholders):
        names = ["Intercept"]
        for index, size in enumerate(sizes):
            names += [f"v{index}[T.{code}]" for code in range(1, size)] if size else [f"v{index}"]
        return names

    import pandas as pd
    from formulaic import model_matrix

    row = pd.DataFrame(index=[0])
    for index, size in enumerate(sizes):
        row[f"v{index}"] = pd.Categorical([0], range(size)) if size else 0.0
    return list(model_matrix(_expand(placeholders), row, context={}, na_action="ignore").columns)


@lru_cache(maxsize=8)
def _expand(placeholders: str) -> Any:
    from formulaic import Formula

    return Formula(placeholders)
