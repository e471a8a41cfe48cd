"""Run tests for a fixed time, in an order that differs from commit to commit."""

import os
import random
import secrets
import signal
import subprocess
from collections import defaultdict
from contextlib import suppress
from pathlib import Path

import psutil
import pytest


def shuffle_tests(tests, commit):
    """Return the tests in a commit's order."""
    return random.Random(commit).sample(tests, len(tests))


def shuffle_files(tests, commit):
    """Return the tests with their files in a commit's order, so that they still share fixtures."""
    by_file = defaultdict(list)
    for test in tests:
        by_file[test.path].append(test)

    generator = random.Random(commit)
    ordered = []
    for file in generator.sample(sorted(by_file), len(by_file)):
        # Start anywhere in a file, or the end of a long one would never be reached.
        start = generator.randrange(len(by_file[file]))
        ordered += by_file[file][start:] + by_file[file][:start]
    return ordered


class TimeBudget:
    """Ends a parallel run after some seconds, with the result of the tests that have finished.

    The others are killed, because no test can be relied on to stop when it is asked to.
    """

    def __init__(self, seconds):
        self._seconds = seconds
        self._running = set()
        self._mark = f"PYTEST_BUDGET_{secrets.token_hex(8)}"
        """A variable that the run's processes inherit, even those that leave their parents."""

    @pytest.hookimpl(tryfirst=True)
    def pytest_sessionstart(self):
        os.environ[self._mark] = "1"

    @pytest.hookimpl(wrapper=True)
    def pytest_runtestloop(self, session):
        # In a parallel run, this loop includes the collection.
        signal.signal(signal.SIGALRM, lambda *_: self._end(session))
        signal.alarm(self._seconds)
        try:
            return (yield)
        finally:
            signal.alarm(0)

    def pytest_runtest_logstart(self, nodeid):
        self._running.add(nodeid)

    def pytest_runtest_logfinish(self, nodeid):
        self._running.discard(nodeid)

    def pytest_terminal_summary(self, terminalreporter):
        for test_id in sorted(self._running):
            terminalreporter.write_line(f"cut off: {test_id}", yellow=True)

    def _end(self, session):
        # A process may start another one before it is killed.
        killed = {psutil.Process()}
        while remaining := self._find_processes() - killed:
            for process in remaining:
                with suppress(psutil.NoSuchProcess):
                    process.kill()
            killed |= remaining

        # The tests of full disks mount small ones.
        temporary = session.config._tmp_path_factory.getbasetemp()
        for disk in psutil.disk_partitions(all=True):
            if temporary in Path(disk.mountpoint).parents:
                subprocess.run(["umount", "--lazy", disk.mountpoint], check=True)

        exit_code = pytest.ExitCode.TESTS_FAILED if session.testsfailed else pytest.ExitCode.OK
        pytest.exit(f"the budget of {self._seconds} s is used up", exit_code)

    def _find_processes(self):
        found = set(psutil.Process().children(recursive=True))
        for process in psutil.process_iter():
            with suppress(psutil.Error):
                if self._mark in process.environ():
                    found.add(process)
        return found
