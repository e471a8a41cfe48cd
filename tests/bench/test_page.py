"""docs/benchmarks.md, and the command that fills it in."""

import re
import sys

import pytest
import typer

from bench.__main__ import app
from bench.project.page import PAGE, fill_template, update_page

SMALL_PAGE = """# Benchmarks

## Masked uploads

| Size | old <!-- {full.bytes_ratio:.2f} times --> | `masks --mb 1 --repeats 1` |

*Measured long ago.*

## Flower

| Time | old <!-- {round_s} --> | `flower-round --flower PYTHON` |

*Measured long ago.*
"""


@pytest.fixture
def page(tmp_path):
    (tmp_path / "page.md").write_text(SMALL_PAGE)
    return tmp_path / "page.md"


def test_the_commands_in_the_tables_are_valid(tmp_path):
    commands = typer.main.get_command(app).commands
    placeholders = {"PYTHON": sys.executable, "FOLDER": str(tmp_path)}
    lines = re.findall(r"\| `([^`]+)` \|$", PAGE.read_text("utf-8"), re.MULTILINE)
    assert lines
    for line in lines:
        name, *arguments = (placeholders.get(word, word) for word in line.split())
        commands[name].make_context(name, arguments)


@pytest.mark.parametrize(
    ("template", "text"),
    [
        ("{ratio}", "1.20 (0.0099 to 1,235)"),
        ("{ratio:.1f} times", "1.2 times"),
        ("{control.share} or {control.share:.0%}", "0.50 or 50%"),
    ],
)
def test_templates(template, text):
    result = {"ratio": 1.2, "ratio_min": 0.00987, "ratio_max": 1234.6, "control": {"share": 0.5}}
    assert fill_template(template, result) == text


def test_a_missed_target_has_no_figure():
    assert fill_template("{ratio:.1f}", {"ratio": None}) == "Not reached"


@pytest.mark.slow
def test_only_the_named_section_is_measured(page):
    update_page(page, ["masked-uploads"], flower=None)
    measured, other = page.read_text().split("## Flower")
    assert "| Size | 1.25 times <!-- {full.bytes_ratio:.2f} times --> | `masks" in measured
    assert "long ago" not in measured
    assert SMALL_PAGE.endswith(other)


@pytest.mark.parametrize(
    ("anchors", "error"),
    [
        pytest.param(["masked-uploads", "typo"], typer.BadParameter, id="unknown section"),
        pytest.param(None, SystemExit, id="no Flower"),
    ],
)
def test_bad_arguments_are_refused_before_anything_runs(page, anchors, error):
    with pytest.raises(error):
        update_page(page, anchors, flower=None)
    assert page.read_text() == SMALL_PAGE
