"""Run the tests with the marker ``fresh_process`` in a new interpreter, one for each file.

A script that runs inside a test installs global hooks in PyTorch, and importing Opacus makes the
seeds of all later tasks secret. Neither can be undone. The new interpreter is a pytest that runs
each test when asked, and sends its reports back.
"""

import subprocess
import sys
import tempfile
from contextlib import suppress
from multiprocessing.connection import Connection, Pipe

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


class ChildProcess:
    """The interpreter for one file."""

    def __init__(self, item):
        self._output = tempfile.TemporaryFile("w+", errors="replace")  # noqa: SIM115 - see `close`
        self._connection, theirs = Pipe()
        with theirs:
            options = [f"--parent-fd={theirs.fileno()}", f"--tb={item.config.option.tbstyle}"]
            # In the default folder, children that end together would delete the same old files.
            options.append(f"--basetemp={item.config._tmp_path_factory.mktemp('child')}")
            options.append(f"--config-file={item.config.inipath}")
            if item.config.getoption("timeout", None) is not None:
                options.append(f"--timeout={item.config.getoption('timeout')}")
            self._process = subprocess.Popen(
                [sys.executable, "-m", "pytest", "--quiet", *options, item.path],
                cwd=item.config.rootpath,
                stdin=subprocess.DEVNULL,
                stdout=self._output,
                stderr=subprocess.STDOUT,
                pass_fds=[theirs.fileno()],
            )

    def run(self, item):
        """Return the reports of a test; none if the process has died."""
        with suppress(EOFError, OSError):
            self._connection.send(item.nodeid)
            restore = item.config.hook.pytest_report_from_serializable
            return [restore(config=item.config, data=data) for data in self._connection.recv()]
        return []

    def close(self):
        """Let the process end, and return its exit code and its output."""
        self._connection.close()
        exit_code = self._process.wait()
        with self._output:
            self._output.seek(0)
            return exit_code, self._output.read()


class Parent:
    """Hands the marked tests to a child, and checks that the others need none."""

    def __init__(self):
        self._child = None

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
        self._child = self._child or ChildProcess(item)
        reports = self._child.run(item)
        has_more = nextitem and nextitem.path == item.path and nextitem.get_closest_marker(MARKER)
        if reports and has_more:
            return reports

        exit_code, output = self._child.close()
        self._child = None
        if exit_code or not reports:
            problem = f"the test's process ended with exit code {exit_code}:\n{output}"
            failure = pytest.TestReport(item.nodeid, item.location, {}, "failed", problem, "call")
            reports.append(failure)
        return reports

    def pytest_sessionfinish(self):
        if self._child is not None:
            self._child.close()


class Child:
    """Runs the tests that the parent asks for, until it closes the connection."""

    def __init__(self, config, connection):
        self._config = config
        self._connection = connection
        self._reports = []

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session):
        items = {item.nodeid: item for item in session.items}
        with self._connection, suppress(EOFError):
            while True:
                item = items[self._connection.recv()]
                self._reports = []
                # With its file as the next item, the file's fixtures stay until the session ends.
                item.ihook.pytest_runtest_protocol(item=item, nextitem=item.parent)
                self._connection.send(self._reports)
        session.testsfailed = 0  # the parent knows of these; the exit code is for what follows
        return True

    def pytest_runtest_logreport(self, report):
        serialize = self._config.hook.pytest_report_to_serializable
        self._reports.append(serialize(config=self._config, report=report))
