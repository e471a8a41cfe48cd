"""Select the tests of a command or a slice, and record the durations of their files."""

import json
from collections import Counter
from functools import cache

import pytest

from tests.slices.cut import DURATIONS, ENVIRONMENTS, may_have_tests
from tests.slices.groups import group_of


def pytest_addoption(parser):
    parser.addoption(
        "--group",
        choices=["unmarked", "integration", "e2e", *ENVIRONMENTS],
        help="run only the tests of this command, or the long tests of this environment",
    )
    parser.addoption("--part", default="1/1", help="with 2/3, run every third of those")
    parser.addoption("--record", action="store_true", help="store how long their files take")


@cache
def _is_in_slices(path, environment):
    return may_have_tests(path.read_text("utf-8"), environment)


def pytest_collection_modifyitems(config, items):
    selected = []
    for item in items:
        group = group_of({marker.name for marker in item.iter_markers()})
        if group in ENVIRONMENTS and not _is_in_slices(item.path, group):
            raise pytest.UsageError(f"no slice would run {item.nodeid}; mark it in its own file")
        if group == config.getoption("group"):
            selected.append(item)

    if config.getoption("group"):
        number, count = _read_part(config)
        items[:] = selected[number - 1 :: count]


def pytest_sessionfinish(session):
    # A file's text may name an environment for which it has no test.
    has_no_tests = session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED
    if has_no_tests and session.config.getoption("group") in ENVIRONMENTS:
        session.exitstatus = pytest.ExitCode.OK


def pytest_terminal_summary(terminalreporter, config):
    if not config.getoption("record") or terminalreporter.stats.keys() & {"failed", "error"}:
        return
    seconds = Counter()
    for reports in terminalreporter.stats.values():
        for report in reports:
            if isinstance(report, pytest.TestReport):
                seconds[report.fspath] += report.duration

    _, parts = _read_part(config)
    processes = config.getoption("numprocesses", None) or 1
    recorded = json.loads(DURATIONS.read_text("utf-8"))
    files = recorded.setdefault(config.getoption("group"), {})
    files |= {file: round(seconds[file] * parts / processes) for file in config.args}
    DURATIONS.write_text(json.dumps(recorded, indent=1, sort_keys=True) + "\n", "utf-8")


def _read_part(config):
    return map(int, config.getoption("part").split("/"))
