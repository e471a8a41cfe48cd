"""Builds report a version that tells them apart."""

import os
import runpy
import shutil
import subprocess
import sys
import tomllib
import zipfile

import pytest
from packaging.version import Version

import fedcore
from fedcore.version import RELEASE, build_version, compute_version, distribution_version
from tests.cluster.places import REPOSITORY


def version_in(folder):
    return runpy.run_path(str(folder / "fedcore/version.py"))["compute_version"]()


def test_the_version_is_normalized_and_starts_with_the_release(monkeypatch):
    version = Version(fedcore.__version__)
    assert (str(version), version.public) == (build_version(), RELEASE)
    assert version.local
    monkeypatch.setenv("FEDCORE_RELEASE", "1")
    assert distribution_version() == RELEASE


@pytest.mark.studies
def test_the_version_covers_the_studies_too(tmp_path):
    source = REPOSITORY / "studies/fedcore_studies"
    copy = shutil.copytree(source, tmp_path / source.name)
    assert build_version() == compute_version(copy) != compute_version()
    assert build_version().startswith(distribution_version())
    with (copy / "federation/site/gate/gate.py").open("a") as file:
        file.write("\n")
    assert compute_version(copy) != build_version()


@pytest.mark.studies
def test_each_distribution_requires_the_other_at_this_release():
    core = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["project"]
    studies = tomllib.loads((REPOSITORY / "studies/pyproject.toml").read_text())["project"]
    assert core["optional-dependencies"]["studies"] == [f"{studies['name']}=={RELEASE}"]
    assert studies["dependencies"] == [f"{core['name']}=={RELEASE}"]


def test_an_installed_copy_has_the_same_version_until_a_source_changes(tmp_path):
    for package in ("fedcore", "operator/fedcore_operator"):
        shutil.copytree(
            REPOSITORY / package,
            tmp_path / package.rpartition("/")[2],
            ignore=shutil.ignore_patterns("__pycache__", "*.so"),
        )
    versions = [version_in(tmp_path)]
    assert versions == [version_in(REPOSITORY)]
    for name in ("fedcore/_util/text.py", "fedcore_operator/errors.py", "fedcore/new.py"):
        with (tmp_path / name).open("a") as file:
            file.write("\n")
        versions.append(version_in(tmp_path))
    assert len(set(versions)) == 4


@pytest.mark.long
def test_imports_do_not_compute_it():
    code = (
        "import fedcore.cli.main, fedcore.worker.worker, fedcore.coordinator.main; assert not "
        "fedcore.version._cached_version"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


@pytest.mark.long
def test_the_source_distribution_and_its_wheel_have_the_version_of_the_checkout(tmp_path):
    command = [sys.executable, "-m", "uv", "build", "--quiet", "--out-dir", tmp_path, REPOSITORY]
    subprocess.run(command, check=True, env={**os.environ, "CC": "none"})
    version = version_in(REPOSITORY)
    assert (tmp_path / f"fedcore_fl-{version}.tar.gz").exists()
    with zipfile.ZipFile(tmp_path / f"fedcore_fl-{version}-py3-none-any.whl") as wheel:
        wheel.extractall(tmp_path / "installed")
    assert version_in(tmp_path / "installed") == version
