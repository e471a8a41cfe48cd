"""Count lines of code, for docs/reference/templates.md: ``python docs/site/code_lines.py FILE...``.

A statement is one line, however it is broken into lines. Comments, docstrings and empty lines do
not count.
"""

from __future__ import annotations

import ast
import sys
from pathlib import Path


def code_lines(source: str) -> int:
    """Return the number of lines of code in the text of a Python file."""
    tree = ast.parse(source)
    for node in ast.walk(tree):
        if (
            isinstance(node, (ast.Module, ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef))
            and ast.get_docstring(node) is not None
        ):
            del node.body[0]
    return sum(bool(line.strip()) for line in ast.unparse(tree).splitlines())


if __name__ == "__main__":
    print(sum(code_lines(Path(file).read_text(encoding="utf-8")) for file in sys.argv[1:]))
