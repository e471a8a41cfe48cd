"""Measure a YAML text before anything is built from it.

An alias stands for all that its anchor has, so a few lines can expand to gigabytes. The parser's
events give the expanded size without expanding anything.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import yaml

if TYPE_CHECKING:
    from collections.abc import Iterable

MAX_DEPTH = 64
"""Maximum levels of nesting. A pod template has about ten."""
MAX_VALUES = 100_000
"""Maximum number of scalars, lists and mappings, apart from the names of fields."""
MAX_CHARS = 2**20
"""Maximum length of all scalars together. A run stores its job without aliases, in a file that may
be no larger."""
_FAST_PARSER = getattr(yaml, "CBaseLoader", yaml.BaseLoader)


class YamlTooLargeError(yaml.YAMLError):
    """A text exceeds a limit from this ``line`` on. The message names the limit.

    ``path`` has the names and list positions that lead to the value at which it does.
    """

    def __init__(self, message: str, line: int, path: tuple[str | int, ...]) -> None:
        super().__init__(message)
        self.line = line
        self.path = path


def check_yaml_size(text: str) -> None:
    """Check all documents of a text against the limits, as if their aliases were written out.

    Raises
    ------
    YamlTooLargeError
        The text exceeds one.
    yaml.YAMLError
        It is not YAML.
    """
    try:
        _Meter().measure(yaml.parse(text, _FAST_PARSER))
    except (yaml.MarkedYAMLError, yaml.reader.ReaderError, UnicodeEncodeError):
        # libyaml is 20 times as fast, but refuses the surrogate pairs of JSON, and says less about
        # a mistake. The parser that will read the text decides whether it is YAML.
        _Meter().measure(yaml.parse(text, yaml.BaseLoader))


@dataclass(slots=True)
class _Extent:
    """The size of a node with all that is in it."""

    values: int = 1
    chars: int = 0
    depth: int = 1


@dataclass(slots=True)
class _OpenCollection:
    """A list or a mapping whose end has not been read yet."""

    is_mapping: bool
    extent: _Extent
    nodes: int = 0
    """Its complete children. In a mapping, names and values alternate."""
    name: str = ""
    """The last name in a mapping."""

    @property
    def expects_name(self) -> bool:
        return self.is_mapping and self.nodes % 2 == 0


class _Meter:
    """Adds up the events of one text."""

    def __init__(self) -> None:
        self._values = 0
        self._chars = 0
        self._has_aliases = False
        self._open: list[_OpenCollection] = []
        self._anchors: dict[str, _Extent] = {}

    def measure(self, events: Iterable[Any]) -> None:
        for event in events:
            if isinstance(event, yaml.ScalarEvent):
                self._read_scalar(event)
            elif isinstance(event, yaml.AliasEvent):
                self._read_alias(event)
            elif isinstance(event, yaml.CollectionStartEvent):
                extent = _Extent()
                self._count(extent, event)
                self._remember(extent, event)
                self._open.append(
                    _OpenCollection(isinstance(event, yaml.MappingStartEvent), extent)
                )
            elif isinstance(event, yaml.CollectionEndEvent):
                self._add_to_parent(self._open.pop().extent)

    def _read_scalar(self, event: Any) -> None:
        extent = _Extent(chars=len(event.value))
        self._remember(extent, event)
        if self._open and self._open[-1].expects_name:
            self._open[-1].name = event.value
            extent = _Extent(values=0, chars=extent.chars)
        self._count(extent, event)
        self._add_to_parent(extent)

    def _read_alias(self, event: Any) -> None:
        self._has_aliases = True
        extent = self._anchors.get(event.anchor, _Extent())  # the reader refuses an unknown one
        if any(collection.extent is extent for collection in self._open):
            raise self._refusal(f"the alias *{event.anchor} contains itself", event)
        self._count(extent, event)
        self._add_to_parent(extent)

    def _remember(self, extent: _Extent, event: Any) -> None:
        if event.anchor is not None:
            self._anchors[event.anchor] = extent

    def _count(self, extent: _Extent, event: Any) -> None:
        """Add a node at the current place to the totals, and refuse them if they are too high."""
        self._values += extent.values
        self._chars += extent.chars
        if len(self._open) + extent.depth > MAX_DEPTH:
            problem = f"nested deeper than {MAX_DEPTH} levels"
        elif self._values > MAX_VALUES:
            problem = f"more than {MAX_VALUES} values"
        elif self._chars > MAX_CHARS:
            problem = f"more than {MAX_CHARS} characters"
        else:
            return
        if self._has_aliases:
            problem += " once the aliases (*name) are expanded"
        raise self._refusal(problem, event)

    def _add_to_parent(self, extent: _Extent) -> None:
        if not self._open:
            return
        parent = self._open[-1]
        parent.nodes += 1
        parent.extent.values += extent.values
        parent.extent.chars += extent.chars
        parent.extent.depth = max(parent.extent.depth, extent.depth + 1)

    def _refusal(self, problem: str, event: Any) -> YamlTooLargeError:
        path = [parent.name if parent.is_mapping else parent.nodes for parent in self._open]
        if self._open and self._open[-1].expects_name and not isinstance(event, yaml.ScalarEvent):
            path.pop()  # that name belongs to the previous field
        return YamlTooLargeError(problem, event.start_mark.line + 1, tuple(path))
