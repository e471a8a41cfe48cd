"""Parse a model formula such as ``died ~ age + stage * sex``, and check it against the codebook.

A formula comes from the organizer, and formulaic would run any Python code in it. So it is parsed
here with a closed grammar, and formulaic gets only placeholders and operators.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from fedcore.tasks.errors import InvalidParameterError
from fedcore_studies.analyses.expressions.evaluation import (
    as_numbers,
    categories_of,
    evaluate,
    evaluate_condition,
)
from fedcore_studies.analyses.expressions.parser import (
    COMPARISONS,
    Expression,
    ExpressionParser,
    parse_expression,
)
from fedcore_studies.analyses.tables.categories import category_name

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    import polars as pl

    from fedcore.spec.sections.codebook import Codebook
    from fedcore_studies.analyses.base.parameter_reader import ParameterReader

_MAX_TERMS = 2000
_MAX_KNOTS = 10


@dataclass(frozen=True, slots=True)
class FormulaVariable:
    """A value that is computed from each row."""

    text: str
    """As it is written in the formula."""
    expression: Expression
    categories: tuple[str, ...] = ()
    """In the codebook's order. Empty if it is used as a number."""
    reference: int = 0
    """The position of the reference category."""
    knots: tuple[float, ...] = ()
    """Those of a restricted cubic spline of the value."""

    @property
    def name(self) -> str:
        """Its name in results and messages."""
        return " ".join(self.text.split()).replace("`", "")

    def require_categories(self) -> None:
        """Raise ValueError, with the remedy, if it is a number."""
        if not self.categories:
            raise ValueError(
                f"{self.name} has no categories; list them in the codebook, or use cut()"
            )


@dataclass(slots=True)
class ModelFormula:
    """A parsed formula."""

    outcome: FormulaVariable
    """For ``Surv(time, event)``, the event. If it has categories, the second counts as 1."""
    time: FormulaVariable | None
    predictors: list[FormulaVariable]
    offsets: list[FormulaVariable]
    strata: list[FormulaVariable]
    placeholders: str
    """The right side for formulaic, in which ``v0`` is the first predictor."""
    comparisons: dict[Expression, str]
    """Those within the variables and the subset, with their text."""
    start: FormulaVariable | None = None
    """Of ``Surv(start, stop, event)``, whose stop is ``time``."""
    subset: FormulaVariable | None = None

    def variables(self) -> list[FormulaVariable]:
        """Return all variables but the subset."""
        left = filter(None, [self.outcome, self.start, self.time])
        return [*left, *self.predictors, *self.offsets, *self.strata]

    def inputs(self) -> list[FormulaVariable]:
        """Return all variables and the subset."""
        return [*self.variables(), self.subset] if self.subset else self.variables()

    def label_outcome(self, codebook: Codebook) -> str:
        """Return the outcome's label, with the category that is the event."""
        label = codebook.label(self.outcome.name)
        if self.outcome.categories in {(), ("false", "true")}:
            return label
        other, event = self.outcome.categories
        return f"{label} ({event} versus {other})"


def columns_of(variables: Iterable[FormulaVariable]) -> list[str]:
    """Return the names of the columns that these variables read, each once."""
    names = [name for variable in variables for name in variable.expression.columns()]
    return list(dict.fromkeys(names))


def read_formula(
    parameters: ParameterReader,
    schema: pl.DataFrame,
    check: Callable[[ModelFormula], None],
    *,
    has_competing_risks: bool = False,
) -> ModelFormula:
    """Read the parameters ``formula`` and ``subset``, or raise `InvalidParameterError`.

    ``check`` raises ValueError if the formula does not suit the analysis.
    """
    text = parameters.text("formula", "")
    try:
        formula = FormulaParser(text, schema).formula()
        _check_outcome(formula.outcome, has_competing_risks=has_competing_risks)
        check(formula)
    except ValueError as error:
        allowed = "a formula such as outcome ~ age + sex, or Surv(time, event) ~ sex"
        raise InvalidParameterError("formula", text, allowed, str(error)) from None

    if text := parameters.text("subset", ""):
        try:
            evaluate_condition(parse_expression(text), schema)
            parser = FormulaParser(text, schema)
            formula.subset = parser.variable(parser.expression)
        except ValueError as error:
            allowed = 'a condition such as age >= 18 & ward != "burns"'
            raise InvalidParameterError("subset", text, allowed, str(error)) from None
        formula.comparisons |= parser.comparisons
    return formula


def _check_outcome(outcome: FormulaVariable, *, has_competing_risks: bool) -> None:
    if has_competing_risks:
        outcome.require_categories()
    elif len(outcome.categories) > 2:
        raise ValueError(
            f"{outcome.name} has several kinds of events; write {outcome.name} == "
            f'"{outcome.categories[1]}", or estimate their cumulative incidence'
        )


