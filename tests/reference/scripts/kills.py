"""Kill random scripts at random steps, and compare their bytes with those of an undisturbed run.

``python -m tests.reference.scripts.kills START STOP`` counts the outcomes of these seeds.
"""

import random
import sys
import tempfile
from collections import Counter
from pathlib import Path

from fedcore.client.errors import WorkerExitError
from tests.reference.local_round.interrupted import Faults, run_worker
from tests.reference.scripts.idioms import draw, write


def draw_job(seed):
    """Return a script that goes through `fedcore.batches`, and a job by epochs or by steps."""
    rng = random.Random(f"kills {seed}")
    idioms = draw(seed)[0].idioms
    idioms["batches"] = rng.choice(["with a length", "without a length"])
    spec = {"rounds": 3, "workers.replicas": 1, "workload.epochs": 2}
    spec |= {"task.script.path": "train.py", "task.script.args": ["1", "20"]}
    if idioms["loop"] in {"count", "from one", "iterable"} and rng.random() < 0.5:
        del spec["workload.epochs"]
        spec["workload.steps"] = 3
    return write(idioms), spec


def check_interrupted(seed):
    """Return whether a script has had the same bytes, or has stopped; or raise `AssertionError`."""
    script, spec = draw_job(seed)
    with tempfile.TemporaryDirectory() as name:
        whole = run_worker(Path(name, "whole"), script.text(), spec, Faults())
        try:
            disturbed = run_worker(Path(name, "disturbed"), script.text(), spec, Faults(seed))
        except WorkerExitError as error:
            refusal = error.status.message
        else:
            refusal = ""
    if refusal:
        assert "in its variable ticks cannot be put back" in refusal, f"seed {seed}: {refusal}"
        return "stopped"
    assert disturbed.model == whole.model, f"seed {seed}: another model\n{script.text()}\n{spec}"
    for report, expected in zip(disturbed.reports, whole.reports, strict=True):
        assert (report.samples, report.train_loss) == (expected.samples, expected.train_loss), seed
    return "the same bytes"


if __name__ == "__main__":
    print(dict(Counter(map(check_interrupted, range(*map(int, sys.argv[1:]))))))
