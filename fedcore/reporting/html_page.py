"""Render text, tables and pictures as a self-contained HTML file."""

from __future__ import annotations

import base64
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from fedcore._util.installation import list_own_packages
from fedcore.version import build_version

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

_MAX_SVG_BYTES = 200_000
"""Larger plots are embedded as PNG, to limit the size of the page."""
_BYTES_PER_UNIT = {"GB": 1e9, "MB": 1e6, "kB": 1e3}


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
        columns = range(len(self.head))
        filled = [column for column in columns if any(row[column] for row in self.rows)]
        return replace(
            self,
            head=[self.head[column] for column in filled],
            rows=[[row[column] for column in filled] for row in self.rows],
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
    is_degraded: bool = False
    """Whether the model is far worse than at the start."""
    is_document: bool = False
    """Whether it has one narrow column, like a paper."""


def picture(name: str, files: Mapping[str, bytes], caption: str) -> Picture:
    """Embed a plot as SVG, or as PNG if that would be too large."""
    if len(files["svg"]) <= _MAX_SVG_BYTES:
        return Picture(name, data_url("image/svg+xml", files["svg"]), caption)
    return Picture(name, data_url("image/png", files["png"]), caption)


def data_url(media_type: str, content: bytes) -> str:
    """Return a URL that contains a file."""
    return f"data:{media_type};base64,{base64.b64encode(content).decode()}"


def number(value: float | None, digits: int = 4) -> str:
    """Format a number, or return an empty string if it is unknown."""
    if value is None:
        return ""
    if isinstance(value, int):
        return str(value)
    if abs(value) < 10**digits:
        return f"{value:.{digits}g}"
    return f"{value:.0f}"  # without an exponent


def size(octets: float | None) -> str:
    """Format a number of bytes."""
    if octets is None:
        return ""
    scale, unit = byte_unit(octets)
    return f"{octets / scale:.3g} {unit}"


def byte_unit(octets: float) -> tuple[float, str]:
    """Return the size and the name of the largest unit that fits into a number of bytes."""
    for unit, scale in _BYTES_PER_UNIT.items():
        if octets >= scale:
            return scale, unit
    return 1.0, "B"


def span(seconds: float | None) -> str:
    """Format a duration."""
    if seconds is None:
        return ""
    if seconds < 120:
        return f"{seconds:.3g} s"
    minutes, rest = divmod(round(seconds), 60)
    if minutes < 120:
        return f"{minutes} min {rest} s"
    return f"{minutes // 60} h {minutes % 60} min"


def render(page: Page) -> str:
    """Return the page as HTML. All content is escaped."""
    return render_template("reporting/templates/page.html.j2", page=page)


def render_template(path: str, **values: object) -> str:
    """Fill in the template at a path within one of FedCore's packages. All values are escaped."""
    from jinja2 import Environment, FileSystemLoader, StrictUndefined

    environment = Environment(
        loader=FileSystemLoader(list(list_own_packages().values())),
        autoescape=True,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    return environment.get_template(path).render(values, version=build_version())
