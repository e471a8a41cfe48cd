"""Messages and help avoid a few recurring mistakes in English."""

import ast
import re
from pathlib import Path

import pytest

from fedcore._util.text import count
from support.extension import list_sources

ROOT = Path(__file__).parents[1]
MISTAKES = {
    "put 'already' before the verb or its complement": r"\w already([.,;:]|$)",
    "'training' is uncountable": r"\b(a|one|each) (federated )?training( that\b| which\b|[.,;:]|$)",
    "write 'a different ... than'": r"\banother \w+ than\b",
    "name the default": r"(Default:|If unset,) that of\b",
    "use fedcore._util.text.count": (
        r"\{([\w.]*[._])?(replicas|trainers|rounds|epochs|restarts)\} "
        r"(workers|rounds|epochs|restarts)\b"
    ),
}
NEVER_ONE = (
    "workers; use at most one worker per value",
    "rounds; it needs at least 1",
    "rounds, because they cannot be reduced",
)


def strings(node):
    """Yield the strings in a syntax tree, except docstrings. An f-string keeps its expressions."""
    if isinstance(node, ast.JoinedStr):
        yield "".join(
            part.value if isinstance(part, ast.Constant) else f"{{{ast.unparse(part.value)}}}"
            for part in node.values
        )
    elif isinstance(node, ast.Constant) and isinstance(node.value, str):
        yield node.value
    elif not (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)):
        for child in ast.iter_child_nodes(node):
            yield from strings(child)


def test_messages_avoid_known_mistakes():
    found = [
        f"{path.relative_to(ROOT)}: {advice}: {text}"
        for path in list_sources()
        for text in strings(ast.parse(path.read_bytes()))
        if " " in text and not any(known in text for known in NEVER_ONE)
        for advice, pattern in MISTAKES.items()
        if re.search(pattern, text)
    ]
    assert not found, "\n".join(found)


@pytest.mark.parametrize(
    ("number", "text"),
    [(0, "0 epochs"), (1, "1 epoch"), (1.0, "1 epoch"), (0.5, "0.5 epochs"), (2000, "2000 epochs")],
)
def test_a_noun_agrees_with_its_number(number, text):
    assert count(number, "epoch") == text


def test_a_plural_can_be_irregular():
    assert [count(number, "person", "people", commas=True) for number in (1, 2000)] == [
        "1 person",
        "2,000 people",
    ]
