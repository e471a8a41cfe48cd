"""Keep `make test` fast: a test that starts FedCore, Python or an optional program must have a
marker that says so.

PYTEST_DONT_REWRITE: other helpers import this plugin before pytest loads it.
"""

import sys
from pathlib import Path

import pytest

from fedcore._util.process.launcher import Launcher

TIERS = ("smoke", "slow", "long", "seeds", "examples", "apiserver", "e2e")
_PROGRAMS = str(Path(sys.executable).parent)
started = []
"""What the current test and its fixtures have started."""


def slow_except(values, quick):
    """Return parameters for a test, of which `make test` runs only those in ``quick``."""
    return [
        pytest.param(value, marks=[] if value in quick else [pytest.mark.slow]) for value in values
    ]


def pytest_configure():
    sys.addaudithook(_note_subprocess)
    start = Launcher.start
    Launcher.start = lambda launcher, command: (
        started.append(command.module) or start(launcher, command)
    )


def _note_subprocess(event, arguments):
    if event == "subprocess.Popen" and str(arguments[0]).startswith(_PROGRAMS):
        if any(str(word).startswith("--parent-fd") for word in arguments[1]):
            return  # a fresh process, which checks its own tests
        started.append(arguments[0])


@pytest.fixture(autouse=True)
def _check_tier(request):
    yield
    found, started[:] = [*started], []
    if found and not any(map(request.node.get_closest_marker, TIERS)):
        pytest.fail(
            (
                f"this test starts a process ({found[0]}); mark it slow, or check the same in one "
                "process"
            ),
            pytrace=False,
        )
