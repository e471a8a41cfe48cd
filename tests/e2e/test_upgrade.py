"""Jobs run through an upgrade from a pinned commit and through the rollback, lose their pods, and
end with the bytes of undisturbed jobs.

tests/operator/controller/test_version_skew.py has the operator's rules in one process.
"""

import os
import shutil
from contextlib import contextmanager

import pytest

from fedcore.spec.releases import parse_release
from support.limits import HANG_SECONDS
from support.waiting import eventually
from tests.cluster.fixtures import NODES, cluster_with
from tests.cluster.image_store import image_store
from tests.cluster.images import base_archive
from tests.cluster.places import REPOSITORY
from tests.cluster.releases import IMAGES, NEW_FIELD, NEXT_RELEASE, next_release, pinned_release
from tests.cluster.team_images import ONLY_NUMPY
from tests.e2e.conftest import Installed
from tests.e2e.fedjob import Fedjob
from tests.e2e.gateway import STUDY, SYSTEM, Gateway
from tests.e2e.history import StatusChecker, checked_statuses
from tests.e2e.jobs import apply_slow_job
from tests.e2e.nodes import kill_container
from tests.e2e.runs import CLAIM
from tests.e2e.test_gateway import SITES, STEWARD, Outside

pytestmark = [pytest.mark.studies, pytest.mark.e2e, pytest.mark.long]

ROUNDS, HELD_ROUND = 5, 3
MASKED = {"secureAggregation": {"mode": "required"}}
SITE_SLOTS = [{"name": site, "indexes": str(index)} for index, site in enumerate(SITES, 1)]
KINDS = {
    "plain": {"workers": {"replicas": 2}},
    "masked": {"workers": {"replicas": 3}, "security": MASKED},
    "team": {"workers": {"replicas": 2, "image": ONLY_NUMPY.reference}},
    "sites": {"workers": {"replicas": 3, "sites": SITE_SLOTS}, "security": MASKED},
}
"""Worker 0 is a pod in each of them."""


@pytest.fixture
def old(tmp_path_factory):
    return pinned_release(tmp_path_factory.mktemp("old"))


@pytest.fixture
def new(tmp_path_factory):
    return next_release(tmp_path_factory.mktemp("new"))


@pytest.fixture
def cluster(old, new):
    def make_store():
        archives = [release.archive(name) for release in (old, new) for name in IMAGES]
        return image_store([*archives, base_archive(ONLY_NUMPY)])

    with cluster_with(NODES, make_store) as running:
        yield running


@pytest.fixture
def outside(cluster, old, tmp_path):
    """The old release with its gateway, and two sites that run its code throughout."""
    outside = Outside(Gateway(cluster, old), tmp_path)
    # Only the pods hold a round back.
    tasks = tmp_path / "tasks"
    tasks.mkdir()
    for name in ("drift_task.py", "held_task.py"):
        shutil.copy(REPOSITORY / "tests/support" / name, tasks)
    (tasks / "released").touch()
    outside.environment["PYTHONPATH"] = f"{old.python_path}{os.pathsep}{tasks}"
    try:
        for site in SITES:
            outside.gateway.admit(site, tmp_path)
            outside.site(site)
        yield outside
    finally:
        outside.stop()


@contextmanager
def after_takeover(cluster):
    """Wait until the operator that was just deployed leads, and check the statuses in the block.

    One check cannot span the test, because a change of the CRD ends its watch.
    """
    Installed(cluster, SYSTEM, "fedcore", StatusChecker()).wait_leads()
    with checked_statuses(cluster):
        yield


def apply(outside, name, kind, held_round):
    """Apply a job of one of the `KINDS`, which waits in a round until `Job.release`."""
    parameters = {"seconds": "0", "values": "100"}
    parameters |= {"held": "drift_task:task", "heldFrom": str(held_round)}
    spec = {
        "rounds": ROUNDS,
        "task": {"entrypoint": "held_task:Held", "parameters": parameters},
        # With every update in every round, the result does not depend on timing.
        "quorum": {"percent": 100},
        "coordinator": {"checkpoint": {"volumeClaimTemplate": CLAIM}},
        **KINDS[kind],
    }
    if kind == "sites":
        spec |= outside.ship("Held", **parameters)
    return apply_slow_job(outside.gateway.cluster, STUDY, name, spec)


def approve(outside, job):
    """Review and approve a job at each site, with the site's own release."""

    def succeeds(command, site):
        options = (f"--state-dir={site}", f"--by={STEWARD}", "--yes")
        process = outside.start("site", command, job.name, *options)
        print(process.communicate(timeout=HANG_SECONDS)[1])
        return process.returncode == 0

    for site in SITES:
        eventually(lambda site=site: succeeds("review", site), f"the code of {job.name} at {site}")
        assert succeeds("approve", site)


def checksum_at_end(job):
    assert job.wait_end() == "Completed", job.status().message
    result = job.status().result
    assert result.rounds == ROUNDS
    assert result.sha256
    return result.sha256


