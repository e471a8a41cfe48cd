"""Confined code sees FedCore's two packages, and not the checkout around them."""

import subprocess
import sys

import pytest

from fedcore_studies.sandbox.bubblewrap import Confinement, clean_environment
from fedcore_studies.sandbox.settings import SandboxSettings
from support.extension import REPOSITORY
from support.programs import program

pytestmark = [pytest.mark.integration, pytest.mark.linux]

VISIBLE = ["fedcore/version.py", "studies/fedcore_studies/extension.py"]
HIDDEN = ["pyproject.toml", "studies/pyproject.toml", "tests/conftest.py"]


def test_only_the_packages_are_visible(tmp_path, monkeypatch):
    program("bwrap")
    # pytest has added the tests to the path.
    path = [entry for entry in sys.path if not entry.startswith(str(REPOSITORY / "tests"))]
    monkeypatch.setattr(sys, "path", path)
    code = "import os, sys; print(*filter(os.path.exists, sys.argv[1:]))"
    files = [str(REPOSITORY / name) for name in VISIBLE + HIDDEN]
    confinement = Confinement(SandboxSettings(), tmp_path)
    command = confinement.wrap([sys.executable, "-c", code, *files])
    seen = subprocess.check_output(command, env=clean_environment(), text=True)
    assert seen.split() == files[: len(VISIBLE)]
