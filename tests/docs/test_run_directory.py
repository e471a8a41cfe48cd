"""docs/reference/run-directory.md describes every column, end reason and exit code."""

import re

import pytest

from fedcore.protocol.reasons import EXIT_CODE, Rejection
from fedcore.runs.csv_tables import ROUND_COLUMNS, UPDATE_COLUMNS
from tests.cluster.places import REPOSITORY

TEXT = (REPOSITORY / "docs/reference/run-directory.md").read_text(encoding="utf-8")


def rows(heading):
    """Cells of the table below a heading, without its head."""
    section = TEXT.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    return [
        line.strip("| ").split(" | ") for line in section.splitlines() if line.startswith("| ")
    ][1:]


@pytest.mark.parametrize(
    ("table", "columns"), [("rounds.csv", ROUND_COLUMNS), ("updates.csv", UPDATE_COLUMNS)]
)
def test_every_column_is_described_once(table, columns):
    assert sorted(
        name for cells in rows(table) for name in re.findall(r"`(\w+)`", cells[0])
    ) == sorted(columns)


def test_every_end_reason_has_its_exit_code():
    assert {
        reason.strip("`"): int(code) for code, reason, _ in rows("End reasons and exit codes")
    } == EXIT_CODE


def test_every_check_of_an_update_is_listed():
    (checks,) = [meaning for name, meaning in rows("updates.csv") if name == "`reason`"]
    assert re.findall(r"`(\w+)`", checks) == [*Rejection]
