"""The Jinja environment.

Every value is escaped, and so are invisible characters, which could reorder or hide the text around
them.
"""

from __future__ import annotations

import unicodedata
from datetime import UTC, datetime
from functools import cache
from typing import Any

from jinja2 import Environment, PackageLoader, StrictUndefined

from fedcore._util.text import count, printable
from fedcore.reporting.html_page import size


def render(template: str, **values: Any) -> str:
    """Return a template of this package, filled with the values."""
    page = _environment().get_template(template).render(values).replace("\r\n", "\n")
    hidden = (
        one
        for one in set(page)
        if not one.isprintable() and one not in "\n\t" and unicodedata.category(one) != "Zs"
    )
    return page.translate({ord(one): printable(one) for one in hidden})


def when(seconds: float) -> str:
    """Format seconds since 1970 in the site's time zone."""
    return f"{datetime.fromtimestamp(seconds, UTC).astimezone():%d %B %Y, %H:%M %Z}".lstrip("0")


def sentence(text: str) -> str:
    """Capitalize a message that was written for the terminal, unless it starts with a name such as
    that of a file.
    """
    first = text.partition(" ")[0]
    return (
        text[:1].upper() + text[1:] if first.isalpha() and first not in {"fedcore", "pip"} else text
    )


@cache
def _environment() -> Environment:
    loader = PackageLoader("fedcore.federation.console")
    environment = Environment(
        loader=loader,
        autoescape=True,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    environment.filters.update(when=when, sentence=sentence, counted=count, size=size)
    return environment
