"""The story of tests/jobs/contract on a real cluster, with the stock images."""

import pytest

from tests.e2e.jobs import Job
from tests.jobs.contract.story import USERS, WORKERS, Venue, tell_story

pytestmark = pytest.mark.e2e


def workers_with(variable, value):
    container = {"name": "worker", "env": [{"name": variable, "value": value}]}
    return {"workers": {"replicas": WORKERS, "template": {"spec": {"containers": [container]}}}}


@pytest.mark.parametrize("user", USERS)
def test_on_a_cluster(user, operator, cluster, namespace, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, value in cluster.environment().items():
        monkeypatch.setenv(name, value)
    job = Job(cluster, namespace, "story")
    venue = Venue(
        "kubernetes",
        namespace,
        spec=workers_with("FEDCORE_DRAIN_SECONDS", "1"),  # a held worker cannot finish its round
        # Pods cannot see this machine's files, but those of a stopped job can be changed.
        release=lambda: job.patch(workers_with("RELEASED", "yes")),
    )
    tell_story(venue, user(venue))
