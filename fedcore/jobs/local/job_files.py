"""Find and read the job of a project: its job file, or the job that a Flower app implies."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.integrations.flower.detection import PYPROJECT, is_flower_app
from fedcore.spec.loading import read_job

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from fedcore.spec.loading import Draft


def find_job_file(path: Path) -> Path:
    """Resolve a path to a job file: the file itself, the job.yaml in a folder, or else the
    pyproject.toml of a Flower app.
    """
    if (path / "job.yaml").is_file():
        return path / "job.yaml"
    return path / PYPROJECT if is_flower_app(path / PYPROJECT) else path


def read_project(
    path: Path, overrides: Sequence[tuple[str, str]] = (), *, simulated: bool = False
) -> Draft:
    """Read a job file like `fedcore.spec.loading.read_job`, or derive the job of a Flower app,
    which may be going to be ``simulated``.
    """
    if not is_flower_app(path):
        return read_job(path, overrides)
    from fedcore.integrations.flower.job import read_flower_app

    return read_flower_app(path, overrides, simulated=simulated)
