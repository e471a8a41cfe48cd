"""Parse an expression such as ``ifelse(age >= 65, "old", "young")``, with R's precedence."""

from __future__ import annotations

import math
import re
from itertools import accumulate
from typing import TYPE_CHECKING, NamedTuple, NoReturn, TypeAlias

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

Constant: TypeAlias = float | str | bool | None

COMPARISONS = ("==", "!=", "<", "<=", ">", ">=")
_NAMED_CONSTANTS: dict[str, Constant] = {"TRUE": True, "FALSE": False, "NA": None, "Inf": math.inf}
_TOKEN = re.compile(
    r"""(?P<number>(?:[0-9]+\.?[0-9]*|\.[0-9]+)(?:[eE][-+]?[0-9]+)?)
      | (?P<name>[^\W\d][\w.]*)
      | (?P<quoted_name>`[^`]+`)
      | (?P<text>"[^"]*"|'[^']*')
      | (?P<sign>\*\*|%in%|[=!<>]=|\S)""",
    re.VERBOSE,
)
_MAX_CHARS = 4000
_MAX_DEPTH = 20
_MAX_OPERATIONS = 100


class Expression(NamedTuple):
    """A node of a parsed expression."""

    operation: str
    """An operator or a function; or ``<column>``, ``<constant>`` or ``<keyword>``."""
    operands: tuple[Expression, ...] = ()
    value: Constant = None
    """The constant, or the name of the column or of the keyword argument."""

    def walk(self) -> Iterator[Expression]:
        """Yield the expression and all its parts."""
        yield self
        for operand in self.operands:
            yield from operand.walk()

    def columns(self) -> list[str]:
        """Return the names of the columns that it reads, each once."""
        names = [str(part.value) for part in self.walk() if part.operation == "<column>"]
        return list(dict.fromkeys(names))

    def required_columns(self) -> set[str]:
        """Return those columns whose missing values it does not handle itself."""
        if self.operation == "<column>":
            return {str(self.value)}
        if self.operation == "is.na":
            return set()
        operands = self.operands[-1:] if self.operation == "coalesce" else self.operands
        return {name for operand in operands for name in operand.required_columns()}


def parse_expression(text: str) -> Expression:
    """Parse an expression. Raise ValueError with what is wrong and where."""
    parser = ExpressionParser(text)
    expression = parser.expression()
    if parser.peek():
        parser.fail("an operator or the end")
    return expression


class ExpressionParser:
    """A recursive descent parser. Each level of precedence has a method, the lowest first."""

    def __init__(self, text: str) -> None:
        if len(text) > _MAX_CHARS:
            raise ValueError(f"it is longer than {_MAX_CHARS} characters")
        self._text = text
        self._tokens = list(_TOKEN.finditer(text))
        self.position = 0
        steps = [(token[0] == "(") - (token[0] == ")") for token in self._tokens]
        if max(accumulate(steps, initial=0)) > _MAX_DEPTH:
            raise ValueError(f"its parentheses are nested too deeply; allowed: {_MAX_DEPTH} levels")

    def peek(self, ahead: int = 0) -> str:
        """Return the next token without taking it, or an empty string at the end."""
        position = self.position + ahead
        return self._tokens[position][0] if position < len(self._tokens) else ""

    def take(self, *allowed: str) -> str:
        """Take and return the next token if it is one of these; otherwise an empty string."""
        token = self.peek()
        if token not in allowed:
            return ""
        self.position += 1
        return token

    def expect(self, *allowed: str) -> str:
        """Take the next token, which must be one of these."""
        return self.take(*allowed) or self.fail(" or ".join(allowed))

    def fail(self, expected: str) -> NoReturn:
        """Raise ValueError for the next token."""
        actual = "the end"
        if self.peek():
            actual = f"{self.peek()!r} at character {self._tokens[self.position].start() + 1}"
        raise ValueError(f"expected {expected}, but found {actual}")

    def text_since(self, position: int) -> str:
        """Return the text from an earlier `position` up to the current one."""
        start = self._tokens[position].start()
        end = self._tokens[self.position - 1].end()
        return " ".join(self._text[start:end].split()).replace("`", "")

    def expression(self) -> Expression:
        """Parse a whole expression."""
        return self._chain(self._conjunction, "|")

    def _conjunction(self) -> Expression:
        return self._chain(self._negation, "&")

    def _negation(self) -> Expression:
        if self.take("!"):
            return Expression("!", (self._comparison(),))
        return self._comparison()

    def _comparison(self) -> Expression:
        left = self._sum()
        sign = self.take(*COMPARISONS)
        return Expression(sign, (left, self._sum())) if sign else left

    def _sum(self) -> Expression:
        return self._chain(self._product, "+", "-")

    def _product(self) -> Expression:
        return self._chain(self._membership, "*", "/")

    def _membership(self) -> Expression:
        return self._chain(lambda: self._signed(self._power), "%in%")

    def _power(self) -> Expression:
        base = self.primary()
        if self.take("**", "^"):
            return Expression("^", (base, self._signed(self.primary)))
        return base

    def primary(self) -> Expression:
        """Parse a column, a constant, a call of a function, or an expression in parentheses."""
        if self.take("("):
            inner = self.expression()
            self.expect(")")
            return inner
        token = self.peek()
        kind = self._tokens[self.position].lastgroup if token else "sign"
        if kind == "sign":
            self.fail("a variable")
        self.position += 1
        if kind == "name" and self.take("("):
            return self._call(token)
        if token in _NAMED_CONSTANTS:
            return Expression("<constant>", value=_NAMED_CONSTANTS[token])
        if kind == "number":
            return Expression("<constant>", value=float(token))
        if kind == "text":
            return Expression("<constant>", value=token[1:-1])
        return Expression("<column>", value=token.strip("`"))

    def _call(self, function: str) -> Expression:
        arguments = [self._argument()]
        while self.expect(",", ")") == ",":
            arguments.append(self._argument())
        if function == "I" and len(arguments) == 1:
            return arguments[0]
        return Expression(function, tuple(arguments))

    def _argument(self) -> Expression:
        if self.peek(1) != "=":
            return self.expression()
        keyword = self.peek()
        self.position += 2
        return Expression("<keyword>", (self.expression(),), keyword)

    def _signed(self, parse: Callable[[], Expression]) -> Expression:
        if not self.take("-"):
            return parse()
        operand = parse()
        if isinstance(operand.value, float):
            return operand._replace(value=-operand.value)
        return Expression("-", (Expression("<constant>", value=0.0), operand))

    def _chain(self, parse: Callable[[], Expression], *signs: str) -> Expression:
        """Parse operands that these signs join from left to right."""
        left = parse()
        while sign := self.take(*signs):
            left = Expression(sign, (left, parse()))
            if sum(bool(part.operands) for part in left.walk()) > _MAX_OPERATIONS:
                raise ValueError(f"an expression has more than {_MAX_OPERATIONS} operations")
        return left
