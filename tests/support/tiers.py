"""Keep `make test` fast: a test that starts FedCore or Python in another process must have a marker that says so."""

import sys
from pathlib import Path

import pytest

from fedcore.process.launcher import Launcher

TIERS = ("smoke", "slow", "long", "examples", "apiserver", "e2e")
_PROGRAMS = str(Path(sys.executable).parent)
_started = []


def pytest_configure():
    sys.addaudithook(_note_subprocess)
    start = Launcher.start
    Launcher.start = lambda launcher, command: _started.append(command.module) or start(launcher, command)


def _note_subprocess(event, arguments):
    if event == "subprocess.Popen" and str(arguments[0]).startswith(_PROGRAMS):
        _started.append(arguments[0])


@pytest.fixture(autouse=True)
def _check_tier(request):
    yield
    started, _started[:] = [*_started], []
    if started and not any(map(request.node.get_closest_marker, TIERS)):
        pytest.fail(f"this test starts a process ({started[0]}); mark it slow, or check the same in one process", pytrace=False)
