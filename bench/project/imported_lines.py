"""Count the lines of FedCore that each process of a plain NumPy job imports."""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import Any

from bench.harness.checkouts import using_checkout
from bench.harness.job import ROOT
from tests.support.imports import list_imports_of_job, read_imports, run_verbosely

_SOURCE_FOLDERS = {"fedcore": ".", "fedcore_operator": "operator", "fedcore_studies": "studies"}


def measure_imports(other: Path | None) -> dict[str, Any]:
    """Return the lines of each process, and their ratio to those in another checkout."""
    ours = _count_by_process(ROOT)
    figures: dict[str, Any] = {f"{role}_lines": lines for role, lines in ours.items()}
    if other is not None:
        for role, lines in _count_by_process(other).items():
            figures[f"{role}_other_lines"] = lines
            figures[f"{role}_ratio"] = round(ours[role] / lines, 3)
    return figures


def _count_by_process(checkout: Path) -> dict[str, int]:
    with tempfile.TemporaryDirectory() as folder, using_checkout(checkout):
        job = checkout.resolve() / "examples/numpy.yaml"
        imports = list_imports_of_job(job, Path(folder, "run"), "--no-fork")
        # The operator imports all that it needs before it looks at its arguments.
        imports["operator"] = read_imports(run_verbosely("-m", "fedcore_operator").stderr)
    return {
        role: sum(_count_lines(module, checkout) for module in modules)
        for role, modules in imports.items()
    }


def _count_lines(module: str, checkout: Path) -> int:
    """Return the length of one of our modules, or 0 for any other."""
    folder = _SOURCE_FOLDERS.get(module.partition(".")[0])
    if folder is None:
        return 0
    path = checkout / folder / module.replace(".", "/")
    file = path / "__init__.py" if path.is_dir() else path.with_suffix(".py")
    return len(file.read_bytes().splitlines())
