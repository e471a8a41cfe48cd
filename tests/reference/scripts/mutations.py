"""Measure how much the random scripts detect: ``python -m tests.reference.scripts.mutations`` puts
former bugs back, one at a time.

Each bug goes into a temporary copy of the package, and the scripts of regressions.py run until one
of them differs from the reference. Random jobs of tests/reference/local_round follow, which are
late by steps, or are interrupted within an epoch.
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
        (f"{_SCRIPTS}/script_side/schedules.py", "if plan == self.plan:", "if True:")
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
    "the generator of a script's own sampler is not restored": [
        (
            f"{_SCRIPTS}/script_side/loaders.py",
            "filter(is_generator, attributes.values())",
            'filter(None, [attributes.get("generator")])',
        )
    ],
    "the saved learning rate beats an edited one": [
        (f"{_SCRIPTS}/script_side/state.py", "if settings is not None:", "if False:")
    ],
    "batches without a length save no checkpoint": [
        (
            "tasks/local_round.py",
            "step += 1\n        self._report()",
            "step += 1\n        if self.stops_within_epochs:\n            self._report()",
        )
    ],
    "a late script loads only when it has its next order": [
        ("worker/pipeline.py", "self._reload(order.round)", "pass")
    ],
    "a script that has been loading begins in the middle of a round": [
        ("engine/late_starts.py", "if not _restarts_when_late(state.spec) or", "if True or")
    ],
}
"""For each bug, its replacements: the file, the correct text, and the wrong one."""
_FIRST_DIFFERENCE = """
import pathlib, tempfile
from tests.reference.local_round import compare, interrupted, ways
from tests.reference.scripts.compare import check
from tests.reference.scripts.regressions import REVEALING

def run_all(new_folder):
    for script, scenario in REVEALING:
        yield f"seed {scenario.seed}"
        check(script, scenario)
    for seed in range(4):
        yield f"late job {seed}"
        compare.check(*ways.draw_late("script", seed), new_folder())
    for seed in range(20):
        yield f"interrupted job {seed}"
        text, spec, fraction = interrupted.draw_job("script", seed)
        interrupted.assert_same_bytes(new_folder(), text, spec, seed, fraction)

try:
    for job in run_all(lambda here=pathlib.Path.cwd(): pathlib.Path(tempfile.mkdtemp(dir=here))):
        pass
except AssertionError as error:
    print(f"{job}: {' '.join(str(error).split())[:100]}")
"""


def find(bug):
    """Return the first difference that the random scripts show with a bug, or an empty string."""
    return run_mutated(MUTATIONS[bug], _FIRST_DIFFERENCE).strip()


if __name__ == "__main__":
    sys.exit(report(MUTATIONS, find))
