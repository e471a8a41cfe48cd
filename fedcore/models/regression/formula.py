"""Model formulas such as ``died ~ age + C(stage) * sex``.

A formula comes from the organizer, and formulaic would run any Python code in it. So it is parsed here with a closed grammar, its variables
are computed here, and formulaic gets only placeholders and operators. Each function of the grammar depends on a single row, so it means the
same at all sites.
"""

from __future__ import annotations

import math
import re
from dataclasses import dataclass
from functools import lru_cache
from typing import TYPE_CHECKING, Any, NoReturn, TypeAlias

import numpy as np

from fedcore.models.categories import table_shape

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from numpy.typing import NDArray

Expression: TypeAlias = tuple[Any, ...]
"""``("column", name)``, ``("number", value)``, ``("text", value)``, or an operation followed by its operands."""
Levels: TypeAlias = list[list[str] | None]
"""For each predictor its categories, starting with the reference; None for a number."""

INTERCEPT = "Intercept"
MAX_CATEGORY_BYTES = 120
CATEGORY_TABLE = table_shape(256, MAX_CATEGORY_BYTES // 4)
"""Shape of the table in which the sites add up their categories. It has room for about 550, of all predictors together."""
MAX_PARAMETERS = 150
"""Up to this number, the derivatives fit the default of ``transport.exactBytes``, so secure aggregation adds them exactly."""

_FUNCTIONS = {"log": np.log, "log2": np.log2, "log10": np.log10, "log1p": np.log1p, "exp": np.exp, "sqrt": np.sqrt, "abs": np.abs}
_COMPARISONS = {"==": np.equal, "!=": np.not_equal, "<": np.less, "<=": np.less_equal, ">": np.greater, ">=": np.greater_equal}
_OPERATIONS: dict[str, Any] = _FUNCTIONS | _COMPARISONS | {"+": np.add, "-": np.subtract, "*": np.multiply, "/": np.divide, "**": np.power}
_STATEFUL = {"center", "scale", "standardize", "poly", "bs", "ns", "cr", "cs", "cc", "lag"}
_TOKEN = re.compile(
    r"""(?P<number>[0-9]+(?:\.[0-9]+)?(?:[eE][-+]?[0-9]+)?)|(?P<name>[^\W\d][\w.]*)|(?P<quoted>`[^`]+`)|(?P<text>"[^"]*"|'[^']*')"""
    r"|(?P<sign>\*\*|[=!<>]=|[-+*/:^~(),<>=])|(?P<other>\S)"
)
_MAX_LENGTH, _MAX_TERMS, _MAX_DEPTH = 4000, 2000, 20


@dataclass(frozen=True, slots=True)
class FormulaVariable:
    """A value that is computed from each row."""

    name: str
    """As it is written in the formula."""
    expression: Expression
    is_category: bool = False
    """Whether it is categorical even if it is a number."""
    reference: str | None = None

    def columns(self) -> list[str]:
        """Return the names of the columns that it reads."""
        return [part[1] for part in _walk(self.expression) if part[0] == "column"]

    def steps(self) -> list[FormulaVariable]:
        """Return the result of each operation on a column, from the variable itself to the innermost."""
        parts = [FormulaVariable(self.name, part) for part in _walk(self.expression) if part[0] in _OPERATIONS]
        return [part for part in parts if part.columns()]

    def evaluate(self, columns: Mapping[str, NDArray[Any]]) -> NDArray[Any]:
        """Return the values, of shape (rows,). They and the columns are float64 or strings. Raise ValueError if text is misused."""

        def value(expression: Expression) -> NDArray[Any]:
            operation, *operands = expression
            if operation not in _OPERATIONS:
                return columns[operands[0]] if operation == "column" else np.asarray(operands[0])
            arrays = [value(operand) for operand in operands]
            is_text = [array.dtype.kind == "U" for array in arrays]
            if any(is_text) and not (all(is_text) and operation in {"==", "!="}):
                raise ValueError(f"{self.name} mixes text and numbers; text can only be compared with text in quotes, by == or !=")
            result = np.asarray(_OPERATIONS[operation](*arrays), np.float64)
            is_undefined = False if any(is_text) else np.isnan(arrays[0]) | np.isnan(arrays[-1])
            return np.where(is_undefined, np.nan, result)  # a comparison would hide it

        with np.errstate(all="ignore"):
            return value(self.expression)


@dataclass(frozen=True, slots=True)
class ModelFormula:
    """A parsed formula."""

    outcome: FormulaVariable
    """For ``Surv(time, event)``, the event."""
    time: FormulaVariable | None
    predictors: tuple[FormulaVariable, ...]
    offsets: tuple[FormulaVariable, ...]
    strata: tuple[FormulaVariable, ...]
    placeholders: str
    """The right side for formulaic, in which ``v0`` is the first predictor."""

    def variables(self) -> list[FormulaVariable]:
        """Return all variables."""
        return [self.outcome, *filter(None, [self.time]), *self.predictors, *self.offsets, *self.strata]

    def columns(self) -> list[str]:
        """Return the names of the columns that it reads, each once."""
        return list(dict.fromkeys(name for variable in self.variables() for name in variable.columns()))

    def terms(self) -> list[list[int]]:
        """Return the indexes of the predictors in each term. The intercept has none."""
        return [[int(index) for index in re.findall(r"v(\d+)", str(term))] for term in _expand(self.placeholders)]

    def design(self, values: Sequence[NDArray[Any]], levels: Levels, rows: int) -> tuple[list[str], NDArray[np.float64]]:
        """Return the names of the parameters, and the design matrix as float64 of shape (rows, parameters), with treatment contrasts.

        ``values`` has an array of shape (rows,) for each predictor: float64, or integer indexes into its levels. A survival model has
        no intercept. Raise ValueError if there are more than `MAX_PARAMETERS`.
        """
        import pandas as pd
        from formulaic import model_matrix

        too_many = ValueError(f"the model has more than {MAX_PARAMETERS} parameters; use fewer terms or categories")
        cells = sum(math.prod(max(2, len(known)) for index in term if (known := levels[index])) for term in self.terms())
        if cells > 20 * MAX_PARAMETERS:  # an upper bound, to refuse a huge matrix before it is built
            raise too_many
        columns = {
            f"v{index}": own if known is None else pd.Categorical(own, range(len(known)))
            for index, (own, known) in enumerate(zip(values, levels, strict=True))
        }
        matrix = model_matrix(_expand(self.placeholders), pd.DataFrame(columns, index=range(rows)), context={}, na_action="ignore")
        if self.time is not None:
            matrix = matrix.drop(columns=INTERCEPT)
        if matrix.shape[1] > MAX_PARAMETERS:
            raise too_many

        def restore(match: re.Match[str]) -> str:
            name, known = self.predictors[int(match[1])].name, levels[int(match[1])]
            return name if known is None else f"{name}[{known[int(match[2])]}]"

        names = [re.sub(r"v(\d+)(?:\[(?:T\.)?(\d+)\])?", restore, name) for name in matrix.columns]
        return names, np.ascontiguousarray(matrix.to_numpy(np.float64))


def _walk(expression: Expression) -> Iterator[Expression]:
    yield expression
    if expression[0] in _OPERATIONS:
        for operand in expression[1:]:
            yield from _walk(operand)


@lru_cache(maxsize=8)
def _expand(placeholders: str) -> Any:
    from formulaic import Formula

    return Formula(placeholders)


def parse_formula(text: str) -> ModelFormula:
    """Parse a formula. Raise ValueError with what is wrong and where.

    Examples
    --------
    >>> formula = parse_formula("visits ~ log(age) * C(stage, ref=2) + offset(log(years))")
    >>> formula.placeholders, [one.name for one in formula.predictors]
    ('v0 * v1', ['log(age)', 'stage'])
    """
    if len(text) > _MAX_LENGTH:
        raise ValueError(f"it is longer than {_MAX_LENGTH} characters")
    return _FormulaParser(text).formula()


class _FormulaParser:
    """A recursive descent parser. Methods for terms return their text with placeholders, and an upper bound of their number."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._tokens = list(_TOKEN.finditer(text))
        self._position = 0
        self._predictors: list[FormulaVariable] = []
        self._special: dict[str, list[FormulaVariable]] = {"offset": [], "strata": []}

    def formula(self) -> ModelFormula:
        depths = np.cumsum([(token[0] == "(") - (token[0] == ")") for token in self._tokens])
        if depths.max(initial=0) > _MAX_DEPTH:
            raise ValueError("its parentheses are nested too deeply")
        time = None
        if self._take_call("Surv"):
            time = self._variable(self._comparison)
            self._expect(",")
        outcome = self._variable(self._comparison)
        if time is not None:
            self._expect(")")
        self._expect("~")
        placeholders, terms = self._terms(is_top=True)
        if self._peek():
            self._fail("+ or the end")
        if terms > _MAX_TERMS:
            raise ValueError("it has too many terms")
        offsets, strata = map(tuple, self._special.values())
        return ModelFormula(outcome, time, tuple(self._predictors), offsets, strata, placeholders)

    def _peek(self, ahead: int = 0) -> str:
        return self._tokens[self._position + ahead][0] if self._position + ahead < len(self._tokens) else ""

    def _kind(self) -> str | None:
        return self._tokens[self._position].lastgroup if self._peek() else None

    def _take(self, *allowed: str) -> str:
        token = self._peek()
        if allowed and token not in allowed:
            return ""
        self._position += 1
        return token

    def _take_call(self, *names: str) -> str:
        name = self._take(*names) if self._peek(1) == "(" else ""
        self._position += bool(name)
        return name

    def _expect(self, *allowed: str) -> str:
        return self._take(*allowed) or self._fail(" or ".join(allowed))

    def _fail(self, expected: str) -> NoReturn:
        found = f"{self._peek()!r} at character {self._tokens[self._position].start() + 1}" if self._peek() else "the end"
        raise ValueError(f"expected {expected}, but found {found}")

    def _terms(self, *, is_top: bool = False) -> tuple[str, int]:
        parts, total, sign = [], 0, "-" if is_top and self._take("-") else "+"
        while sign:
            if is_top and sign == "+" and (special := self._take_call(*self._special)):
                self._special[special].append(self._variable(self._comparison, is_category=special == "strata"))
                self._expect(")")
            else:
                text, count = (constant, 1) if is_top and (constant := self._take("0", "1")) else self._interaction()
                parts.append(f"{sign} {text}")
                total += count
            sign = self._take("+", "-")
        return " ".join(parts).removeprefix("+ ") or "1", total

    def _interaction(self) -> tuple[str, int]:
        text, count = self._factor()
        while sign := self._take("*", ":"):
            other, more = self._factor()
            text, count = f"{text} {sign} {other}", count * more + (count + more) * (sign == "*")
        return text, count

    def _factor(self) -> tuple[str, int]:
        if self._take("("):
            text, count = self._terms()
            self._expect(")")
            power = int(self._expect("2", "3")) if self._take("**", "^") else 1
            return f"({text})" + f" ** {power}" * (power > 1), count**power
        if self._take_call("C"):
            variable, reference = self._variable(self._comparison), None
            if self._take(","):
                self._expect("ref")
                self._expect("=")
                sign = self._take("-")
                if self._kind() not in {"text", "number"}:
                    self._fail("a category in quotes")
                reference = self._take()[1:-1] if self._kind() == "text" else sign + self._take()
            self._expect(")")
            variable = FormulaVariable(variable.name, variable.expression, is_category=True, reference=reference)
        else:
            variable = self._variable(self._primary)
        known = next((one for one in self._predictors if one.expression == variable.expression), None)
        if known is None:
            self._predictors.append(variable)
        elif (known.is_category, known.reference) != (variable.is_category, variable.reference):
            raise ValueError(f"{variable.name} is used in two ways; write it with the same C(...) each time")
        return f"v{self._predictors.index(known or variable)}", 1

    def _variable(self, parse: Callable[[], Expression], *, is_category: bool = False) -> FormulaVariable:
        first, expression = self._position, parse()
        text = " ".join(self._text[self._tokens[first].start() : self._tokens[self._position - 1].end()].split())
        if self._position - first > 10 * _MAX_DEPTH:
            raise ValueError(f"{text[:40]}... is too long")
        variable = FormulaVariable(text.replace("`", ""), expression, is_category)
        if not variable.columns():
            raise ValueError(f"{text} uses no column")
        return variable

    def _comparison(self) -> Expression:
        left = self._sum()
        return (sign, left, self._sum()) if (sign := self._take(*_COMPARISONS)) else left

    def _sum(self) -> Expression:
        left = self._product()
        while sign := self._take("+", "-"):
            left = (sign, left, self._product())
        return left

    def _product(self) -> Expression:
        left = self._power()
        while sign := self._take("*", "/"):
            left = (sign, left, self._power())
        return left

    def _power(self) -> Expression:
        is_negative, value = self._take("-"), self._primary()
        if self._take("**", "^"):
            value = ("**", value, ("-", ("number", 0.0), self._primary()) if self._take("-") else self._primary())
        return ("-", ("number", 0.0), value) if is_negative else value

    def _primary(self) -> Expression:
        if (function := self._take_call("I", *_FUNCTIONS)) or self._take("("):
            inner = self._comparison()
            self._expect(")")
            return (function, inner) if function in _FUNCTIONS else inner
        kind, token = self._kind(), self._peek()
        if kind == "name" and self._peek(1) == "(":
            if token in _STATEFUL:
                raise ValueError(f"{token}() would differ between the sites; use fixed numbers, as in I((age - 60) / 10) or I(age ** 2)")
            raise ValueError(f"{token}() cannot be used here; the functions are I, {', '.join(_FUNCTIONS)}")
        if kind not in {"name", "quoted", "number", "text"}:
            self._fail("a column")
        self._take()
        if kind == "number":
            return ("number", float(token))
        return ("text" if kind == "text" else "column", token if kind == "name" else token[1:-1])
