"""Jobs that compete for too few GPUs, with the real Coscheduling plugin and without it."""

import pytest

from support.limits import HANG_SECONDS
from support.programs import leave_out
from support.waiting import eventually
from tests.cluster.coscheduling import (
    GPU,
    SCHEDULER,
    simulated_gpus,
    start_coscheduler,
    suits_the_cluster,
)
from tests.cluster.errors import Unavailable
from tests.e2e.conftest import CHART
from tests.e2e.fedjob import Fedjob
from tests.e2e.jobs import apply_slow_job

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.long,
    pytest.mark.skipif(
        not suits_the_cluster(), reason="the gang scheduler is for another Kubernetes"
    ),
]


@pytest.fixture(scope="module")
def gang_cluster(local_cluster, operator):
    """A cluster with an operator that uses the gang scheduler."""
    cluster, options = (
        local_cluster,
        (f"--namespace={operator.namespace}", "--wait", f"--timeout={HANG_SECONDS}s"),
    )
    try:
        start_coscheduler(cluster)
    except Unavailable as reason:
        leave_out(str(reason))
    cluster.helm(
        "upgrade",
        operator.release,
        CHART,
        *options,
        "--reset-then-reuse-values",
        f"--set=jobs.gangScheduler={SCHEDULER}",
    )
    try:
        operator.wait_leads()
        yield cluster
    finally:
        cluster.helm("rollback", operator.release, "1", *options)
        operator.wait_leads()


@pytest.fixture
def gpus():
    """The number of GPUs on each node."""
    return 2, 2


@pytest.fixture
def apply(gang_cluster, namespace, gpus):
    """Return a function that applies a suspended job with a GPU for each worker.

    Once started, it holds them until `Job.release`.
    """

    def apply(name, replicas, percent, **pod):
        spec = {
            "rounds": 2,
            "quorum": {"percent": percent},
            "workers": {"replicas": replicas},
            "suspend": True,
        }
        pod |= {"terminationGracePeriodSeconds": 1}
        return apply_slow_job(gang_cluster, namespace, name, spec, pod=pod, hold=2, limits={GPU: 1})

    with simulated_gpus(gang_cluster, dict(zip(gang_cluster.nodes, gpus, strict=False))):
        yield apply
        for kind in ("fj", "pods"):  # the next test needs the GPUs
            gang_cluster.kubectl("delete", kind, "--all", f"--namespace={namespace}")


def start_together(*jobs):
    """Start suspended jobs with one command, so that their pods are created at the same time."""
    jobs[0].kubectl(
        "patch",
        "fj",
        *(job.name for job in jobs),
        "--type=merge",
        '--patch={"spec": {"suspend": false}}',
    )


def gpu_holders(job):
    workers = (
        pod for pod in job.pods() if pod["metadata"]["labels"]["fedcore.dev/role"] == "worker"
    )
    return [
        pod["metadata"]["name"]
        for pod in workers
        if "nodeName" in pod["spec"] and pod["status"]["phase"] in {"Pending", "Running"}
    ]


@pytest.mark.parametrize(
    "repetition", [1, *(pytest.param(number, marks=pytest.mark.long) for number in range(2, 11))]
)
def test_two_jobs_that_do_not_fit_together_take_turns(
    apply, operator, namespace, tmp_path, repetition
):
    jobs = [apply(name, replicas=3, percent=100) for name in ("one", "two")]
    start_together(*jobs)
    eventually(lambda: any(job.status().phase == "Running" for job in jobs), "a job that trains")
    second, first = sorted(jobs, key=lambda job: job.status().phase != "Queued")
    second.wait(
        "the scheduler's refusal",
        lambda status: "Unschedulable" in [problem.reason for problem in status.problems],
    )
    second.patch({"startupDeadlineSeconds": 1})
    generation = second.get("fj", second.name)["metadata"]["generation"]
    assert (
        second.wait("the change", lambda status: status.observed_generation == generation).phase
        == "Queued"
    )
    second.patch({"startupDeadlineSeconds": 1800})
    assert (len(gpu_holders(first)), gpu_holders(second), len(second.pods())) == (3, [], 3)
    assert "has been queued for" in Fedjob.installed(second.cluster, namespace, tmp_path)(
        "why", second.name
    )
    first.release()
    assert (first.wait_end(), second.wait_end()) == ("Completed", "Completed"), operator.log()


@pytest.mark.parametrize("gpus", [(2, 1)], ids=["three GPUs"])
def test_a_job_trains_when_only_its_quorum_fits_and_survives_the_loss_of_a_worker(apply, operator):
    job = apply("three", replicas=4, percent=75)
    start_together(job)
    job.wait_round(2)
    holders = gpu_holders(job)
    assert len(holders) == 3
    job.kubectl("delete", "pod", holders[0])
    job.release()
    assert job.wait_end() == "Completed", operator.log()


def test_without_the_scheduler_a_job_holds_gpus_below_its_quorum(apply, namespace, tmp_path):
    jobs = [
        apply(name, replicas=3, percent=100, schedulerName="default-scheduler")
        for name in ("one", "two")
    ]
    start_together(*jobs)
    eventually(lambda: sum(len(gpu_holders(job)) for job in jobs) == 4, "all GPUs taken")
    stuck = min(jobs, key=lambda job: len(gpu_holders(job)))
    assert len(gpu_holders(stuck)) in {1, 2}
    fedjob = Fedjob.installed(stuck.cluster, namespace, tmp_path)
    eventually(
        lambda: "cannot train, because there is no room for a quorum" in fedjob("why", stuck.name),
        "why to say so",
    )
