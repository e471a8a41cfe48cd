"""Fill in the results on docs/benchmarks.md: ``python -m bench page``.

The page itself says what to run. A measured row ends with its result, a comment that holds the
template for that result, and the command::

    | a round | plain HTTP | 3.2 (3.1 to 3.5) <!-- {ratio} --> | `round --mb 100` |

A field of a template is a key of the command's JSON output, or a dotted path of keys. It shows the
median with its range. With a format, as in ``{ratio:.1f}``, it shows only the median.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from bench.harness.figures import machine, tell
from bench.harness.job import ROOT
from bench.harness.options import require_known

if TYPE_CHECKING:
    from pathlib import Path

PAGE = ROOT / "docs/benchmarks.md"
_ROW_END = re.compile(r"[^|\n]*<!-- (?P<template>.+) --> \| `(?P<command>.+)` \|$", re.MULTILINE)
_FIELD = re.compile(r"\{(?P<path>[\w.-]+)(?::(?P<format>[^}]+))?\}")
_CAPTION = re.compile(r"^\*Measured .*\*$", re.MULTILINE)
_FLOWER_PYTHON = "PYTHON"


def update_page(page: Path, anchors: list[str] | None, flower: Path | None) -> None:
    """Measure these sections, or all. Each is saved as soon as it is complete."""
    sections = _measured_sections(page)
    anchors = anchors or list(sections)
    require_known("SECTIONS", anchors, sections)
    for anchor in anchors:
        needs_flower = any(_FLOWER_PYTHON in command for command in _commands(sections[anchor]))
        if needs_flower and flower is None:
            raise SystemExit(f"the section {anchor} needs --flower")

    for anchor in anchors:
        results = {command: _run(command, flower) for command in _commands(sections[anchor])}
        # Read the page again, because it may have been edited in the meantime.
        section = _measured_sections(page)[anchor]
        text = page.read_text("utf-8").replace(section, _fill_section(section, results))
        page.write_text(text, "utf-8")


def _measured_sections(page: Path) -> dict[str, str]:
    """Return the text of each section that has a template, by its anchor."""
    sections = {}
    for section in page.read_text("utf-8").split("\n## ")[1:]:
        title = section.splitlines()[0]
        if _commands(section):
            sections[title.lower().replace(" ", "-")] = section
    return sections


def _commands(section: str) -> list[str]:
    """Return each command once, even if several rows use it."""
    return list(dict.fromkeys(row["command"] for row in _ROW_END.finditer(section)))


def _run(command: str, flower: Path | None) -> dict[str, Any]:
    tell(f"python -m bench {command}")
    words = [str(flower) if word == _FLOWER_PYTHON else word for word in command.split()]
    output = subprocess.check_output([sys.executable, "-m", "bench", *words], cwd=ROOT, text=True)
    print(output, end="", flush=True)
    return dict(json.loads(output.splitlines()[-1]))


def _fill_section(section: str, results: dict[str, dict[str, Any]]) -> str:
    def fill_row(row: re.Match[str]) -> str:
        result = fill_template(row["template"], results[row["command"]])
        return f" {result} <!-- {row['template']} --> | `{row['command']}` |"

    caption = f"*Measured in {datetime.now(UTC):%B %Y} on {machine()['machine']}.*"
    return _CAPTION.sub(caption, _ROW_END.sub(fill_row, section))


def fill_template(template: str, result: dict[str, Any]) -> str:
    """Replace the fields of a template with the figures of a benchmark."""

    def fill_field(field: re.Match[str]) -> str:
        *parents, name = field["path"].split(".")
        figures = result
        for parent in parents:
            figures = figures[parent]
        if figures[name] is None:
            return "Not reached"
        if field["format"]:
            return format(figures[name], field["format"])
        if f"{name}_min" not in figures:
            return _rounded(figures[name])
        low = _rounded(figures[f"{name}_min"])
        high = _rounded(figures[f"{name}_max"])
        return f"{_rounded(figures[name])} ({low} to {high})"

    return _FIELD.sub(fill_field, template)


def _rounded(value: float) -> str:
    if abs(value) >= 100:
        return f"{value:,.0f}"
    digits = 3 if abs(value) >= 1 else 2
    return f"{value:#.{digits}g}"
