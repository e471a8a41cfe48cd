"""Code cannot keep its files, and so copies of records, from being deleted."""

import subprocess
import sys

import pytest

from support.programs import program

pytestmark = [pytest.mark.integration, pytest.mark.linux]

PLANT_AND_DISCARD = """
import os, sys
from pathlib import Path
from fedcore._util.files.guarded_path import GuardedPath

root = Path.cwd()
for _ in range({depth}):
    os.mkdir("trial")
    os.chdir("trial")
Path("rows").touch()
Path("link").symlink_to(root / "other")
os.chmod(".", {mode})
sys.setrecursionlimit(100)
(GuardedPath(root) / "trial").discard()
"""


@pytest.mark.parametrize(("depth", "mode"), [(1, 0), (3, 0), (3, 0o500), (150, 0o700)])
def test_closed_and_deep_folders_are_deleted(tmp_path, depth, mode):
    (tmp_path / "other/kept").mkdir(parents=True)
    # Permissions would not stop root.
    unprivileged = [program("bwrap"), "--unshare-user", "--cap-drop", "ALL", "--dev-bind", "/", "/"]
    code = PLANT_AND_DISCARD.format(depth=depth, mode=mode)
    subprocess.run([*unprivileged, sys.executable, "-c", code], cwd=tmp_path, check=True)
    assert not (tmp_path / "trial").exists()
    assert (tmp_path / "other/kept").exists()
