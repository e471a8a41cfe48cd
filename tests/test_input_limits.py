"""docs/reference/limits.md states the limits that the code has, and each of them holds.

``python -m bench limits`` measures what the refusals cost.
"""

from __future__ import annotations

import os
import re
import sys
from contextlib import closing
from pathlib import Path

import pytest

from support import warm
from support.input_limits.cases import Command, command_environment, list_excesses
from support.input_limits.servers import CoordinatorServer
from support.input_limits.table import LIMITS
from support.limits import HANG_SECONDS

TESTS = Path(__file__).parent
FIGURE = re.compile(r"(?P<number>[0-9,]+)(?: (?P<prefix>[KMGT])iB)?(?:/s| [a-z]+)?")
MAX_REFUSAL_CHARS = 20_000


def read_table():
    """Return the figure of each row. A heading within the table has none."""
    lines = (TESTS.parent / "docs/reference/limits.md").read_text("utf-8").splitlines()
    rows = [line.split("|")[1:3] for line in lines if line.startswith("| ")][1:]
    figures = [(name.strip(), figure.strip()) for name, figure in rows if figure.strip()]
    assert len(dict(figures)) == len(figures), "two rows have one name"
    return dict(figures)


@pytest.mark.studies
def test_each_row_has_a_limit_in_the_code():
    assert list(read_table()) == list(LIMITS)


@pytest.mark.parametrize("name", LIMITS)
def test_a_row_has_the_figure_of_the_code_and_a_test(name):
    limit = LIMITS[name]
    figure = FIGURE.fullmatch(read_table()[name])
    unit = 1024 ** " KMGT".index(figure["prefix"] or " ")
    assert int(figure["number"].replace(",", "")) * unit == limit.value
    if not limit.cases:
        file, _, test = limit.shown_by.partition("::")
        assert f"def {test}(" in (TESTS / file).read_text("utf-8")


def answer(case, size, folder):
    """Return what FedCore says to an input of this size."""
    folder.mkdir()
    if case.server is not None:
        with closing(case.server(folder, warm.start)) as server:
            return case.send(server, size)
    attempt = case.prepare(folder, size)
    if not isinstance(attempt, Command):
        return attempt.answer(folder)
    done = warm.run(
        [sys.executable, "-m", "fedcore.cli.main", *attempt.words],
        cwd=folder,
        env=os.environ | command_environment(folder),
        capture_output=True,
        text=True,
        timeout=HANG_SECONDS,
    )
    assert done.returncode in {0, 2}, done.stderr
    return done.stderr


@pytest.mark.long
@pytest.mark.parametrize(
    ("limit", "case"),
    [
        pytest.param(
            limit,
            case,
            id=f"{name}: {case.name}",
            marks=[pytest.mark.linux] if case.needs_linux else [],
        )
        for name, limit in LIMITS.items()
        for case in limit.cases
    ],
)
def test_an_input_beyond_a_limit_gets_a_short_refusal_that_names_it(limit, case, tmp_path):
    assert case.says not in answer(case, case.valid, tmp_path / "valid")
    for excess in list_excesses(limit, case):
        refusal = answer(case, excess.size, tmp_path / excess.label)
        assert excess.says in refusal, excess.label
        assert len(refusal) < MAX_REFUSAL_CHARS


@pytest.mark.long
def test_the_end_of_a_long_log_is_kept(tmp_path):
    with closing(CoordinatorServer(tmp_path, warm.start)) as server:
        log = b"a line of\n" * 50_000 + b"the error\n"
        assert server.call("fedcore.keep_log", server.token, log) == {}
    assert (tmp_path / "run/failures/worker-0-1.log").read_bytes() == log[-16 * 1024 :]
