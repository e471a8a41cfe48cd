"""Replace ``$(NAME)`` in the values of ``workers.env``, as Kubernetes does."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

MAX_EXPANDED_CHARS = 2**17
"""Maximum length of all values together. Each may repeat the one before it, so that a few lines
could fill the memory. Linux starts no process with a single variable of this length."""
_REFERENCE = re.compile(r"(\$\$|\$\([^)]*\))")


def expand_variables(
    entries: Iterable[tuple[str, str | None]], inherited: Mapping[str, str]
) -> dict[str, str]:
    """Expand pairs of a name and a value. None stands for the ``inherited`` value, if there is one.

    Raises
    ------
    ValueError
        The values would be too long.
    """
    variables: dict[str, str] = {}
    total_chars = 0
    for name, value in entries:
        if value is None:
            if name in inherited:
                variables[name] = inherited[name]
            continue
        pieces = [_resolve(piece, variables) for piece in _REFERENCE.split(value)]
        total_chars += sum(map(len, pieces))
        if total_chars > MAX_EXPANDED_CHARS:
            raise ValueError(
                f"with {name}, the values have {total_chars} characters once each $(NAME) is "
                f"replaced; allowed: {MAX_EXPANDED_CHARS} in all"
            )
        variables[name] = "".join(pieces)
    return variables


def _resolve(piece: str, earlier: Mapping[str, str]) -> str:
    """Return what a reference stands for. Other text, and an unknown name, stay as they are."""
    if piece == "$$":
        return "$"
    if _REFERENCE.fullmatch(piece):
        return earlier.get(piece[2:-1], piece)
    return piece
