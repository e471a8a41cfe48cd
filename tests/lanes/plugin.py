"""Select a lane or a shard with ``pytest --group=NAME``, and record which tests have passed."""

from collections import Counter

import pytest

from tests.lanes.budget import TimeBudget, shuffle_files, shuffle_tests
from tests.lanes.groups import TESTS, tier_of
from tests.lanes.table import GROUPS, SAMPLED, group_of

_SAMPLE = "sample"


def pytest_addoption(parser):
    names = [*GROUPS, _SAMPLE]
    parser.addoption("--group", choices=names, metavar="NAME", help="run one lane or shard")
    parser.addoption("--resume", action="store_true", help="skip the group's tests that passed")
    parser.addoption("--commit", metavar="HASH", help="shuffle the group's tests by this text")
    parser.addoption("--budget", type=int, metavar="SECONDS", help="end the group's run by then")


def pytest_configure(config):
    if not config.getoption("group"):
        for option in "resume", "commit", "budget":
            if config.getoption(option):
                raise pytest.UsageError(f"--{option} needs --group")
        return
    config.pluginmanager.register(GroupRun(config))

    seconds = config.getoption("budget")
    if seconds and not hasattr(config, "workerinput"):
        if seconds < 0 or not config.getoption("numprocesses", None):
            raise pytest.UsageError("--budget needs positive seconds, and --numprocesses")
        config.pluginmanager.register(TimeBudget(seconds))


def selected_groups(name):
    """Return the groups that a value of ``--group`` stands for."""
    names = SAMPLED if name == _SAMPLE else [name]
    return [GROUPS[name] for name in names]


def assign(items):
    """Return the group of each test. Raise if no lane or shard would ever run one of them."""
    groups = {}
    for item in items:
        tier = tier_of({marker.name for marker in item.iter_markers()})
        test_id = item.nodeid.removeprefix("tests/")
        group = group_of(test_id, tier)
        if group is None or not group.collects(test_id.partition("::")[0]):
            raise pytest.UsageError(
                f"{item.nodeid} ({tier}) is in no lane or shard; see tests/lanes/table.py"
            )
        groups[item] = group
    return groups


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    groups = assign([item for item in items if item.path.is_relative_to(TESTS)])
    if name := config.getoption("group"):
        selected = selected_groups(name)
        items[:] = [item for item, group in groups.items() if group in selected]


class GroupRun:
    """Imports only a group's files, and writes a line for each test that has passed."""

    def __init__(self, config):
        self._name = config.getoption("group")
        self._groups = selected_groups(self._name)
        self._record = config.rootpath / "build/lanes" / f"{self._name}.tsv"
        self._keeps_record = not hasattr(config, "workerinput") and not config.option.collectonly
        self._seconds = Counter()
        self._unsuccessful = set()
        self._passed_before = set()
        if config.getoption("resume") and self._record.exists():
            lines = self._record.read_text().splitlines()
            self._passed_before = {line.partition("\t")[2] for line in lines}
        elif self._keeps_record:
            self._record.parent.mkdir(parents=True, exist_ok=True)
            self._record.write_text("")

    def pytest_ignore_collect(self, collection_path):
        if not collection_path.is_relative_to(TESTS):
            return None
        # Skip whole folders too: a conftest.py may need packages that this environment lacks.
        if collection_path.is_dir():
            files = collection_path.rglob("test_*.py")
        elif collection_path.match("test_*.py"):
            files = [collection_path]
        else:
            return None
        names = (file.relative_to(TESTS).as_posix() for file in files)
        is_needed = any(group.collects(name) for name in names for group in self._groups)
        return None if is_needed else True

    @pytest.hookimpl(wrapper=True)
    def pytest_collection_modifyitems(self, config, items):
        yield  # other plugins sort the tests too
        commit = config.getoption("commit")
        if commit is not None:
            shuffle = shuffle_files if self._name == _SAMPLE else shuffle_tests
            items[:] = shuffle(items, commit)
        items[:] = [item for item in items if item.nodeid not in self._passed_before]

    def pytest_runtest_logreport(self, report):
        self._seconds[report.nodeid] += report.duration
        if not report.passed:
            self._unsuccessful.add(report.nodeid)

    def pytest_runtest_logfinish(self, nodeid):
        if self._keeps_record and nodeid not in self._unsuccessful:
            with self._record.open("a") as record:
                record.write(f"{self._seconds[nodeid]:.2f}\t{nodeid}\n")

    def pytest_sessionfinish(self, session):
        if self._passed_before and session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
            session.exitstatus = pytest.ExitCode.OK
