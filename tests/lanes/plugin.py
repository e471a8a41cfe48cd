"""Select a lane or a shard with ``pytest --group=NAME``, and record which tests have passed."""

from collections import Counter

import pytest

from tests.lanes.groups import TENTHS, TESTS, tier_of
from tests.lanes.table import GROUPS, group_of


def pytest_addoption(parser):
    parser.addoption("--group", choices=GROUPS, metavar="NAME", help="run one lane or shard")
    parser.addoption("--resume", action="store_true", help="skip the group's tests that passed")


def pytest_configure(config):
    if config.getoption("group"):
        config.pluginmanager.register(GroupRun(config))
    elif config.getoption("resume"):
        raise pytest.UsageError("--resume needs --group")


def assign(items):
    """Return the group of each test. Raise if no lane or shard would ever run one of them."""
    tiers = {item: tier_of({marker.name for marker in item.iter_markers()}) for item in items}
    families = {item: (item.nodeid.partition("[")[0], tiers[item]) for item in items}
    family_sizes = Counter(families.values())
    seen = Counter()
    groups = {}
    for item, family in families.items():
        tenth = TENTHS[len(TENTHS) * seen[family] // family_sizes[family]]
        seen[family] += 1
        test_id = item.nodeid.removeprefix("tests/")
        group = group_of(test_id, tiers[item], tenth)
        if group is None or not group.collects(test_id.partition("::")[0]):
            raise pytest.UsageError(
                f"{item.nodeid} ({tiers[item]}) is in no lane or shard; see tests/lanes/table.py"
            )
        groups[item] = group
    return groups


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    groups = assign([item for item in items if item.path.is_relative_to(TESTS)])
    if name := config.getoption("group"):
        items[:] = [item for item, group in groups.items() if group.name == name]


class GroupRun:
    """Imports only a group's files, and writes a line for each test that has passed."""

    def __init__(self, config):
        self._group = GROUPS[config.getoption("group")]
        self._record = config.rootpath / "build/lanes" / f"{self._group.name}.tsv"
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
        is_needed = any(self._group.collects(file.relative_to(TESTS).as_posix()) for file in files)
        return None if is_needed else True

    def pytest_collection_modifyitems(self, items):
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
