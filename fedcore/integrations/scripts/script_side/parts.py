"""The pieces that a script's client state consists of."""

from __future__ import annotations

from enum import Enum, auto
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable


class PartKind(Enum):
    """The kinds of parts, in the order in which they are restored.

    The generators come last, because restoring a position in the data may draw from any of them.
    """

    POSITION = auto()
    OTHER = auto()
    GENERATOR = auto()


class StatePart(NamedTuple):
    """How to read and restore one piece of the state."""

    get: Callable[[], Any]
    set: Callable[[Any], object]
    kind: PartKind = PartKind.OTHER
    owner: Any = None
    """The object whose state it is."""
    loader: Any = None
    """The loader in which that object was found, unless the script has passed it."""
