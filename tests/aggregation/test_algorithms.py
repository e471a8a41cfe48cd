from __future__ import annotations

import ast
import inspect
import sys
from pathlib import Path

import pytest

import fedcore.aggregation
from fedcore.aggregation.algorithms import ALGORITHMS


@pytest.mark.parametrize("name", ALGORITHMS)
def test_algorithm_is_listed_under_its_name(name):
    assert ALGORITHMS[name].name == name


def test_package_imports_nothing_for_input_output_or_time():
    imported = set()
    for path in Path(inspect.getfile(fedcore.aggregation)).parent.glob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Import):
                imported |= {alias.name.split(".")[0] for alias in node.names}
            elif isinstance(node, ast.ImportFrom):
                imported.add((node.module or "").split(".")[0])
    assert imported & set(sys.stdlib_module_names) <= {
        "__future__",
        "collections",
        "dataclasses",
        "functools",
        "hashlib",
        "itertools",
        "json",
        "math",
        "types",
        "typing",
    }
    assert imported - set(sys.stdlib_module_names) == {"fedcore", "numpy"}
