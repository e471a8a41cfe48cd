"""Parse options that can be repeated, such as ``--set``."""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeVar

import typer

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

_Parsed = TypeVar("_Parsed")


def parse_each(
    flag: str, parse: Callable[[str], _Parsed], texts: Sequence[str] | None
) -> list[_Parsed]:
    """Parse the values of a repeatable option; an invalid one is a usage error that names it."""
    try:
        return [parse(text) for text in texts or ()]
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint=flag) from None


def parse_assignments(texts: Sequence[str] | None) -> list[tuple[str, str]]:
    """Return path and value of each ``--set PATH=VALUE``."""
    return parse_each("--set", _assignment, texts)


def _assignment(text: str) -> tuple[str, str]:
    path, equals, value = text.partition("=")
    if not equals or not path.strip():
        raise ValueError(
            f'invalid assignment "{text}"; allowed: PATH=VALUE, for example spec.quorum.percent=100'
        )
    return path.strip(), value


def only_value(flag: str, values: Sequence[_Parsed] | None) -> _Parsed | None:
    """Return the value of an option that other commands let repeat, and this one does not."""
    if values and len(values) > 1:
        raise typer.BadParameter("this command takes only one", param_hint=flag)
    return values[0] if values else None
