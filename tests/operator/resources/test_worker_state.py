"""The claims in which workers keep their state."""

import pytest

from fedcore.client.options import WorkerOptions
from fedcore.privacy.task_runner import budget_options
from fedcore_operator.resources.pods import dry_run_manifests, resolve_images, worker_pod
from fedcore_operator.resources.worker_state import state_claim
from support.operator_objects import SETTINGS, make_job, template_problems


@pytest.mark.parametrize(
    ("changes", "claim"),
    [
        pytest.param({"workers.stateClaimTemplate": {}}, "mnist-worker-3-state", id="new claim"),
        pytest.param({"workers.stateClaimName": "site-{index}"}, "site-3", id="existing claims"),
        pytest.param({"workers.stateClaimName": "shared"}, "shared", id="one claim for all"),
    ],
)
def test_each_attempt_mounts_the_same_claim(changes, claim):
    job = make_job(changes)
    for attempt in (1, 2):
        pod = worker_pod(job, SETTINGS, resolve_images(job, SETTINGS), 3, attempt)["spec"]
        assert {"name": "fedcore-state", "persistentVolumeClaim": {"claimName": claim}} in pod[
            "volumes"
        ]
        assert {"name": "fedcore-state", "mountPath": "/var/lib/fedcore"} in pod["containers"][0][
            "volumeMounts"
        ]
        assert {"name": "FEDCORE_STATE_DIR", "value": "/var/lib/fedcore/mnist-0f3c5a7e"} in pod[
            "containers"
        ][0]["env"]


def test_only_claims_from_the_template_are_the_jobs():
    job = make_job({"workers.stateClaimTemplate": {"spec": {"storageClassName": "gp3"}}})
    claim = state_claim(job, 3)
    assert claim["metadata"]["ownerReferences"][0]["uid"] == job.uid
    assert claim["spec"] == {"accessModes": ["ReadWriteOnce"], "storageClassName": "gp3"}
    assert state_claim(job, 0) in dry_run_manifests(job, SETTINGS)
    assert state_claim(make_job({"workers.stateClaimName": "site-{index}"}), 3) is None


def test_a_private_job_needs_a_claim_for_its_ledgers():
    (problem,) = template_problems(make_job({"privacy": {"epsilon": 3}}).spec)
    assert "would forget the budget" in problem
    assert (
        template_problems(
            make_job({"privacy": {"epsilon": 3}, "workers.stateClaimName": "state"}).spec
        )
        == []
    )


def test_client_level_privacy_needs_a_claim_for_the_coordinators_ledger():
    private = {"privacy": {"unit": "client", "epsilon": 3}, "workers.stateClaimName": "state"}
    (problem,) = template_problems(
        make_job(private | {"coordinator": {"checkpoint": {"ephemeral": True}}}).spec
    )
    assert "remove coordinator.checkpoint.ephemeral" in problem
    assert (
        template_problems(
            make_job(
                {"privacy": private["privacy"], "coordinator": {"checkpoint": {"claimName": "run"}}}
            ).spec
        )
        == []
    )


def test_each_attempt_finds_the_ledger_of_its_worker_on_the_claim():
    job = make_job({"privacy": {"epsilon": 3}, "workers.stateClaimName": "shared"})

    def ledger(index, attempt):
        container = worker_pod(job, SETTINGS, resolve_images(job, SETTINGS), index, attempt)[
            "spec"
        ]["containers"][0]
        path = budget_options(
            WorkerOptions.read(
                {one["name"]: one["value"] for one in container["env"] if "value" in one}
            )
        ).ledger
        assert [
            one["name"]
            for one in container["volumeMounts"]
            if path.is_relative_to(one["mountPath"])
        ] == ["fedcore-state"]
        return path

    assert ledger(3, 1) == ledger(3, 2) != ledger(2, 1)


def test_scaffold_needs_a_claim_for_its_control_variates():
    scaffold = {"strategy": {"entrypoint": "fedcore.strategy:Scaffold"}}
    [problem] = template_problems(make_job(scaffold).spec)
    assert "control variates" in problem
    assert not template_problems(make_job(scaffold | {"workers.stateClaimName": "shared"}).spec)
