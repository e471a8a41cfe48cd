"""A class name identifies one class, so that a search or a traceback leads to one definition."""

import ast
from collections import defaultdict
from pathlib import Path

from support.extension import list_sources

REPOSITORY = Path(__file__).parents[1]


def test_class_names_are_unique() -> None:
    files = defaultdict(list)
    for path in list_sources():
        file = path.relative_to(REPOSITORY)
        if "templates" in file.parts:  # each template is a project of its own
            continue
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.ClassDef):
                files[node.name].append(str(file))
    assert len(files["Strategy"]) == 1
    assert {name: found for name, found in files.items() if len(found) > 1} == {}
