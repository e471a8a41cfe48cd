"""Lightning behind a real Slurm, with a wait in the queue and a time limit shorter than a round."""

from pathlib import Path

import pytest

from fedcore_studies.federation.offers import IN_QUEUE
from support.waiting import eventually
from tests.studies.slurm.conftest import federate, slurm  # noqa: F401 - fixtures

pytestmark = [pytest.mark.studies, pytest.mark.examples, pytest.mark.linux]

_SCRIPT = (Path(__file__).parents[2] / "bench/outages/train_lightning.py").read_text()
_STEPS = 120


def describe_job(step_seconds):
    script = {"path": "train.py", "args": ["{data}", str(step_seconds)]}
    return {"rounds": 2, "task": {"script": script}}


@pytest.mark.timeout(1500)
@pytest.mark.parametrize("is_confined", [True, False])
def test_the_model_is_that_of_the_job_without_slurm(federate, slurm, is_confined):  # noqa: F811
    # A round takes 72 s, and Slurm's shortest time limit is a minute.
    federation = federate(slurm, describe_job(0.6), {"train.py": _SCRIPT})
    federation.configure("--partition=short", "--time=1", sandbox={"enabled": is_confined})
    federation.begin()
    eventually(lambda: "took a step" in federation.worker_log())
    slurm.hold_queue()
    eventually(lambda: IN_QUEUE in federation.why())
    slurm.hold_queue(is_held=False)
    model = federation.finish()
    federation.await_no_allocation()
    federation.close()

    log = federation.worker_log()
    assert log.count("training_resumed") >= 2
    assert log.count("took a step") == 2 * _STEPS
    assert (federation.audit("failed"), len(federation.audit("joined"))) == ([], 1)
    control = federate(None, describe_job(0), {"train.py": _SCRIPT})
    control.begin()
    assert model == control.finish()
