import subprocess
import sys

import pytest

from support.limits import HANG_SECONDS
from support.waiting import eventually

pytestmark = [pytest.mark.apiserver, pytest.mark.long]


STARTER = """
import sys, pathlib
from tests.cluster.apiserver import apiserver
with apiserver(pathlib.Path(sys.argv[1])):
    print("up", flush=True)
    sys.stdin.read()
"""


@pytest.mark.parametrize(
    "ending", [pytest.param("closed", id="closed"), pytest.param("killed", id="its owner killed")]
)
def test_no_process_outlives_the_owner(ending, tmp_path, apiserver):
    folder = tmp_path / "apiserver"
    command = [sys.executable, "-c", STARTER, str(folder)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as starter:
        assert starter.stdout.readline() == b"up\n"
        assert len(_using(folder)) >= 3
        if ending == "closed":
            starter.stdin.close()
        else:
            starter.kill()
        starter.wait(timeout=HANG_SECONDS)
    eventually(lambda: not _using(folder), "all processes to end")


def _using(folder):
    found = subprocess.run(
        ["pgrep", "--full", "--", f"={folder}/"], capture_output=True, text=True
    ).stdout.split()
    return [int(pid) for pid in found]
