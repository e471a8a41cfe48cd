"""``torch.compile`` puts ``_orig_mod.`` into the names of the tensors of what it wraps.

Within a run, tensors keep the names that its task gives them. A published model has the plain
ones, unless its run has begun before format 4. A task gets its own again when it reads a model.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, TypeVar

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

WRAPPER = "_orig_mod."
_AS_A_PART = re.compile(r"(?<![^.])" + re.escape(WRAPPER))
_Value = TypeVar("_Value")


def plain_names(names: Collection[str]) -> dict[str, str]:
    """Return the plain name for each one that has a wrapper in it."""
    plain = {name: _AS_A_PART.sub("", name) for name in names if WRAPPER in name}
    # A model may hold a part both as it is and compiled.
    is_ambiguous = len({plain.get(name, name) for name in names}) < len(names)
    return {} if is_ambiguous else plain


def match_names(stored: Collection[str], own: Collection[str]) -> dict[str, str]:
    """Return the name in ``own`` for each stored one that differs from it only in wrappers."""
    plain_of_own = plain_names(own)
    plain_of_stored = plain_names(stored)
    if not (plain_of_own or plain_of_stored):
        return {}
    own_by_plain = {plain_of_own.get(name, name): name for name in own}
    matches = {name: own_by_plain.get(plain_of_stored.get(name, name), name) for name in stored}
    return {name: match for name, match in matches.items() if match != name}


def with_own_names(tensors: dict[str, _Value], own: Mapping[str, object]) -> dict[str, _Value]:
    """Return a stored model's tensors under the names that `match_names` finds."""
    names = match_names(tensors, own)
    if not names:
        return tensors
    return {names.get(name, name): tensor for name, tensor in tensors.items()}