class FormulaParser(ExpressionParser):
    """Adds terms to the grammar of expressions. ``schema`` has the cohort's columns.

    The methods for terms return their text with placeholders, and an upper bound of their number.
    """

    def __init__(self, text: str, schema: pl.DataFrame) -> None:
        super().__init__(text)
        self.comparisons: dict[Expression, str] = {}
        self._schema = schema
        self._predictors: list[FormulaVariable] = []
        self._offsets: list[FormulaVariable] = []
        self._strata: list[FormulaVariable] = []

    def formula(self) -> ModelFormula:
        """Parse a whole formula. Raise ValueError with what is wrong and where."""
        start = None
        time = None
        if self._take_call("Surv"):
            time = self._as_number(self.variable(self.expression))
            self.expect(",")
        outcome = self.variable(self.expression)
        is_status = time is not None and len(outcome.categories) > 2
        if time and self.take(","):
            start = time
            time = self._as_number(outcome)
            outcome = self.variable(self.expression)
        if len(outcome.categories) != 2 and not is_status:
            outcome = self._as_number(outcome)
        if time:
            self.expect(")")
        self.expect("~")

        placeholders, terms = self._terms(is_top=True)
        if self.peek() in {*COMPARISONS, "&", "|", "%in%"}:
            raise ValueError(f"on the right side, {self.peek()} can only be used inside I(...)")
        if self.peek():
            self.fail("+ or the end")
        if terms > _MAX_TERMS:
            raise ValueError(f"it has too many terms; allowed: {_MAX_TERMS}")
        return ModelFormula(
            outcome,
            time,
            self._predictors,
            self._offsets,
            self._strata,
            placeholders,
            self.comparisons,
            start=start,
        )

    def variable(self, parse: Callable[[], Expression]) -> FormulaVariable:
        """Parse an expression that gives a number or a category."""
        first = self.position
        expression = parse()
        text = self._text[self._tokens[first].start() : self._tokens[self.position - 1].end()]
        if not expression.columns():
            raise ValueError(f"{text} uses no variable")
        categories = categories_of(evaluate(expression, self._schema))
        variable = FormulaVariable(text, expression, tuple(categories))
        return variable if categories else self._as_number(variable)

    def _as_number(self, variable: FormulaVariable) -> FormulaVariable:
        try:
            as_numbers(evaluate(variable.expression, self._schema))
        except ValueError as error:
            raise ValueError(f"{variable.name}: {error}") from None
        return replace(variable, categories=())

    def _comparison(self) -> Expression:
        first = self.position
        expression = super()._comparison()
        if expression.operation in {*COMPARISONS, "%in%"}:
            self.comparisons.setdefault(expression, self.text_since(first))
        return expression

    def _take_call(self, function: str) -> bool:
        return self.peek(1) == "(" and bool(self.take(function) and self.take("("))

    def _terms(self, *, is_top: bool = False) -> tuple[str, int]:
        parts = []
        total = 0
        sign = "-" if is_top and self.take("-") else "+"
        while sign:
            is_added = is_top and sign == "+"
            if is_added and self._take_call("offset"):
                self._offsets.append(self._as_number(self.variable(self.expression)))
                self.expect(")")
            elif is_added and self._take_call("strata"):
                self._strata.append(self.variable(self.expression))
                self.expect(")")
            elif is_top and (intercept := self.take("0", "1")):
                parts += [sign, intercept]
            else:
                text, terms = self._interaction()
                parts += [sign, text]
                total += terms
            sign = self.take("+", "-")
        return " ".join(parts).removeprefix("+ ") or "1", total

    def _interaction(self) -> tuple[str, int]:
        text, terms = self._factor()
        while sign := self.take("*", ":"):
            right_text, right_terms = self._factor()
            text += f" {sign} {right_text}"
            main_effects = terms + right_terms if sign == "*" else 0
            terms = terms * right_terms + main_effects
        return text, terms

    def _factor(self) -> tuple[str, int]:
        if self.take("("):
            text, terms = self._terms()
            self.expect(")")
            if not self.take("**", "^"):
                return f"({text})", terms
            power = int(self.expect("2", "3"))
            return f"({text}) ** {power}", terms**power

        if self._take_call("C") or self._take_call("factor"):
            variable = self._categorical()
        elif self._take_call("rcs"):
            variable = self._spline()
        else:
            variable = self.variable(self.primary)
        for index, earlier in enumerate(self._predictors):
            if earlier.expression == variable.expression and earlier.knots == variable.knots:
                if earlier.reference != variable.reference:
                    raise ValueError(f"{variable.name} has two references; use the same C(...)")
                return f"v{index}", 1
        self._predictors.append(variable)
        return f"v{len(self._predictors) - 1}", 1

    def _spline(self) -> FormulaVariable:
        """Parse the rest of ``rcs(x, c(40, 55, 70))``."""
        variable = self._as_number(self.variable(self.expression))
        listed = self.expression() if self.take(",") else None
        if listed is None or listed.operation != "c":
            raise ValueError(
                "rcs() cannot place knots, since quantiles differ between the sites; list them, as "
                f"in rcs({variable.name}, c(40, 55, 70)). Table 1 has the quartiles"
            )
        numbers = [knot.value for knot in listed.operands if isinstance(knot.value, float)]
        knots = sorted({number for number in numbers if abs(number) < 1e50})
        if len(knots) < len(listed.operands) or not 3 <= len(knots) <= _MAX_KNOTS:
            raise ValueError(f"rcs() needs 3 to {_MAX_KNOTS} different numbers as knots")
        if knots[-1] - knots[0] < 1e-50:
            raise ValueError("the knots of rcs() are too close together")
        self.expect(")")
        return replace(variable, knots=tuple(knots))

    def _categorical(self) -> FormulaVariable:
        """Parse the rest of ``C(x)`` or ``C(x, ref="a")``."""
        variable = self.variable(self.expression)
        variable.require_categories()
        if self.take(","):
            self.expect("ref")
            self.expect("=")
            reference = self.expression()
            names = [category_name(name) for name in variable.categories]
            if reference.operation != "<constant>" or category_name(reference.value) not in names:
                raise ValueError(
                    f"ref must be a category of {variable.name} in quotes: {', '.join(names)}"
                )
            variable = replace(variable, reference=names.index(category_name(reference.value)))
        self.expect(")")
        return variable
