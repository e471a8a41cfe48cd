"""The functions that docs/development/architecture.md names exist, and an update's path through the
code stays short.
"""

import ast
import re
from collections import Counter

import pytest

from tests.cluster.places import REPOSITORY

PAGE = REPOSITORY / "docs/development/architecture.md"
MAX_FILES = 13


def steps(text):
    """Files and functions of each row that names functions."""
    for line in text.splitlines():
        found = re.fullmatch(r"\|.*\| \[[^]]+\]\(\.\./\.\./(\S+\.py)\) (`.+`) \|", line)
        if found:
            yield found[1], re.findall(r"`([^`]+)`", found[2])


def definitions(path):
    """Names of functions, and of methods with their class."""
    for node in ast.parse((REPOSITORY / path).read_text(encoding="utf-8")).body:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            yield node.name
        if isinstance(node, ast.ClassDef):
            yield from (
                f"{node.name}.{one.name}"
                for one in node.body
                if isinstance(one, ast.FunctionDef | ast.AsyncFunctionDef)
            )


@pytest.mark.studies
def test_functions_exist():
    named = list(steps(PAGE.read_text(encoding="utf-8")))
    assert len(named) > 30
    assert [
        (path, name)
        for path, names in named
        for name in names
        if name not in set(definitions(path))
    ] == []


def test_an_update_passes_few_files_and_none_of_them_often():
    update = PAGE.read_text(encoding="utf-8").split("\n## ")[1]
    visits = Counter(path for path, _ in steps(update))
    assert len(visits) <= MAX_FILES
    assert max(visits.values()) <= 2
