"""Export a model for use without FedCore.

A second implementation of the preprocessing would drift from the first. So the folder gets copies
of the few modules that have read and encoded the tables in the training, as the package
``preprocessing``. A model may come from another organization, so nothing from it becomes code.
"""

from __future__ import annotations

import ast
import re
from importlib.metadata import version
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

from jinja2 import Template

from fedcore.analyses.prediction.made_up_rows import make_check
from fedcore.analyses.prediction.model_card import model_card
from fedcore.analyses.prediction.models import load_model

if TYPE_CHECKING:
    from collections.abc import Iterator

_TEMPLATES = Path(__file__).parent / "templates"
_PACKAGE = "preprocessing"
_REPLACED = {"fedcore.spec.loading": _TEMPLATES / "loading.py.txt"}
"""The loader of job files, which also reads a table's format file, would bring along the whole
spec."""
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
    template = Template(
        (_TEMPLATES / "predict.py.j2").read_text("utf-8"),
        trim_blocks=True,
        keep_trailing_newline=True,
    )
    requirements = [
        f"{name}=={version(name)}" for name in ("numpy", "polars", "pydantic", "pyyaml")
    ] + _RUNTIMES[model.kind]
    texts = _bundle(template.render(kind=model.kind))
    texts |= {
        "README.md": model_card(model, file),
        "requirements.txt": "\n".join(requirements) + "\n",
    }
    files = model.files() | {name: text.encode() for name, text in texts.items()}
    files["check.json"] = make_check(model)
    folder.parent.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(dir=folder.parent, prefix=".export-") as temporary:
        partial = Path(temporary, "model")
        for name, content in files.items():
            (partial / name).parent.mkdir(parents=True, exist_ok=True)
            (partial / name).write_bytes(content)
        partial.rename(folder)


def _bundle(script: str) -> dict[str, str]:
    """Return predict.py and the modules of FedCore that it needs, by path.

    They import each other from `_PACKAGE`.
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
        path = module.removeprefix("fedcore.").replace(".", "/") + ".py"
        if (name := f"{_PACKAGE}/{path}") not in sources:
            sources[name] = _REPLACED.get(module, Path(__file__).parents[2] / path).read_text(
                "utf-8"
            )
            pending += _own_imports(ast.parse(sources[name]))
    return {
        name: re.sub(r"(?m)^( *)from fedcore\.", rf"\1from {_PACKAGE}.", source)
        for name, source in sources.items()
    }


def _own_imports(node: ast.AST) -> Iterator[str]:
    """Yield the modules of FedCore that code imports when it runs."""
    if isinstance(node, ast.ImportFrom) and node.module and node.module.startswith("fedcore."):
        yield node.module
    elif not (isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"):
        for child in ast.iter_child_nodes(node):
            yield from _own_imports(child)