def kill_pods(cluster, jobs):
    """Kill the coordinator and worker 0 of each job, and wait for their replacements."""
    before = [job.status() for job in jobs]
    for job, status in zip(jobs, before, strict=True):
        kill_container(cluster, STUDY, status.coordinator.pod_name)
        kill_container(cluster, STUDY, f"{job.name}-worker-0-{status.attempt_base}")

    for job, earlier in zip(jobs, before, strict=True):

        def has_recovered(status, earlier=earlier):
            assert status.phase != "Failed", status.message
            has_new_coordinator = status.coordinator.restarts > earlier.coordinator.restarts
            has_new_worker = status.workers.restarts > earlier.workers.restarts
            is_ready = status.coordinator.ready and status.workers.ready == status.workers.desired
            return has_new_coordinator and has_new_worker and is_ready

        status = job.wait("replacement of the pods", has_recovered)
        assert status.images == earlier.images


def stop_and_resume(job):
    """Give a job the operator's current images, and return its status once they have reported."""
    job.patch({"suspend": True})
    job.wait("suspension", lambda status: status.phase == "Suspended")
    # The workers would wait for their round until their grace period ends.
    job.kubectl("delete", "pods", f"--selector=fedcore.dev/job={job.name}", "--grace-period=1")
    job.patch({"suspend": False})

    def has_reported(status):
        is_ready = status.phase == "Running" and status.workers.ready == status.workers.desired
        return is_ready and status.summary.coordinator_version

    return job.wait("new pods", has_reported)


def wait_for_verdict(job):
    """Return the state and the message of ``Accepted``, once the latest edit has been judged."""
    generation = job.get("fj", job.name)["metadata"]["generation"]
    job.wait("verdict", lambda status: status.observed_generation == generation)
    state, _, message = job.condition("Accepted")
    return state, message


def test_jobs_outlive_an_upgrade_and_its_rollback(cluster, outside, new, tmp_path):
    # 1. The old release runs each kind of job to its end, and then again up to a round that waits.
    undisturbed = {kind: apply(outside, f"whole-{kind}", kind, ROUNDS + 1) for kind in KINDS}
    approve(outside, undisturbed["sites"])
    expected = {kind: checksum_at_end(job) for kind, job in undisturbed.items()}

    jobs = {kind: apply(outside, kind, kind, HELD_ROUND) for kind in KINDS}
    moved = apply(outside, "moved", "plain", HELD_ROUND)
    approve(outside, jobs["sites"])
    for job in (*jobs.values(), moved):
        job.wait_round(HELD_ROUND)
    plain = jobs["plain"]
    old_version = plain.status().summary.coordinator_version
    assert jobs["team"].status().images.runtime is not None
    for job in jobs.values():
        assert job.status().summary.worker_versions == (old_version,), job.name

    # 2. The upgrade. The CRD fills the new field into the jobs.
    outside.gateway.deploy("upgrade", new)
    with after_takeover(cluster):
        assert plain.get("fj", "plain")["spec"]["quorum"][NEW_FIELD] == 0

        # 3. A job can use that field only if it is stopped and resumed, and so gets the new images.
        for job in (plain, moved):
            job.patch({"quorum": {NEW_FIELD: 1}})
            state, message = wait_for_verdict(job)
            assert state == "False"
            assert message.startswith(
                f"spec.quorum.{NEW_FIELD} needs FedCore {NEXT_RELEASE}, "
                f"but the job's coordinator has {old_version}"
            )
        new_version = stop_and_resume(moved).summary.coordinator_version
        assert parse_release(new_version) == parse_release(NEXT_RELEASE)
        assert wait_for_verdict(moved)[0] == "True"
        told = " ".join(Fedjob.installed(cluster, STUDY, tmp_path)("why", "plain").split())
        assert f"Its coordinator and its workers have FedCore {old_version}" in told

        # 4. The new operator replaces old pods, also while that edit is refused.
        kill_pods(cluster, list(jobs.values()))

    # 5. The rollback takes the field from all jobs. The old operator replaces new pods.
    cluster.helm(
        "rollback", "fedcore", f"--namespace={SYSTEM}", "--wait", f"--timeout={HANG_SECONDS}s"
    )
    with after_takeover(cluster):
        assert NEW_FIELD not in plain.get("fj", "plain")["spec"]["quorum"]
        eventually(lambda: plain.condition("Accepted")[0] == "True", "the end of the refusal")
        kill_pods(cluster, [moved])

        # 6. All jobs end as if nothing had happened.
        plain.release()
        assert {kind: checksum_at_end(job) for kind, job in jobs.items()} == expected
        assert checksum_at_end(moved) == expected["plain"]

    for job in (*jobs.values(), moved):
        status = job.status()
        assert (status.coordinator.restarts, status.workers.restarts) == (1, 1), job.name
        versions = (old_version, new_version) if job is moved else (old_version,)
        assert status.summary.coordinator_version == versions[-1]
        assert status.summary.worker_versions == versions
    for site in SITES:
        assert cluster.get(f"fs/{site}", f"--namespace={STUDY}")["status"]["version"] == old_version
