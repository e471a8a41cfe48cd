"""Export a model for use without FedCore.

A second implementation of the preprocessing would drift from the first. So the folder gets copies
of the few modules that have read and encoded the tables in the training, as the package
``preprocessing``. A model may come from another organization, so nothing from it becomes code.
"""

from __future__ import annotations

import ast
import json
import random
import re
from datetime import date
from importlib.metadata import version
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

import numpy as np
import polars as pl
from jinja2 import Template

from fedcore._util.installation import is_own_code, list_own_packages
from fedcore_studies.analyses.prediction.model_card import model_card
from fedcore_studies.analyses.prediction.models import TableModel, load_model

if TYPE_CHECKING:
    from collections.abc import Iterator

    from fedcore.spec.sections.codebook import MeasuredVariable

_TEMPLATES = Path(__file__).parent / "templates"
_PACKAGE = "preprocessing"
_REPLACED = {"fedcore.spec.loading": _TEMPLATES / "loading.py.txt"}
"""The loader of job files, which also reads a table's format and mapping, would bring along the
whole spec."""
_CHECKED_ROWS = 8
_RUNTIMES = {"regression": [], "boosting": ["xgboost>=3.1"], "network": ["onnxruntime>=1.20"]}


def export_model(file: Path, folder: Path) -> None:
    """Write a model, its preprocessing, predict.py, rows that check it, and a model card to a new
    folder, either completely or not at all.

    Raises
    ------
    ValueError
        The file has no model on tables, or the folder is not empty.
    OSError
        A file cannot be read or written.
    ImportError
        The model is a network, and onnx is not installed.
    """
    if folder.exists() and (not folder.is_dir() or any(folder.iterdir())):
        raise ValueError(f"{folder} exists and is not an empty folder; choose another name")
    model = load_model(file)
    source = (_TEMPLATES / "predict.py.j2").read_text("utf-8")
    script = Template(source, trim_blocks=True, keep_trailing_newline=True).render(kind=model.kind)
    pinned = [f"{name}=={version(name)}" for name in ("numpy", "polars", "pydantic", "pyyaml")]
    texts = _bundle(script)
    texts["README.md"] = model_card(model, file)
    texts["requirements.txt"] = "\n".join(pinned + _RUNTIMES[model.kind]) + "\n"
    files = model.files() | {name: text.encode() for name, text in texts.items()}
    files["check.json"] = make_check(model)

    folder.parent.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(dir=folder.parent, prefix=".export-") as temporary:
        partial = Path(temporary, "model")
        for name, content in files.items():
            (partial / name).parent.mkdir(parents=True, exist_ok=True)
            (partial / name).write_bytes(content)
        partial.rename(folder)


def make_check(model: TableModel) -> bytes:
    """Return check.json for `self_check`: rows made up from the codebook, with their predictions.

    Rows for which the model is undefined are skipped, so the check may be empty.
    """
    choices = {name: _make_up_values(variable) for name, variable in model.columns.items()}
    if model.kind != "regression":
        for values in choices.values():
            values.append(None)

    generator = random.Random(0)
    rows = []
    predictions = []
    for _ in range(25 * _CHECKED_ROWS):
        row = {name: generator.choice(values) for name, values in choices.items()}
        try:
            (predicted,) = model.predict(pl.DataFrame([row])).to_numpy()
        except ValueError:  # as for a derived value that is infinite
            continue
        if np.isfinite(predicted).all():
            rows.append(row)
            predictions.append(predicted.tolist())
        if len(rows) == _CHECKED_ROWS:
            break
    dates = [name for name, variable in model.columns.items() if variable.type == "date"]
    check = {"rows": rows, "dates": dates, "predictions": predictions}
    return json.dumps(check, indent=2, default=date.isoformat).encode()


def _make_up_values(variable: MeasuredVariable) -> list[Any]:
    if variable.categories:
        return list(variable.categories)
    if variable.type == "date":
        return [date(2020, 1, day) for day in (10, 20, 30)]
    if variable.range:
        return list(np.linspace(variable.range[0], variable.range[1], 11))
    return [0.5, 1.0, 2.0, 3.0, 5.0, 10.0, 20.0, 40.0, 60.0, 80.0, 150.0]


def _bundle(script: str) -> dict[str, str]:
    """Return predict.py and the modules of FedCore that it needs, by path.

    They import each other from `_PACKAGE`. None may import from a package's ``__init__``.
    """
    sources = {
        "predict.py": script,
        f"{_PACKAGE}/__init__.py": (
            '"""Modules of FedCore (Apache-2.0) that read and encode tables."""\n'
        ),
    }
    pending = list(_own_imports(ast.parse(script)))
    while pending:
        module = pending.pop()
        package, _, inner_name = module.partition(".")
        path = inner_name.replace(".", "/") + ".py"
        name = f"{_PACKAGE}/{path}"
        if name not in sources:
            file = _REPLACED.get(module, list_own_packages()[package] / path)
            sources[name] = file.read_text("utf-8")
            pending += _own_imports(ast.parse(sources[name]))
    return {
        name: re.sub(r"(?m)^( *)from fedcore(?:_studies)?\.", rf"\1from {_PACKAGE}.", source)
        for name, source in sources.items()
    }


def _own_imports(node: ast.AST) -> Iterator[str]:
    """Yield the modules of FedCore that code imports when it runs."""
    if isinstance(node, ast.ImportFrom) and node.module and is_own_code(node.module):
        yield node.module
    elif not (isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"):
        for child in ast.iter_child_nodes(node):
            yield from _own_imports(child)
