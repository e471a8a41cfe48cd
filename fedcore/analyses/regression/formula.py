"""Model formulas such as ``died ~ age + C(stage) * sex``.

A formula comes from the organizer, and formulaic would run any Python code in it. So it is parsed
here with a closed grammar, its variables are computed by `features`, and formulaic gets only
placeholders and operators.
"""

from __future__ import annotations

import math
import re
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import TYPE_CHECKING, Any, NoReturn, TypeAlias

import numpy as np

from fedcore.analyses.categories import table_shape
from fedcore.analyses.regression.features import COMPARISONS, FUNCTIONS, OPERATIONS, walk
from fedcore.analyses.tables.categories import category_name

if TYPE_CHECKING:
    from collections.abc import Callable

    from fedcore.analyses.regression.features import Expression, Factors

Levels: TypeAlias = list[list[str] | None]
"""For each predictor its categories, starting with the reference; None for a number."""

INTERCEPT = "Intercept"
MAX_CATEGORY_BYTES = 120
CATEGORY_TABLE = table_shape(256, MAX_CATEGORY_BYTES // 4)
"""Shape of the table in which the sites add up their categories. It has room for about 550, of all
predictors together."""
MAX_PARAMETERS = 150
"""Up to this number, the derivatives fit the default of ``transport.exactBytes``, so secure
aggregation adds them exactly."""

_TRUTH = {"FALSE": 0.0, "TRUE": 1.0}
_STATEFUL = {"center", "scale", "standardize", "poly", "bs", "ns", "cr", "cs", "cc", "lag"}
_TOKEN = re.compile(
    r"""(?P<number>[0-9]+(?:\.[0-9]+)?(?:[eE][-+]?[0-9]+)?)|(?P<name>[^\W\d][\w.]*)|(?P<quoted>`[^`]+`)|(?P<text>"[^"]*"|'[^']*')"""
    r"|(?P<sign>\*\*|%in%|[=!<>]=|[-+*/:^~(),<>=&|!])|(?P<other>\S)"
)
_PLACEHOLDER = re.compile(r"v(\d+)(?:\[(?:T\.)?(\d+)\])?")
_MAIN_EFFECTS = re.compile(r"(1|v\d+)( \+ v\d+)*")
"""A sum of variables with an intercept. It does not need formulaic, which takes longer to import
than most fits take."""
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
    comparisons: tuple[FormulaVariable, ...] = ()
    """The comparisons in it, each named as it is written."""

    def columns(self) -> list[str]:
        """Return the names of the columns that it reads."""
        return [part[1] for part in walk(self.expression) if part[0] == "column"]

    def steps(self) -> list[FormulaVariable]:
        """Return the result of each operation on a column, from the variable itself to the
        innermost.
        """
        parts = [
            FormulaVariable(self.name, part)
            for part in walk(self.expression)
            if part[0] in OPERATIONS
        ]
        return [part for part in parts if part.columns()]


@dataclass(frozen=True, slots=True)
class DesignColumn:
    """A column of the design matrix, which has one coefficient."""

    name: str
    term: str
    factors: Factors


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
    subset: FormulaVariable | None = None
    """The condition that a row must meet."""

    def variables(self) -> list[FormulaVariable]:
        """Return all variables but the subset."""
        return [
            self.outcome,
            *filter(None, [self.time]),
            *self.predictors,
            *self.offsets,
            *self.strata,
        ]

    def columns(self) -> list[str]:
        """Return the names of the columns that it reads, each once."""
        return list(
            dict.fromkeys(
                name
                for variable in filter(None, [*self.variables(), self.subset])
                for name in variable.columns()
            )
        )

    def comparisons(self) -> list[FormulaVariable]:
        """Return the comparisons in the variables and the subset, each once."""
        return list(
            {
                one.expression: one
                for variable in filter(None, [*self.variables(), self.subset])
                for one in variable.comparisons
            }.values()
        )

    def terms(self) -> list[list[int]]:
        """Return the indexes of the predictors in each term. The intercept has none."""
        if _MAIN_EFFECTS.fullmatch(self.placeholders):
            return [
                [],
                *(
                    [int(index)]
                    for index in dict.fromkeys(re.findall(r"v(\d+)", self.placeholders))
                ),
            ]
        return [
            [int(index) for index in re.findall(r"v(\d+)", str(term))]
            for term in _expand(self.placeholders)
        ]

    def parameters(self, levels: Levels) -> list[DesignColumn]:
        """Return the columns of the design, with treatment contrasts.

        A survival model has no intercept.

        Raise ValueError if there are more than `MAX_PARAMETERS`, or if the coding of an interaction
        is ambiguous.
        """
        too_many = ValueError(
            f"the model has more than {MAX_PARAMETERS} parameters; use fewer terms or categories"
        )
        cells = sum(
            math.prod(max(2, len(known)) for index in term if (known := levels[index]))
            for term in self.terms()
        )
        # An upper bound, to refuse a huge matrix before it is built.
        if cells > 20 * MAX_PARAMETERS:
            raise too_many
        self._check_margins(levels)

        def restore(match: re.Match[str]) -> str:
            name, known = self.predictors[int(match[1])].name, levels[int(match[1])]
            return f"{name}[{known[int(match[2])]}]" if known and match[2] else name

        columns = [
            DesignColumn(
                _PLACEHOLDER.sub(restore, name),
                _PLACEHOLDER.sub(restore, term),
                [
                    (int(index), int(category) if category else None)
                    for index, category in _PLACEHOLDER.findall(name)
                ],
            )
            for term, names in self._name_columns(levels)
            for name in names
            if name != INTERCEPT or self.time is None
        ]
        if len(columns) > MAX_PARAMETERS:
            raise too_many
        return columns

    def _name_columns(self, levels: Levels) -> list[tuple[str, list[str]]]:
        """Return each term and the names of its columns, with placeholders."""
        if _MAIN_EFFECTS.fullmatch(self.placeholders):
            terms = [("1", [INTERCEPT])]
            for (index,) in self.terms()[1:]:
                term, known = f"v{index}", levels[index]
                terms.append(
                    (
                        term,
                        [term]
                        if known is None
                        else [f"{term}[T.{code}]" for code in range(1, len(known))],
                    )
                )
            return terms
        import pandas as pd
        from formulaic import model_matrix

        row = {
            f"v{index}": [0.0] if known is None else pd.Categorical([0], range(len(known)))
            for index, known in enumerate(levels)
        }
        matrix = model_matrix(
            _expand(self.placeholders), pd.DataFrame(row, index=[0]), context={}, na_action="ignore"
        )
        return [(str(part.term), list(part.columns)) for part in matrix.model_spec.structure]

    def _check_margins(self, levels: Levels) -> None:
        """Refuse ``x:z + x:group``.

        R takes ``x:z`` to include ``x``, and fits no slope for the first group, but formulaic does.
        """
        terms = [set(term) for term in self.terms()]
        for position, term in enumerate(terms):
            for margin in (term - {index} for index in term if levels[index] and len(term) > 1):
                rests = [earlier - margin for earlier in terms[:position] if margin <= earlier]
                if rests and not any(all(levels[index] for index in rest) for rest in rests):
                    name, missing = (
                        ":".join(self.predictors[index].name for index in sorted(one))
                        for one in (term, margin)
                    )
                    raise ValueError(
                        f"the interaction {name} is ambiguous without the term {missing}; add it"
                    )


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
    return _FormulaParser(text).formula()


def parse_condition(text: str) -> FormulaVariable:
    """Parse a condition such as ``age >= 18 & ward != "burns"``.

    Raise ValueError with what is wrong and where.
    """
    return _FormulaParser(text).condition()


class _FormulaParser:
    """A recursive descent parser.

    Methods for terms return their text with placeholders, and an upper bound of their number.
    """

    def __init__(self, text: str) -> None:
        if len(text) > _MAX_LENGTH:
            raise ValueError(f"it is longer than {_MAX_LENGTH} characters")
        self._text = text
        self._tokens = list(_TOKEN.finditer(text))
        self._position = 0
        self._predictors: list[FormulaVariable] = []
        self._special: dict[str, list[FormulaVariable]] = {"offset": [], "strata": []}
        self._comparisons: list[FormulaVariable] = []
        depths = np.cumsum([(token[0] == "(") - (token[0] == ")") for token in self._tokens])
        if depths.max(initial=0) > _MAX_DEPTH:
            raise ValueError("its parentheses are nested too deeply")

    def condition(self) -> FormulaVariable:
        variable = self._variable(self._disjunction)
        if self._peek():
            self._fail("&, | or the end")
        return variable

    def formula(self) -> ModelFormula:
        time = None
        if self._take_call("Surv"):
            time = self._variable(self._disjunction)
            self._expect(",")
        outcome = self._variable(self._disjunction)
        if time is not None:
            self._expect(")")
        self._expect("~")
        placeholders, terms = self._terms(is_top=True)
        if self._peek() in {*COMPARISONS, "&", "|", "%in%"}:
            raise ValueError(f"on the right side, {self._peek()} can only be used inside I(...)")
        if self._peek():
            self._fail("+ or the end")
        if terms > _MAX_TERMS:
            raise ValueError("it has too many terms")
        offsets, strata = map(tuple, self._special.values())
        return ModelFormula(outcome, time, tuple(self._predictors), offsets, strata, placeholders)

    def _peek(self, ahead: int = 0) -> str:
        return (
            self._tokens[self._position + ahead][0]
            if self._position + ahead < len(self._tokens)
            else ""
        )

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
        found = (
            f"{self._peek()!r} at character {self._tokens[self._position].start() + 1}"
            if self._peek()
            else "the end"
        )
        raise ValueError(f"expected {expected}, but found {found}")

    def _terms(self, *, is_top: bool = False) -> tuple[str, int]:
        parts, total, sign = [], 0, "-" if is_top and self._take("-") else "+"
        while sign:
            if is_top and sign == "+" and (special := self._take_call(*self._special)):
                self._special[special].append(
                    self._variable(self._disjunction, is_category=special == "strata")
                )
                self._expect(")")
            else:
                text, count = (
                    (constant, 1)
                    if is_top and (constant := self._take("0", "1"))
                    else self._interaction()
                )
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
            variable, reference = self._variable(self._disjunction), None
            if self._take(","):
                self._expect("ref")
                self._expect("=")
                reference = category_name(self._take(*_TRUTH) or self._constant()[1])
            self._expect(")")
            variable = replace(variable, is_category=True, reference=reference)
        else:
            variable = self._variable(self._primary)
        known = next(
            (one for one in self._predictors if one.expression == variable.expression), None
        )
        if known is None:
            self._predictors.append(variable)
        elif (known.is_category, known.reference) != (variable.is_category, variable.reference):
            raise ValueError(
                f"{variable.name} is used in two ways; write it with the same C(...) each time"
            )
        return f"v{self._predictors.index(known or variable)}", 1

    def _variable(
        self, parse: Callable[[], Expression], *, is_category: bool = False
    ) -> FormulaVariable:
        self._comparisons = []
        first, expression = self._position, parse()
        text = self._since(first)
        if self._position - first > 10 * _MAX_DEPTH:
            raise ValueError(f"{text[:40]}... is too long")
        variable = FormulaVariable(
            text,
            expression,
            is_category,
            comparisons=tuple(one for one in self._comparisons if one.columns()),
        )
        if not variable.columns():
            raise ValueError(f"{text} uses no column")
        return variable

    def _since(self, first: int) -> str:
        """Return the text from this token up to the current one."""
        return " ".join(
            self._text[self._tokens[first].start() : self._tokens[self._position - 1].end()].split()
        ).replace("`", "")

    def _note_comparison(self, first: int, expression: Expression) -> Expression:
        self._comparisons.append(FormulaVariable(self._since(first), expression))
        return expression

    def _disjunction(self) -> Expression:
        left = self._conjunction()
        while self._take("|"):
            left = ("|", left, self._conjunction())
        return left

    def _conjunction(self) -> Expression:
        left = self._negation()
        while self._take("&"):
            left = ("&", left, self._negation())
        return left

    def _negation(self) -> Expression:
        return ("!", self._comparison()) if self._take("!") else self._comparison()

    def _comparison(self) -> Expression:
        first, left = self._position, self._sum()
        return (
            self._note_comparison(first, (sign, left, self._sum()))
            if (sign := self._take(*COMPARISONS))
            else left
        )

    def _sum(self) -> Expression:
        left = self._product()
        while sign := self._take("+", "-"):
            left = (sign, left, self._product())
        return left

    def _product(self) -> Expression:
        left = self._membership()
        while sign := self._take("*", "/"):
            left = (sign, left, self._membership())
        return left

    def _membership(self) -> Expression:
        first, left = self._position, self._power()
        if not self._take("%in%"):
            return left
        if not self._take_call("c"):
            self._fail('a list such as c("a", "b")')
        constants = [self._constant()]
        while self._expect(",", ")") == ",":
            constants.append(self._constant())
        return self._note_comparison(first, ("%in%", left, *constants))

    def _constant(self) -> Expression:
        if self._kind() == "text" or self._peek() in _TRUTH:
            return self._primary()
        sign = self._take("-")
        if self._kind() != "number":
            self._fail("a number, or text in quotes")
        return ("number", float(sign + self._take()))

    def _power(self) -> Expression:
        is_negative, value = self._take("-"), self._primary()
        if self._take("**", "^"):
            value = (
                "**",
                value,
                ("-", ("number", 0.0), self._primary()) if self._take("-") else self._primary(),
            )
        return ("-", ("number", 0.0), value) if is_negative else value

    def _primary(self) -> Expression:
        if (function := self._take_call("I", *FUNCTIONS)) or self._take("("):
            inner = self._disjunction()
            self._expect(")")
            return (function, inner) if function in FUNCTIONS else inner
        kind, token = self._kind(), self._peek()
        if kind == "name" and self._peek(1) == "(":
            if token in _STATEFUL:
                raise ValueError(
                    f"{token}() would differ between the sites; use fixed numbers, as in I((age - "
                    "60) / 10) or I(age ** 2)"
                )
            raise ValueError(
                f"{token}() cannot be used here; the functions are I, {', '.join(FUNCTIONS)}"
            )
        if kind not in {"name", "quoted", "number", "text"}:
            self._fail("a column")
        self._take()
        if kind == "number" or token in _TRUTH:
            return ("number", float(_TRUTH.get(token, token)))
        return ("text" if kind == "text" else "column", token if kind == "name" else token[1:-1])
