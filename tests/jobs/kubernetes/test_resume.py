"""What ``kubectl fedjob resume`` changes in a job."""

import pytest

from fedcore.jobs.kubernetes.errors import CommandError
from fedcore.jobs.kubernetes.resume import spec_changes
from support.fedjob_objects import VALID, job, snapshot

FAILED = ("Failed", "True", "QuorumLost", "")
COMPLETE = ("Complete", "True", "Completed", "")


@pytest.mark.parametrize(
    ("raw", "rounds", "changes"),
    [
        (job(FAILED), None, {"resumeCount": 1}),
        (job(FAILED, observedResumeCount=4), 99, {"resumeCount": 5, "rounds": 99}),
        (job(("Complete", "True", "TargetReached", "")), None, {"resumeCount": 1}),
        (job(COMPLETE), 99, {"rounds": 99}),
        (job(VALID, spec={"suspend": True}), None, {"suspend": False}),
    ],
)
def test_changes(raw, rounds, changes):
    assert spec_changes(snapshot(raw), rounds) == changes


@pytest.mark.parametrize(
    ("raw", "rounds", "words"),
    [
        (job(COMPLETE), None, "pass --rounds"),
        (job(FAILED), 1, "only be increased"),
        (job(VALID), None, "not ended"),
    ],
)
def test_refusals(raw, rounds, words):
    with pytest.raises(CommandError, match=words):
        spec_changes(snapshot(raw), rounds)
