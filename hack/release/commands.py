"""What building and publishing a release share."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
DIST = ROOT / "dist"
LOCK = f"--constraint={ROOT / 'requirements.lock'}"


class ReleaseError(Exception):
    """A step has failed. The message says which."""


def require_programs(*programs: str) -> None:
    """Raise `ReleaseError` unless all of these are installed."""
    if missing := [program for program in programs if not shutil.which(program)]:
        raise ReleaseError(f"not installed: {', '.join(missing)}")


def run(*command: str | Path) -> None:
    """Run a program, and raise `ReleaseError` if it fails."""
    words = [str(word) for word in command]
    exit_code = subprocess.run(words, check=False).returncode
    if exit_code != 0:
        raise ReleaseError(f"`{' '.join(words)}` ended with {exit_code}")
