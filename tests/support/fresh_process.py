"""Run the tests with the marker ``fresh_process`` in a new process, one for each file.

A script that runs inside a test installs global hooks in PyTorch, and importing Opacus makes the
seeds of all later tasks secret. Neither can be undone. The new process is a pytest that runs
each test when asked, and sends its reports back.
"""

import subprocess
import sys
import tempfile
from contextlib import suppress
from multiprocessing.connection import Connection, Pipe
from pathlib import Path

import pytest

MARKER = "fresh_process"


def pytest_addoption(parser):
    parser.addoption("--parent-fd", type=int, help="internal: run the tests that a parent asks for")


def pytest_configure(config):
    descriptor = config.getoption("parent_fd")
    role = Parent() if descriptor is None else Child(config, Connection(descriptor))
    config.pluginmanager.register(role)


def lasting_changes():
    """Return what scripts have changed in this process for good."""
    changes = {"imports Opacus"} if "opacus" in sys.modules else set()
    if "support.simulated_device" in sys.modules:
        changes.add("installs a simulated device")
    hooks = sys.modules.get("fedcore.integrations.scripts.script_side.step_hooks")
    if hooks and hooks.listeners.cache_info().currsize:
        changes.add("installs hooks in PyTorch")
    return changes


class Children:
    """Starts one child after the other, as forks of a process that has imported PyTorch."""

    def __init__(self, config):
        self._config = config
        self._output = tempfile.TemporaryFile("a+", errors="replace")  # noqa: SIM115 - see `close`
        self._connection, theirs = Pipe()
        with theirs:
            self._process = subprocess.Popen(
                [sys.executable, "-P", Path(__file__).with_name("forks.py"), str(theirs.fileno())],
                cwd=config.rootpath,
                stdin=subprocess.DEVNULL,
                stdout=self._output,
                stderr=subprocess.STDOUT,
                pass_fds=[theirs.fileno()],
            )
        self._has_child = False

    def run(self, item, *, is_last):
        """Return the reports of a test. After the last one of its file, the child ends."""
        if not self._has_child:
            self._start_child(item.path)
        self._connection.send(item.nodeid)
        answer = self._connection.recv()
        if isinstance(answer, int):
            return [self._report_end(item, answer)]

        restore = self._config.hook.pytest_report_from_serializable
        reports = [restore(config=self._config, data=data) for data in answer]
        if is_last:
            self._connection.send(None)
            self._has_child = False
            if exit_code := self._connection.recv():
                reports.append(self._report_end(item, exit_code))
        return reports

    def _start_child(self, path):
        options = [f"--config-file={self._config.inipath}", f"--tb={self._config.option.tbstyle}"]
        # In the default folder, children that end together would delete the same old files.
        options.append(f"--basetemp={self._config._tmp_path_factory.mktemp('child')}")
        if self._config.getoption("timeout", None) is not None:
            options.append(f"--timeout={self._config.getoption('timeout')}")
        self._output.truncate(0)
        self._connection.send(["--quiet", *options, str(path)])
        self._has_child = True

    def _report_end(self, item, exit_code):
        self._has_child = False
        self._output.seek(0)
        problem = f"the test's process ended with exit code {exit_code}:\n{self._output.read()}"
        return pytest.TestReport(item.nodeid, item.location, {}, "failed", problem, "call")

    def close(self):
        self._connection.close()
        self._process.wait()
        self._output.close()


class Parent:
    """Hands the marked tests to a child, and checks that the others need none."""

    def __init__(self):
        self._children = None

    def pytest_collection_finish(self):
        if "opacus" in sys.modules:
            raise pytest.UsageError(f"import Opacus only inside a test with the marker {MARKER}")

    @pytest.fixture(autouse=True)
    def _needs_no_fresh_process(self):
        before = lasting_changes()
        yield
        for change in lasting_changes() - before:
            pytest.fail(f"this test {change}; mark it {MARKER}", pytrace=False)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_protocol(self, item, nextitem):
        if not item.get_closest_marker(MARKER):
            return None
        hooks = item.ihook
        if item.config.pluginmanager.has_plugin("timeout"):
            hooks.pytest_timeout_cancel_timer(item=item)  # the child's timer shows the right stacks
        hooks.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)
        for report in self._run_in_child(item, nextitem):
            hooks.pytest_runtest_logreport(report=report)
        hooks.pytest_runtest_logfinish(nodeid=item.nodeid, location=item.location)
        # The previous test has kept the fixtures that it shares with this one.
        item.session._setupstate.teardown_exact(nextitem)
        return True

    def _run_in_child(self, item, nextitem):
        self._children = self._children or Children(item.config)
        has_more = nextitem and nextitem.path == item.path and nextitem.get_closest_marker(MARKER)
        return self._children.run(item, is_last=not has_more)

    def pytest_sessionfinish(self):
        if self._children is not None:
            self._children.close()


class Child:
    """Runs the tests that the parent asks for, until it sends None."""

    def __init__(self, config, connection):
        self._config = config
        self._connection = connection
        self._reports = []

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session):
        items = {item.nodeid: item for item in session.items}
        with self._connection, suppress(EOFError):
            while test_id := self._connection.recv():
                item = items[test_id]
                self._reports = []
                # With its file as the next item, the file's fixtures stay until the session ends.
                item.ihook.pytest_runtest_protocol(item=item, nextitem=item.parent)
                self._connection.send(self._reports)
        session.testsfailed = 0  # the parent knows of these; the exit code is for what follows
        return True

    def pytest_runtest_logreport(self, report):
        serialize = self._config.hook.pytest_report_to_serializable
        self._reports.append(serialize(config=self._config, report=report))
