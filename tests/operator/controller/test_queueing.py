"""Admission by quorum, in the cluster model.

The test plays the scheduler; tests/e2e/test_gang_scheduling.py has the real one.
"""

import json
from datetime import timedelta

import pytest

from fedcore.jobs.kubernetes.snapshot import take_snapshot
from fedcore_operator.api.conditions import condition
from fedcore_operator.api.names import POD_GROUP_LABEL
from fedcore_operator.resources.pod_group import RETRY_SECONDS
from support.cluster_model import Cluster, Operator
from support.fedjob_objects import why
from support.operator_objects import GANG_SETTINGS, SETTINGS, make_spec

WORKERS = [f"worker-{index}-1" for index in range(4)]
SITES = {"security.secureAggregation.mode": "off"}


class Queue:
    """A job of four workers with a quorum of three, after its first reconciles."""

    def __init__(self, changes=None, settings=GANG_SETTINGS, labels=None):
        self.cluster = Cluster(
            make_spec(changes).model_dump(mode="json", by_alias=True, exclude_unset=True)
        )
        self.cluster.settings = settings
        self.cluster.job["metadata"]["labels"] = labels or {}
        self.operator = Operator(self.cluster)
        self.operator.settle()

    def pod(self, name):
        return self.cluster.pods[f"mnist-{name}"]

    def bind(self, *names):
        for name in names:
            self.pod(name)["status"]["conditions"] = [{"type": "PodScheduled", "status": "True"}]
        return self.settle()

    def edit(self, change):
        self.cluster.edit(change)
        return self.settle()

    def settle(self, after_seconds=0):
        self.cluster.now += timedelta(seconds=after_seconds)
        self.operator.settle()
        return self.cluster.status

    def group(self, name):
        return self.pod(name)["metadata"]["labels"].get(POD_GROUP_LABEL)

    def minimum(self, name):
        return self.cluster.objects["PodGroup", self.group(name)]["spec"]["minMember"]

    @property
    def pods(self):
        return sorted(name.removeprefix("mnist-") for name in self.cluster.pods)


def test_the_coordinator_is_created_when_a_quorum_has_nodes():
    job = Queue()
    assert (job.cluster.status.phase, job.pods, job.minimum("worker-0-1")) == ("Queued", WORKERS, 3)
    assert {job.pod(name)["spec"]["schedulerName"] for name in WORKERS} == {"gang"}
    assert (job.bind(*WORKERS[:3]).phase, job.pods) == ("Starting", ["coordinator-1", *WORKERS])
    assert "schedulerName" not in job.pod("coordinator-1")["spec"]
    assert [event.reason for event in job.operator.events] == ["Queued", "Admitted", "Started"]


def test_a_gang_that_gets_only_some_of_its_nodes_does_not_hold_them_for_ever():
    job = Queue({"startupDeadlineSeconds": 100})
    assert job.bind(WORKERS[0]).phase == "Starting"
    status = job.settle(after_seconds=101)
    assert (status.ending or condition(status, "Failed")).reason == "StartupDeadlineExceeded"


def test_the_status_quotes_the_scheduler():
    job = Queue()
    job.pod("worker-1-1")["status"]["conditions"] = [
        {"type": "PodScheduled", "status": "False", "message": "Insufficient nvidia.com/gpu"}
    ]
    assert [(problem.reason, problem.detail) for problem in job.settle().problems] == [
        ("Queued", "gang has yet to find room for 3 workers at once"),
        ("Unschedulable", "worker-1: Insufficient nvidia.com/gpu"),
    ]


def test_a_queued_job_has_no_deadline_and_may_lack_its_scheduler():
    job = Queue()
    assert (job.settle().reason, job.settle().deadline) == ("Queued", None)
    assert job.settle(after_seconds=90).reason == "NoScheduler"
    text = why(take_snapshot(job.cluster.job), job.cluster.now)
    assert text.startswith("Job mnist has been queued for 90 s. No scheduler has looked at")


@pytest.mark.parametrize(
    ("field", "reason"),
    [
        ("startupDeadlineSeconds", "StartupDeadlineExceeded"),
        ("activeDeadlineSeconds", "DeadlineExceeded"),
    ],
)
def test_deadlines_start_with_the_admission(field, reason):
    job = Queue({field: 100})
    assert job.settle(after_seconds=86_400).phase == "Queued"
    job.bind(*WORKERS)
    assert job.settle(after_seconds=99).phase == "Starting"
    assert condition(job.settle(after_seconds=1), "Failed").reason == reason


def test_an_evaluator_is_not_in_the_gang_and_waits_for_its_admission():
    job = Queue({"workers.evaluators": 1, "quorum.percent": 100})
    assert (job.pods, job.minimum("worker-0-1")) == (WORKERS[:3], 3)
    job.bind(*WORKERS[:3])
    assert (job.group("worker-3-1"), job.pod("worker-3-1")["spec"]["schedulerName"]) == (
        None,
        "gang",
    )


