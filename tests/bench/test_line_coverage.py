import sys

import pytest

from bench.project.line_coverage import measure_coverage

pytestmark = [pytest.mark.linux, pytest.mark.long]

MODULE = '''\
"""A docstring."""
from __future__ import annotations
import os
from typing import TYPE_CHECKING
if TYPE_CHECKING:
    import decimal
def run(kill):
    """Another one."""
    if kill:
        os.kill(os.getpid(), 9)
    else:
        print(__doc__)
def unused():
    return 1
'''


def test_a_killed_process_without_an_environment_counts(tmp_path):
    (tmp_path / "fedcore").mkdir()
    (tmp_path / "fedcore/module.py").write_text(MODULE)
    script = (
        "from fedcore import module; assert module.__doc__ and module.run.__doc__; module.run(True)"
    )
    found = measure_coverage(tmp_path, ["env", "-i", sys.executable, "-S", "-c", script])
    assert (found["exit_code"], found["statements"], found["covered_percent"]) == (-9, 9, 77.78)
    assert found["missed"] == {"fedcore/module.py": [12, 14]}
    assert not list(tmp_path.rglob("*.pyc"))
