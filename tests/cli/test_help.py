"""What ``--help`` shows, for every command."""

import re

import pytest
from typer.main import get_command
from typer.testing import CliRunner

from fedcore.cli.fedjob.main import build_app as build_fedjob
from fedcore.cli.main import app as fedcore
from support.extension import HAS_STUDIES

OF_STUDIES = ["Studies at several organizations"] if HAS_STUDIES else []


def show_help(app, *words):
    result = CliRunner().invoke(app, [*words, "--help"], env={"TERM": "dumb", "COLUMNS": "200"})
    assert result.exit_code == 0, result.output
    return result.stdout


def visible_commands(command, *words):
    yield words
    for name, child in getattr(command, "commands", {}).items():
        if not child.hidden:
            yield from visible_commands(child, *words, name)


@pytest.mark.long
@pytest.mark.parametrize("app", [fedcore, build_fedjob()], ids=["fedcore", "fedjob"])
def test_options_show_no_python_types(app):
    for words in visible_commands(get_command(app)):
        options = [
            line for line in show_help(app, *words).splitlines() if re.match(r"\W+ --\w", line)
        ]
        assert options
        assert [
            line for line in options if re.search(r"<(bool|int|float|str|Path|list)\b", line)
        ] == [], words


@pytest.mark.parametrize(
    ("app", "words", "titles"),
    [
        pytest.param(
            fedcore,
            (),
            [
                "Train",
                "Inspect",
                "Use a model",
                "Train on several machines",
                "Advanced",
                *OF_STUDIES,
            ],
            id="fedcore",
        ),
        pytest.param(fedcore, ("hub",), ["Commands"], id="fedcore hub", marks=pytest.mark.studies),
        pytest.param(
            fedcore,
            ("site",),
            ["Set up a site", "Decide without the console", "Advanced"],
            id="fedcore site",
            marks=pytest.mark.studies,
        ),
        pytest.param(build_fedjob(), (), ["Train", "Inspect", *OF_STUDIES], id="fedjob"),
    ],
)
def test_every_command_is_in_a_section(app, words, titles):
    assert re.findall(r"^\W+ (\w[\w ]*) ─", show_help(app, *words), re.MULTILINE) == [
        "Options",
        *titles,
    ]


def test_paragraphs_are_wrapped_to_the_terminal_only():
    assert "and Ctrl-C stops it. Elsewhere, the job gets a snapshot" in show_help(fedcore, "run")
