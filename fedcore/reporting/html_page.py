"""Render text, tables and pictures as a self-contained HTML file."""

from __future__ import annotations

import base64
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from fedcore.version import build_version

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

_MAX_SVG_BYTES = 200_000
"""Larger plots are embedded as PNG, to limit the size of the page."""
_UNITS = ((1e9, "GB"), (1e6, "MB"), (1e3, "kB"))


@dataclass(frozen=True, slots=True)
class Table:
    """A table. If ``words`` is set, its cells are text rather than numbers."""

    title: str
    head: Sequence[str]
    rows: Sequence[Sequence[str]]
    note: str = ""
    words: bool = False

    def without_empty_columns(self) -> Table:
        """Return the table without the columns in which no row has a value."""
        kept = [column for column in range(len(self.head)) if any(row[column] for row in self.rows)]
        return replace(
            self,
            head=[self.head[column] for column in kept],
            rows=[[row[column] for column in kept] for row in self.rows],
        )


@dataclass(frozen=True, slots=True)
class Picture:
    """A picture. ``source`` is a data URL."""

    name: str
    source: str
    caption: str


@dataclass(frozen=True, slots=True)
class Headline:
    """A number that is shown in large type, with a remark below."""

    name: str
    value: str
    remark: str


@dataclass(frozen=True, slots=True)
class Section:
    """A part of a page with its own heading.

    The fields are in their order on the page; a section without content is left out.
    """

    title: str
    notes: Sequence[str] = ()
    paragraphs: Sequence[tuple[str, str]] = ()
    """Each has a run-in heading, which may be empty, and its text."""
    headlines: Sequence[Headline] = ()
    facts: Sequence[tuple[str, str]] = ()
    lead: Sequence[Table] = ()
    pictures: Sequence[Picture] = ()
    code: str = ""
    """How to load the model."""
    tables: Sequence[Table] = ()


@dataclass(frozen=True, slots=True)
class Page:
    """Content of a page, in its order."""

    title: str
    heading: str
    phase: str = ""
    ending: str = ""
    notes: Sequence[str] = ()
    facts: Sequence[tuple[str, str]] = ()
    lead: Sequence[Table] = ()
    pictures: Sequence[Picture] = ()
    tables: Sequence[Table] = ()
    code: str = ""
    """How to load the model."""
    job: str = ""
    sections: Sequence[Section] = ()
    """They are shown before ``job``."""
    is_document: bool = False
    """Whether it has one narrow column, like a paper."""


def picture(name: str, files: Mapping[str, bytes], caption: str) -> Picture:
    """Embed a plot as SVG, or as PNG if that would be too large."""
    kind, mime = (
        ("svg", "image/svg+xml") if len(files["svg"]) <= _MAX_SVG_BYTES else ("png", "image/png")
    )
    return Picture(name, f"data:{mime};base64,{base64.b64encode(files[kind]).decode()}", caption)


def number(value: float | None, digits: int = 4) -> str:
    """Format a number, or return an empty string if it is unknown."""
    if value is None:
        return ""
    return (
        str(value)
        if isinstance(value, int)
        else f"{value:.{digits}g}"
        if abs(value) < 10**digits
        else f"{value:.0f}"
    )


def size(octets: float | None) -> str:
    """Format a number of bytes."""
    if octets is None:
        return ""
    scale, unit = next(((scale, unit) for scale, unit in _UNITS if octets >= scale), (1.0, "B"))
    return f"{octets / scale:.3g} {unit}"


def span(seconds: float | None) -> str:
    """Format a duration."""
    if seconds is None:
        return ""
    if seconds < 120:
        return f"{seconds:.3g} s"
    minutes, rest = divmod(round(seconds), 60)
    return f"{minutes} min {rest} s" if minutes < 120 else f"{minutes // 60} h {minutes % 60} min"


def render(page: Page) -> str:
    """Return the page as HTML. All content is escaped."""
    from jinja2 import Environment, PackageLoader, StrictUndefined

    environment = Environment(
        loader=PackageLoader("fedcore.reporting"),
        autoescape=True,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    return environment.get_template("page.html.j2").render(page=page, version=build_version())
