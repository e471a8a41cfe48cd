"""No test falls between the lanes and shards, and a change finds its shards."""

import shutil
import subprocess
import sys

import pytest

from tests.lanes.groups import TESTS
from tests.lanes.table import GROUPS, shards_for

_SETTINGS = """
[pytest]
pythonpath = . tests
addopts = -p tests.lanes.plugin -p support.fresh_process --import-mode=importlib
"""


def run_pytest(folder, *options):
    command = [sys.executable, "-m", "pytest", "--quiet", *options]
    return subprocess.run(
        command, cwd=folder, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    )


def create_suite(folder, files):
    """Create a repository that has our plugins, and these test files."""
    shutil.copytree(
        TESTS / "lanes", folder / "tests/lanes", ignore=shutil.ignore_patterns("test_*")
    )
    (folder / "pytest.ini").write_text(_SETTINGS)
    plugin = "support/fresh_process.py"
    for name, source in (files | {plugin: (TESTS / plugin).read_text()}).items():
        path = folder / "tests" / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(f"import os, sys, pytest\n{source}")


def test_every_file_is_imported_by_a_lane_or_a_shard():
    for path in TESTS.rglob("test_*.py"):
        file = path.relative_to(TESTS).as_posix()
        assert any(group.collects(file) for group in GROUPS.values()), file


@pytest.mark.slow
def test_every_test_belongs_to_a_lane_or_a_shard():
    collection = run_pytest(TESTS.parent, "--collect-only")
    assert collection.returncode == 0, collection.stdout[-3000:]


@pytest.mark.slow
def test_a_test_without_a_shard_is_refused(tmp_path):
    create_suite(tmp_path, {"new/test_new.py": "@pytest.mark.slow\ndef test_it(): pass"})
    assert run_pytest(tmp_path, "--collect-only").returncode == pytest.ExitCode.USAGE_ERROR


@pytest.mark.slow
def test_a_resumed_shard_repeats_only_what_has_not_passed(tmp_path):
    source = """
@pytest.mark.seeds
@pytest.mark.parametrize("seed", range(30))
def test_it(seed):
    assert seed != 4 or os.path.exists("fixed")
"""
    create_suite(tmp_path, {"reference/test_it.py": source, "other/conftest.py": "import absent"})
    (tmp_path / ".venv").mkdir()
    (tmp_path / ".venv/test_of_a_package.py").touch()
    assert "\n1 failed, 2 passed" in run_pytest(tmp_path, "--group=random-2").stdout
    (tmp_path / "fixed").touch()
    assert "\n1 passed" in run_pytest(tmp_path, "--group=random-2", "--resume").stdout
    assert run_pytest(tmp_path, "--group=random-2", "--resume").returncode == 0


@pytest.mark.slow
def test_a_fresh_process_keeps_its_changes_and_reports_failures_and_its_death(tmp_path):
    marked = """
pytestmark = pytest.mark.fresh_process
def test_changes(): sys.modules["opacus"] = sys
def test_shares_the_process(): assert "opacus" in sys.modules
def test_fails(): assert False
def test_dies(): os._exit(0)
def test_goes_on(): sys.modules["opacus"] = sys
"""
    unmarked = """
def test_is_unaffected(): assert "opacus" not in sys.modules
def test_lacks_the_marker(): sys.modules["opacus"] = sys
"""
    create_suite(tmp_path, {"test_a.py": marked, "test_b.py": unmarked})
    lines = run_pytest(tmp_path).stdout.splitlines()
    problems = {line.split()[1] for line in lines if line.startswith(("FAILED", "ERROR"))}
    assert problems == {
        "tests/test_a.py::test_fails",
        "tests/test_a.py::test_dies",
        "tests/test_b.py::test_lacks_the_marker",
    }


def test_the_table_names_only_tests_and_files_that_exist():
    for group in GROUPS.values():
        for prefix in group.tests.split():
            path, _, function = prefix.partition("::")
            assert list(TESTS.glob(f"{path}*")), prefix
            assert not function or f"def {function}" in (TESTS / path).read_text(), prefix
        for path in group.covers.split():
            assert (TESTS.parent / path).exists(), path


def test_every_package_has_a_shard():
    for path in TESTS.parent.glob("fedcore/*/__init__.py"):
        assert shards_for([path.relative_to(TESTS.parent).as_posix()]), path


@pytest.mark.parametrize(
    ("path", "names"),
    [
        ("fedcore/sandbox/child.py", ["studies", "cluster-sites"]),
        ("tests/faults/test_disk.py", ["faults"]),
        ("tests/faults/test_deleted.py", []),
        ("LICENSE", []),
    ],
)
def test_a_change_selects_its_shards(path, names):
    assert [shard.name for shard in shards_for([path])] == names
