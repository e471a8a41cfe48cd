"""Run today's commands on an example, and see what they change."""

from support import warm
from support.coordinator import FEDCORE
from support.limits import HANG_SECONDS


def fedcore(folder, *words, exit_code=0):
    """Run a command in a folder, and return what it has printed, on one line."""
    done = warm.run(
        [FEDCORE, *words], cwd=folder, capture_output=True, text=True, timeout=HANG_SECONDS
    )
    said = " ".join((done.stdout + done.stderr).split())
    assert done.returncode == exit_code, said
    return said


def read_files(folder):
    """Return the content of all files in a folder, by their relative paths."""
    paths = sorted(path for path in folder.rglob("*") if path.is_file())
    return {path.relative_to(folder).as_posix(): path.read_bytes() for path in paths}
