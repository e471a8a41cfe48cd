"""The Jinja environment.

Every value is escaped, and so are invisible characters, which could reorder or hide the text around
them.
"""

from __future__ import annotations

import unicodedata
from datetime import UTC, datetime
from functools import cache
from typing import TYPE_CHECKING, Any

from jinja2 import Environment, PackageLoader, StrictUndefined

from fedcore._util.text import count, first_names, one_line, printable
from fedcore.reporting.html_page import size
from fedcore_studies.federation.study_terms import show_term

if TYPE_CHECKING:
    from collections.abc import Iterable


def render(template: str, **values: Any) -> str:
    """Return a template of this package, filled with the values."""
    page = _environment().get_template(template).render(values).replace("\r\n", "\n")
    escapes = {
        ord(character): printable(character)
        for character in set(page) - {"\n", "\t"}
        if unicodedata.category(character) != "Zs"
    }
    return page.translate(escapes)


def when(seconds: float) -> str:
    """Format seconds since 1970 in the site's time zone."""
    return f"{datetime.fromtimestamp(seconds, UTC).astimezone():%d %B %Y, %H:%M %Z}".lstrip("0")


def sentence(text: str) -> str:
    """Capitalize a message that was written for the terminal, unless it starts with a name such as
    that of a file.
    """
    first = text.partition(" ")[0]
    if not first.isalpha() or first in {"fedcore", "pip"}:
        return text
    return text[:1].upper() + text[1:]


def _short(text: str, limit: int) -> str:
    text = one_line(text)
    return text if len(text) <= limit else f"{text[: limit - 1]}…"


def _list_names(names: Iterable[str]) -> str:
    """List as many names as fit on two lines, and count the rest."""
    short = [_short(name, 63) for name in names]
    listings = (first_names(short, limit) for limit in range(40, 0, -1))
    return next(text for text in listings if len(text) <= 180)


@cache
def _environment() -> Environment:
    loader = PackageLoader("fedcore_studies.federation.console")
    environment = Environment(
        loader=loader,
        autoescape=True,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    environment.filters.update(
        when=when,
        sentence=sentence,
        counted=count,
        size=size,
        term=show_term,
        short=_short,
        listed=_list_names,
    )
    return environment