def test_sites_lower_the_minimum_and_are_offered_the_job_after_its_admission():
    job = Queue({**SITES, "workers.sites": [{"name": "bank", "indexes": "2-3"}]})
    assert (job.minimum("worker-0-1"), job.cluster.status.coordinator.public_key) == (1, "")
    assert job.bind("worker-1-1").coordinator.public_key


@pytest.mark.parametrize(
    ("changes", "settings"),
    [
        pytest.param({}, SETTINGS, id="there is no gang scheduler"),
        pytest.param(
            {**SITES, "workers.sites": [{"name": "bank", "indexes": "1-3"}]},
            GANG_SETTINGS,
            id="the sites are a quorum",
        ),
        pytest.param(
            {"workers.template": {"spec": {"schedulerName": "mine"}}},
            GANG_SETTINGS,
            id="the job names its scheduler",
        ),
    ],
)
def test_a_job_without_a_gang_starts_at_once(changes, settings):
    job = Queue(changes, settings)
    assert (
        job.cluster.status.phase,
        condition(job.cluster.status, "Queued"),
        job.group("worker-0-1"),
    ) == ("Starting", None, None)
    assert "PodGroup" not in {kind for kind, _ in job.cluster.objects}


def test_a_replacement_joins_the_group_and_the_job_stays_admitted():
    job = Queue()
    group = job.group("worker-0-1")
    job.bind(*WORKERS[:3])
    job.cluster.remove_pod(job.pod("worker-0-1"))
    assert (job.settle().phase, job.group("worker-0-2")) == ("Starting", group)


def test_the_group_keeps_changing_while_a_member_waits_for_a_node():
    """Only a change of the group makes the scheduler try again with pods that its plugin has
    rejected.
    """
    job = Queue()

    def versions():
        seen = set()
        for _ in range(3):
            job.settle(after_seconds=RETRY_SECONDS)
            seen.add(json.dumps(job.cluster.objects["PodGroup", job.group("worker-1-1")]))
        return len(seen)

    assert versions() == 3
    job.bind(*WORKERS)
    assert versions() == 1
    job.cluster.remove_pod(job.pod("worker-0-1"))
    job.settle()
    assert versions() == 3


def test_workers_that_ended_before_the_operator_saw_them_were_admitted():
    job = Queue()
    for name in WORKERS[:3]:
        job.cluster.exit_pod(job.pod(name), 4)
    assert condition(job.settle(), "Queued").reason == "Admitted"


def test_the_minimum_follows_scaling():
    job = Queue()
    job.edit(lambda spec: spec["workers"].update(replicas=8))
    assert job.minimum("worker-7-1") == 6
    job.edit(lambda spec: spec["workers"].update(replicas=2))
    assert (job.minimum("worker-0-1"), job.bind(*WORKERS[:2]).phase) == (2, "Starting")


def test_a_job_that_is_scaled_down_to_its_sites_leaves_the_queue():
    job = Queue({**SITES, "workers.sites": [{"name": "bank", "indexes": "0"}]})
    assert job.cluster.status.phase == "Queued"
    job.edit(lambda spec: spec["workers"].update(replicas=1))
    assert job.pods == ["coordinator-1"]


def test_a_job_that_resumes_or_continues_is_queued_again_in_a_new_group():
    job = Queue()
    groups = {job.group("worker-0-1")}
    job.bind(*WORKERS)
    status = job.edit(lambda spec: spec.update(suspend=True))
    assert (status.phase, condition(status, "Queued"), job.pods) == ("Suspended", None, [])
    assert job.edit(lambda spec: spec.update(suspend=False)).phase == "Queued"
    groups.add(job.group("worker-0-2"))
    job.bind(*job.pods)
    job.cluster.exit_pod(
        job.pod("coordinator-2"),
        0,
        json.dumps({"schema": 1, "final": True, "reason": "Completed", "rounds": 20}),
    )
    assert job.settle().phase == "Succeeded"
    assert job.edit(lambda spec: spec.update(rounds=30)).phase == "Queued"
    assert len({*groups, job.group("worker-0-3")}) == 3


@pytest.mark.parametrize(
    ("before", "after"),
    [(SETTINGS, GANG_SETTINGS), (GANG_SETTINGS, SETTINGS)],
    ids=["turned on", "turned off"],
)
def test_a_job_keeps_its_scheduler_when_the_setting_changes(before, after):
    """A single replacement could never be scheduled in a group that the other workers are
    not in.
    """
    job = Queue(settings=before)
    job.bind(*WORKERS)
    job.cluster.settings = after
    job.cluster.remove_pod(job.pod("worker-0-1"))
    job.settle()
    assert job.group("worker-0-2") == job.group("worker-1-1")
