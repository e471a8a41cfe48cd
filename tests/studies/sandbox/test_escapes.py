"""Code at a real site tries to leave its sandbox: at import, in the trial and in training."""

import pytest

from support.escapes import check_escapes

pytestmark = [pytest.mark.integration, pytest.mark.linux]

TASK = """
import numpy as np
from escape_attempts import try_all
from fedcore.tasks import Trained

try_all("import")

class task:
    def __init__(self, context):
        pass

    def samples(self):
        return 120

    def initial_weights(self, seed):
        return {"w": np.zeros(1)}

    def train(self, weights, work):
        try_all("training")
        return Trained({"w": weights["w"] + 1}, 120)
"""
_SCRIPT = """
import numpy as np, fedcore
from escape_attempts import try_all

try_all("import")
model = {"w": np.zeros(1)}
for epoch in fedcore.epochs(1, model, samples=120):
    try_all("training")
    model["w"] += 1
"""


@pytest.mark.parametrize("enabled", [True, False])
def test_a_task_gets_out_only_without_the_sandbox(tmp_path, enabled):
    # The site's files must stay hidden even inside a folder that code may read.
    sandbox = {"enabled": enabled, "read": [str(tmp_path)]}
    check_escapes(tmp_path, {}, {"task.py": TASK}, sandbox)


@pytest.mark.parametrize("enabled", [True, False])
def test_a_script_gets_out_only_without_the_sandbox(tmp_path, enabled):
    spec = {"task": {"script": {"path": "train.py"}}}
    check_escapes(tmp_path, spec, {"train.py": _SCRIPT}, {"enabled": enabled})
