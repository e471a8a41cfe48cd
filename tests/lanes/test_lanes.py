"""No test falls between the lanes and shards, and a change finds its shards."""

import fcntl
import shutil
import subprocess
import sys
from types import SimpleNamespace

import pytest

from tests.lanes.budget import shuffle_files, shuffle_tests
from tests.lanes.groups import TESTS
from tests.lanes.table import GROUPS, SAMPLED, SHARDS, shards_for

_SETTINGS = """
[pytest]
pythonpath = . tests
addopts = -p tests.lanes.plugin -p support.fresh_process --import-mode=importlib
"""


def run_pytest(folder, *options):
    command = [sys.executable, "-m", "pytest", "--quiet", f"--basetemp={folder / '.tmp'}", *options]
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
@pytest.mark.parametrize("seed", range(3, 6))
def test_it(seed):
    assert seed != 4 or os.path.exists("fixed")
"""
    create_suite(tmp_path, {"reference/test_it.py": source, "other/conftest.py": "import absent"})
    (tmp_path / ".venv").mkdir()
    (tmp_path / ".venv/test_of_a_package.py").touch()
    assert "\n1 failed, 2 passed" in run_pytest(tmp_path, "--group=random").stdout
    (tmp_path / "fixed").touch()
    assert "\n1 passed" in run_pytest(tmp_path, "--group=random", "--resume").stdout
    assert run_pytest(tmp_path, "--group=random", "--resume").returncode == 0


@pytest.mark.parametrize("shuffle", [shuffle_tests, shuffle_files])
def test_each_test_comes_first_at_some_commit(shuffle):
    tests = [SimpleNamespace(path=number // 5, number=number) for number in range(20)]
    orders = [[test.number for test in shuffle(tests, f"{commit:x}")] for commit in range(200)]
    assert {order[0] for order in orders} == set(range(20))
    assert all(sorted(order) == list(range(20)) for order in orders)


def test_the_sample_draws_from_all_slow_shards_that_install_no_environment():
    slow = {shard.name for shard in SHARDS if set(shard.tiers.split()) <= {"slow", "long"}}
    assert set(SAMPLED) == slow - {"floors", "slurm"}


@pytest.mark.slow
def test_a_commit_decides_the_order_of_a_sample_that_repeats_no_lane(tmp_path):
    source = "@pytest.mark.slow\n@pytest.mark.parametrize('n', range(9))\ndef test_it(n): pass"
    create_suite(tmp_path, {f"{name}/test_it.py": source for name in ("jobs", "docs", "privacy")})

    def order(commit):
        listing = run_pytest(tmp_path, "--group=sample", "--collect-only", f"--commit={commit}")
        return [line for line in listing.stdout.splitlines() if "::test_it" in line]

    first = order("a1")
    assert order("a1") == first != order("b2")
    assert {test_id.split("/")[1] for test_id in first} == {"jobs", "docs"}


_ENDLESS = """
import fcntl, signal, subprocess

@pytest.mark.slow
def test_first(): assert {passes}

@pytest.fixture
def daemon():
    lock = os.open("lock", os.O_CREAT | os.O_RDWR)
    fcntl.flock(lock, fcntl.LOCK_EX)
    subprocess.run("tail -f /dev/null &", shell=True, pass_fds=[lock], start_new_session=True)

@pytest.mark.slow
def test_endless(daemon): signal.pause()
"""
_FAST_FORWARD = """
import signal

def pytest_runtest_logreport(report):
    is_controller = hasattr(report, "node")
    if is_controller and report.nodeid.endswith("test_endless"):
        assert 0 < signal.alarm(0) <= 3600
        signal.raise_signal(signal.SIGALRM)
"""


@pytest.mark.slow
@pytest.mark.parametrize("passes", [True, False])
def test_a_budget_cuts_off_an_endless_test_and_keeps_the_earlier_result(tmp_path, passes):
    files = {"jobs/test_it.py": _ENDLESS.format(passes=passes), "conftest.py": _FAST_FORWARD}
    create_suite(tmp_path, files)
    run = run_pytest(tmp_path, "--group=sample", "--budget=3600", "--numprocesses=1")
    assert run.returncode == (0 if passes else 1), run.stdout
    assert "cut off: tests/jobs/test_it.py::test_endless" in run.stdout
    assert ("FAILED tests/jobs/test_it.py::test_first" in run.stdout) != passes
    assert "test_endless" not in (tmp_path / "build/lanes/sample.tsv").read_text()
    # The lock is free once the test's daemon has ended too.
    with (tmp_path / "lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)


@pytest.mark.slow
def test_a_fresh_process_keeps_its_changes_and_reports_failures_and_its_death(tmp_path):
    marked = """
pytestmark = pytest.mark.fresh_process
def test_changes(): sys.modules["opacus"] = sys
def test_shares_the_process(): assert "opacus" in sys.modules
def test_has_its_own_folder(request): assert request.config.option.basetemp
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


@pytest.mark.studies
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
        (
            "studies/fedcore_studies/sandbox/child.py",
            ["slurm", "studies", "cluster-sites", "fuzzing"],
        ),
        ("tests/faults/test_disk.py", ["faults"]),
        ("tests/faults/test_deleted.py", []),
        ("LICENSE", []),
    ],
)
def test_a_change_selects_its_shards(path, names):
    assert [shard.name for shard in shards_for([path])] == names
