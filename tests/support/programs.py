"""Programs beside Python that some tests start."""

from __future__ import annotations

import fcntl
import os
import shutil
from typing import NoReturn

import pytest

ON_LINUX = hasattr(fcntl, "F_SETLEASE")
"""Also false under support/without_linux."""


def program(name: str) -> str:
    """Return the path of a program. Without it the test is skipped; with CI set it fails."""
    return (
        shutil.which(name)
        or shutil.which(name, path="/usr/sbin")
        or leave_out(f"{name} is not installed (tests/install_programs.sh)")
    )


def leave_out(reason: str) -> NoReturn:
    """Skip the running test, or fail it if CI is set: there, nothing may be left out."""
    if os.environ.get("CI"):
        pytest.fail(f"{reason}, and CI is set", pytrace=False)
    pytest.skip(reason)
