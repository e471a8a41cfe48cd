"""The commands that docs/benchmarks.md names exist."""

import re
import sys

import typer

from bench.__main__ import app
from bench.project.page import PAGE


def test_the_commands_in_the_tables_are_valid(tmp_path):
    commands = typer.main.get_command(app).commands
    placeholders = {"PYTHON": sys.executable, "FOLDER": str(tmp_path)}
    lines = re.findall(r"\| `([^`]+)` \|$", PAGE.read_text("utf-8"), re.MULTILINE)
    assert lines
    for line in lines:
        name, *arguments = (placeholders.get(word, word) for word in line.split())
        commands[name].make_context(name, arguments)
