"""On a node that shares everything with the site, only the sandbox keeps the code from it."""

import pytest

from support.escapes import check_escapes
from tests.studies.sandbox.test_escapes import TASK

pytestmark = [pytest.mark.long, pytest.mark.linux]


def test_code_on_a_node_reaches_no_key_and_no_other_dataset(tmp_path, slurm, monkeypatch):
    for name, value in slurm.variables.items():
        monkeypatch.setenv(name, value)
    launcher = {"command": ["srun"], "folder": str(tmp_path)}
    check_escapes(tmp_path, {}, {"task.py": TASK}, {}, launcher=launcher)
