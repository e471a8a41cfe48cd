"""Measure how much the random scripts detect: ``python -m tests.reference.scripts.mutations`` puts
former bugs back, one at a time.

Each bug goes into a temporary copy of the package, and the scripts of ``make test`` run until one
of them differs from the reference.
"""

import sys

from tests.support.mutations import report, run_mutated

_SCRIPTS = "integrations/scripts"
_LOOP = f"{_SCRIPTS}/script_side/loop.py"
MUTATIONS = {
    "a straggler's fraction is that of a later epoch": [
        (
            "tasks/local_round.py",
            "self.position.epoch - self._first_epoch)",
            "self.position.epoch - self._first_epoch + 0.5)",
        )
    ],
    "a straggler's update is averaged like a full one": [
        ("protocol/weighting.py", " / math.sqrt(self.fraction(report))", "")
    ],
    "a straggler's schedule counts only its own epochs": [
        (
            _LOOP,
            "self.schedules.fast_forward(start, end)",
            "pass",
        )
    ],
    "a continued run restores the old length of a schedule": [
        (f"{_SCRIPTS}/script_side/schedules.py", "if plan == self._plan:", "if True:")
    ],
    "the state at the end of a paused epoch is not saved": [
        (f"{_SCRIPTS}/worker_side/task.py", "self._states.amend(script.states)", "pass")
    ],
    "requires_grad is not restored": [
        (
            f"{_SCRIPTS}/script_side/torch_model.py",
            "parameter.requires_grad = requires_grad",
            "pass",
        )
    ],
    "accumulated gradients are cleared between rounds": [
        (f"{_SCRIPTS}/script_side/optimizers.py", "gradient.to(parameter.device)", "None")
    ],
    "a batch sampler counts the whole dataset": [
        (
            f"{_SCRIPTS}/script_side/loaders.py",
            "if is_stream or",
            "if not loader.batch_size or",
        )
    ],
    "the generator of a batch sampler is not restored": [
        (
            f"{_SCRIPTS}/script_side/loaders.py",
            "for part in (*samplers, ",
            "for part in (loader.sampler, ",
        )
    ],
}
"""For each bug, its replacements: the file, the correct text, and the wrong one."""
_FIRST_DIFFERENCE = """
from tests.reference.scripts.compare import check
from tests.reference.scripts.regressions import REVEALING
for script, scenario in REVEALING:
    try:
        check(script, scenario)
    except AssertionError as error:
        print(f"seed {scenario.seed}: {' '.join(str(error).split())[:100]}")
        break
"""


def find(bug):
    """Return the first difference that the random scripts show with a bug, or an empty string."""
    return run_mutated(MUTATIONS[bug], _FIRST_DIFFERENCE).strip()


if __name__ == "__main__":
    sys.exit(report(MUTATIONS, find))
