"""Fixtures and settings for all tests."""

import atexit
import faulthandler
import fcntl
import gc
import os
import signal
import sys
import threading
import traceback
from collections import Counter
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path

import pytest
import pytest_timeout
from hypothesis import settings

from fedcore._util.process.launcher import importing, limit_threads
from support.limits import HANG_SECONDS
from support.programs import ON_LINUX
from tests.slices.groups import group_of

# Idle threads of numerical libraries spin, on cores that other tests need.
limit_threads(os.environ)
pytest_plugins = [
    "tests.cluster.fixtures",
    "support.short_runs",
    "support.environment",
    "support.extension",
    "support.fresh_process",
    "tests.slices.plugin",
]
# Its control, xgboost-cpu, is installed only on Linux.
collect_ignore = [] if ON_LINUX else ["studies/analyses/test_boosting.py"]
# These import packages that only the environment of the marker `examples` has.
if find_spec("nnunetv2") is None:
    collect_ignore_glob = ["examples/test_imaging_monai.py", "examples/test_imaging_nnunet*.py"]

settings.register_profile("fedcore", deadline=None)  # a busy machine is no error
settings.load_profile("fedcore")


def pytest_configure():
    """Reset SIGINT and SIGHUP, which a shell's background and nohup ignore: processes that tests
    start would inherit that.
    """
    for number in (signal.SIGINT, signal.SIGHUP):
        if signal.getsignal(number) is signal.SIG_IGN:
            signal.signal(number, lambda *_: None)


def pytest_sessionstart(session):
    """Print the stacks of a hung test to stderr, because a parallel process's stdout is lost."""
    is_parallel = hasattr(session.config, "workerinput")
    if is_parallel:
        pytest_timeout.dump_stacks = _dump_stacks


def _dump_stacks(_terminal):
    """Print all stacks, and then one line on where the test is, since a log may be cut short."""
    faulthandler.dump_traceback(sys.__stderr__)
    frame = sys._current_frames()[threading.main_thread().ident]
    calls = [call for call in traceback.extract_stack(frame) if _is_ours(Path(call.filename))]
    places = [f"{Path(call.filename).name}:{call.lineno}" for call in calls]
    print("the test hangs in", " > ".join(places), file=sys.__stderr__, flush=True)


def _is_ours(file):
    return file.is_relative_to(Path(__file__).parents[1]) and "site-packages" not in file.parts


SLOW_FILES = (
    "installations/",
    "stored/",
    "studies/fuzzing/",
    "faults/",
    "reference/",
    "integrations/",
    "jobs/local/",
)
"""Parallel runs begin with these, so that no process is left alone with one of them at the end."""


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    if not ON_LINUX:
        for item in items:
            if item.get_closest_marker("linux"):
                item.add_marker(pytest.mark.skip(reason="they need Linux"))
    is_parallel = hasattr(config, "workerinput")
    if is_parallel:
        items.sort(key=_position_in_parallel_run)


def _position_in_parallel_run(item):
    # Tests on an API server mostly wait. At the end, they would leave the processors idle.
    if "apiserver" in item.fixturenames:
        return -1
    for position, start in enumerate(SLOW_FILES):
        if item.nodeid.startswith(f"tests/{start}"):
            return position
    return len(SLOW_FILES) + 1


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Hide the collected tests and their imports from the garbage collector, which would scan them
    thousands of times.

    Also keep their bytecode in spite of PYTHONDONTWRITEBYTECODE: rewriting the assertions takes a
    third of the collection.
    """
    with importing(), pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "dont_write_bytecode", False)
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    """Let parallel processes take turns at a file, so that the first rewrites its assertions and
    the others find the bytecode.
    """
    if not isinstance(collector, pytest.Module):
        return (yield)
    with collector.path.open("rb") as file:
        with suppress(OSError):  # NFS locks only files that are open for writing
            fcntl.flock(file, fcntl.LOCK_EX)
        return (yield)


def pytest_unconfigure():
    """Look for unclosed resources among all objects once, and hide the survivors from pytest, which
    would scan them five more times.
    """
    gc.unfreeze()
    gc.collect()
    gc.freeze()
    atexit.register(gc.unfreeze)  # or Triton would report its frozen objects as leaks


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_terminal_summary(terminalreporter):
    """Print at the very end which tests are close to their time limit, and what was left out."""
    yield
    for report in terminalreporter.stats.get("passed", ()):
        may_take_long = group_of(report.keywords) not in ("unmarked", "integration")
        if report.duration > HANG_SECONDS / 5 and not may_take_long:
            terminalreporter.write_line(
                f"make this test cheaper: {report.nodeid} took {report.duration:.0f} s", yellow=True
            )
    skipped = terminalreporter.stats.get("skipped", ())
    reasons = Counter(
        str(report.longrepr[2]).removeprefix("Skipped: ")
        for report in skipped
        if isinstance(report.longrepr, tuple)
    )
    for reason, count in reasons.most_common():
        terminalreporter.write_line(f"left out: {count} tests, because {reason}", yellow=True)
