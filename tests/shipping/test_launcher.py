"""What the launcher checks before it installs. tests/installations runs it in other Pythons."""

import ast
import json
import os
import re
import sys
import tomllib
from pathlib import Path

import pytest

from fedcore.shipping import launcher
from fedcore.spec.status import WORKER_EXIT_CHARS
from tests.cluster.places import REPOSITORY

PROJECT = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["project"]
SOURCE = Path(launcher.__file__).read_text()


def test_its_versions_are_those_of_the_package():
    pythons = re.findall(r"Python :: (3\.\d+)", " ".join(PROJECT["classifiers"]))
    assert list(launcher.PYTHONS) == pythons
    assert f"numpy>={launcher.OLDEST_NUMPY}" in PROJECT["dependencies"]


def test_it_needs_neither_new_syntax_nor_other_packages():
    nodes = list(ast.walk(ast.parse(SOURCE, feature_version=(3, 6))))
    modules = {node.module for node in nodes if isinstance(node, ast.ImportFrom)}
    modules |= {node.names[0].name for node in nodes if isinstance(node, ast.Import)}
    assert modules <= sys.stdlib_module_names - {"__future__"}


def musl(name):
    raise OSError(22, "Invalid argument")


@pytest.mark.parametrize(
    ("confstr", "found"), [(musl, "no glibc"), (lambda _: "glibc 2.17", "glibc 2.17")]
)
def test_another_or_an_old_c_library_is_refused(confstr, found, monkeypatch, tmp_path):
    monkeypatch.setattr(os, "confstr", confstr)
    monkeypatch.setenv("FEDCORE_TERMINATION_FILE", str(tmp_path / "end"))
    with pytest.raises(SystemExit, match="2"):
        launcher._check_platform()
    report = json.loads((tmp_path / "end").read_text())
    assert report["reason"] == "ImageNeedsGlibc"
    assert found in report["message"][:WORKER_EXIT_CHARS]


@pytest.mark.parametrize(
    ("package", "version", "reason"),
    [
        ("numpy", "1.23.5", "ImageNeedsNumPy"),
        ("numpy", "1.24.0", None),
        ("torch", "2.3.1+cu121", "ImageNeedsNewerPyTorch"),
        ("torch", "2.4.0a0+f70bd71a48.nv24.6", None),
        ("torch", "2.10.0", None),
    ],
)
def test_old_libraries_are_refused_by_name(package, version, reason, monkeypatch, tmp_path):
    metadata = tmp_path / f"{package}-1.dist-info/METADATA"
    metadata.parent.mkdir()
    metadata.write_text(f"Name: {package}\nVersion: {version}\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("FEDCORE_TERMINATION_FILE", str(tmp_path / "end"))
    if reason is None:
        launcher._check_libraries()
        return
    with pytest.raises(SystemExit):
        launcher._check_libraries()
    report = json.loads((tmp_path / "end").read_text())
    assert report["reason"] == reason
    assert version in report["message"]


def test_a_cache_stays_only_if_it_can_be_used(monkeypatch, tmp_path):
    (tmp_path / "file").touch()
    monkeypatch.setattr(os, "environ", {"HF_HOME": str(tmp_path / "new/hub")})
    os.environ["TORCH_HOME"] = str(tmp_path / "file/torch")
    launcher._forget_unusable_caches()
    assert list(os.environ) == ["HF_HOME"]
