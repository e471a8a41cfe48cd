"""Jobs with the same ``generateName``: their names, and which of them ``--keep-jobs`` deletes.

tests/e2e/test_retraining.py runs a series on a cluster.
"""

import re

import pytest

from fedcore.jobs.kubernetes.series import find_surplus
from fedcore.spec.loading import load_job
from support.fedjob_objects import VALID, ago, job, snapshot
from tests.cluster.places import REPOSITORY
from tests.jobs.kubernetes.test_submit import dry_run, objects

EXAMPLE = REPOSITORY / "examples/retraining/job.yaml"


def ended(name, kind, created, completed, **status):
    raw = job(VALID, (kind, "True", "Completed", ""), completionTime=ago(completed), **status)
    raw["metadata"] |= {"name": name, "creationTimestamp": ago(created)}
    return snapshot(raw)


def series(outcomes):
    """Return jobs a, b, c and so on, each of which has succeeded (+) or failed (-)."""
    kinds = {"+": "Complete", "-": "Failed"}
    return [
        ended(chr(ord("a") + position), kinds[outcome], 900 - 10 * position, 895 - 10 * position)
        for position, outcome in enumerate(outcomes)
    ]


@pytest.mark.parametrize(
    ("outcomes", "keep", "start", "surplus"),
    [
        ("++++", 2, "job:a*", "ab"),
        ("++", 5, None, ""),
        ("++---", 2, None, "ac"),
        ("++-", 0, None, "ac"),
        ("---", 0, None, "abc"),
        ("+++", 0, "job:a/best", "b"),
    ],
)
def test_the_newest_jobs_the_last_success_and_the_start_model_stay(outcomes, keep, start, surplus):
    assert find_surplus(series(outcomes)[::-1], keep, start) == list(surplus)


def test_a_resumed_job_can_be_the_last_success():
    earlier = [ended("a", "Complete", 900, 10), ended("b", "Complete", 800, 700)]
    assert find_surplus(earlier, 0, None) == ["b"]


def test_a_job_that_only_evaluates_does_not_replace_the_last_good_model():
    evaluation = ended("c", "Complete", 700, 600, summary={"rounds": 0})
    assert find_surplus([*series("++"), evaluation], 0, None) == ["a"]


def test_each_submission_gets_another_name_and_its_own_files():
    names = set()
    for _ in range(2):
        (config_map,), submitted = objects(EXAMPLE)
        name = submitted["metadata"]["name"]
        assert re.fullmatch("weekly-[a-z0-9]{5}", name)
        assert config_map["metadata"]["name"].startswith(f"{name}-project-")
        names.add(name)
    assert len(names) == 2


def test_a_name_wins_and_a_local_run_needs_no_suffix():
    assert objects(EXAMPLE, "--set=metadata.name=weekly")[1]["metadata"]["name"] == "weekly"
    assert load_job(EXAMPLE).name == "weekly"


def test_a_long_prefix_is_shortened_and_an_invalid_one_is_refused():
    _, submitted = objects(EXAMPLE, f"--set=metadata.generateName={'a' * 45}")
    assert len(submitted["metadata"]["name"]) == 45
    assert "invalid job name" in dry_run(EXAMPLE, "--set=metadata.generateName=A-", code=2).stderr
