"""Profiles: what a job gets from the one that it names, what it cannot get, and what happens if the
profile changes.
"""

import json
from dataclasses import replace

import pytest

from fedcore.jobs.kubernetes.snapshot import take_snapshot
from fedcore.spec.pod_checks import find_container
from fedcore_operator.api.conditions import condition
from fedcore_operator.api.names import JOB_INPUT_ANNOTATION
from fedcore_operator.api.profiles import with_bucket
from fedcore_operator.controller.job_policy import forbidden_fields
from fedcore_operator.resources.pods import dry_run_manifests
from support.cluster_model import Cluster
from support.fedjob_objects import why
from support.operator_objects import UID, make_job, make_settings
from tests.operator.controller.test_continuation import end, settle
from tests.operator.controller.test_delivery import see, succeeded

HTTPS = {"ports": [{"port": 443}]}
KEY = {
    "name": "AWS_SECRET_ACCESS_KEY",
    "valueFrom": {"secretKeyRef": {"name": "store", "key": "key"}},
}
DEFAULT = {"coordinator": {"nodeSelector": {"capacity": "on-demand"}}, "scratchSize": "1Gi"}
GPU = {
    "namespaces": ["ns", "team-*"],
    "bucket": "s3://bucket/runs",
    "coordinator": {"serviceAccountName": "checkpoints", "env": [KEY], "egress": [HTTPS]},
    "workers": {
        "image": "cuda:1",
        "nodeSelector": {"capacity": "spot"},
        "tolerations": [{"key": "gpu", "operator": "Exists"}],
        "resources": {"requests": {"cpu": "2"}, "limits": {"nvidia.com/gpu": 1}},
    },
}
ANYTHING = {"allowed_service_accounts": ("*",), "allowed_secrets": ("*",)}
SETTINGS = make_settings(DEFAULT, gpu=GPU).model_copy(update=ANYTHING)
URL = "s3://bucket/runs/ns/mnist-0f3c5a7e"


def started(settings=SETTINGS, **spec):
    cluster = Cluster(
        {"rounds": 5, "task": {"entrypoint": "a:b"}, "workers": {"replicas": 2}, **spec}
    )
    cluster.settings = settings
    settle(cluster)
    return cluster


def told_url(cluster):
    """Return the location that the latest coordinator was given."""
    job_input = json.loads(
        cluster.pods_of("coordinator")[-1]["metadata"]["annotations"][JOB_INPUT_ANNOTATION]
    )
    return job_input["spec"].get("coordinator", {}).get("checkpoint", {}).get("url")


def replace_coordinator(cluster):
    cluster.remove_pod(cluster.pods_of("coordinator")[-1])
    settle(cluster)
    cluster.now = cluster.now.replace(minute=cluster.now.minute + 1)  # after the backoff
    settle(cluster)


def test_pods_have_the_placement_identity_and_bucket_of_the_profile():
    cluster = started(profile="gpu")
    coordinator, worker = (
        cluster.pods_of("coordinator")[0]["spec"],
        cluster.pods_of("worker")[0]["spec"],
    )
    assert (coordinator["nodeSelector"], worker["nodeSelector"]) == (
        {"capacity": "on-demand"},
        {"capacity": "spot"},
    )
    assert (coordinator["serviceAccountName"], worker.get("serviceAccountName")) == (
        "checkpoints",
        None,
    )
    assert (KEY in coordinator["containers"][0]["env"], KEY in worker["containers"][0]["env"]) == (
        True,
        False,
    )
    assert (worker["containers"][0]["image"], worker["containers"][0]["resources"]) == (
        "cuda:1",
        GPU["workers"]["resources"],
    )
    assert [toleration["key"] for toleration in worker["tolerations"]][2:] == ["gpu"]
    assert {"name": "tmp", "emptyDir": {"sizeLimit": "1Gi"}} in worker["volumes"]
    assert (told_url(cluster), cluster.status.checkpoint_url, cluster.status.checkpoint_claim) == (
        URL,
        URL,
        "",
    )
    egress = [
        cluster.objects["NetworkPolicy", f"mnist-{role}"]["spec"]["egress"]
        for role in ("coordinator", "workers")
    ]
    assert [HTTPS in rules for rules in egress] == [True, False]


def test_the_template_wins_over_the_profile():
    template = {
        "spec": {
            "nodeSelector": {"zone": "a"},
            "containers": [{"name": "worker", "resources": {"limits": {"nvidia.com/gpu": 2}}}],
        }
    }
    worker = dry_run_manifests(
        make_job({"profile": "gpu", "workers.template": template}), SETTINGS
    )[1]["spec"]
    assert worker["nodeSelector"] == {"capacity": "spot", "zone": "a"}
    assert worker["containers"][0]["resources"] == {
        "requests": {"cpu": "2"},
        "limits": {"nvidia.com/gpu": 2},
    }


def test_the_template_of_the_coordinator_wins_too():
    job = make_job({"coordinator.template": {"spec": {"nodeSelector": {"capacity": "spot"}}}})
    assert dry_run_manifests(job, SETTINGS)[0]["spec"]["nodeSelector"] == {"capacity": "spot"}


TEMPLATE = {
    "metadata": {"annotations": {"cost": "research"}},
    "spec": {
        "priorityClassName": "batch",
        "runtimeClassName": "nvidia",
        "containers": [{"name": "worker", "volumeMounts": [{"name": "keys", "mountPath": "/k"}]}],
        "volumes": [{"name": "keys", "secret": {"secretName": "licence"}}],
    },
}


def test_the_template_of_a_profile_is_merged_before_that_of_the_job():
    settings = make_settings({"workers": {"template": TEMPLATE}})
    job = make_job({"workers.template": {"spec": {"priorityClassName": "urgent"}}})
    assert forbidden_fields(job, settings) == []
    coordinator_pod, worker, *_ = dry_run_manifests(job, settings)
    spec = worker["spec"]
    assert worker["metadata"]["annotations"]["cost"] == "research"
    assert (spec["priorityClassName"], spec["runtimeClassName"]) == ("urgent", "nvidia")
    assert TEMPLATE["spec"]["volumes"][0] in spec["volumes"]
    assert {"/k", "/tmp"} <= {mount["mountPath"] for mount in spec["containers"][0]["volumeMounts"]}
    assert "runtimeClassName" not in coordinator_pod["spec"]


def test_a_secret_in_the_template_of_a_profile_is_only_for_that_profile():
    profile = {"namespaces": ["team"], "workers": {"template": TEMPLATE}}
    settings = make_settings(licensed=profile).model_copy(update=ANYTHING)
    (problem,) = forbidden_fields(make_job({"workers.template": TEMPLATE}), settings)
    assert "licence is forbidden; it belongs to a profile" in problem
    other = {"spec": {"volumes": [{"name": "keys", "secret": {"secretName": "mine"}}]}}
    assert forbidden_fields(make_job({"workers.template": other}), settings) == []


@pytest.mark.parametrize(
    ("template", "is_guarded"),
    [
        ({"metadata": {"annotations": {"iam.amazonaws.com/role": "writer"}}}, True),
        ({"spec": {"volumes": [{"name": "token", "csi": {"driver": "vault"}}]}}, True),
        ({"spec": {"priorityClassName": "high"}}, False),
    ],
)
def test_a_template_that_may_give_credentials_guards_the_coordinator(template, is_guarded):
    settings = make_settings({"coordinator": {"template": template}})
    assert bool(forbidden_fields(make_job({"coordinator.image": "mine"}), settings)) == is_guarded


def test_a_restored_job_finds_its_run_and_the_state_of_its_workers():
    def state_dir(uid, location=None):
        changes = {"profile": "gpu", "workers.stateClaimName": "state"}
        if location:
            changes |= url(location)
        job = with_bucket(replace(make_job(changes), uid=uid), SETTINGS.profiles)
        assert forbidden_fields(job, SETTINGS) == []
        env = dry_run_manifests(job, SETTINGS)[1]["spec"]["containers"][0]["env"]
        return {variable["name"]: variable.get("value") for variable in env}["FEDCORE_STATE_DIR"]

    original = state_dir(UID)
    assert state_dir("restored", URL) == original
    assert state_dir("another run") != original


def test_the_strategy_does_not_get_the_variables_of_the_coordinator():
    pod = dry_run_manifests(
        make_job({"profile": "gpu", "strategy": {"entrypoint": "a:B"}}), SETTINGS
    )[0]
    assert KEY not in find_container(pod, "strategy")["env"]


@pytest.mark.parametrize(
    "checkpoint",
    [
        {"ephemeral": True},
        {"claimName": "mine"},
        {"volumeClaimTemplate": {}},
        {"whenDeleted": "Delete"},
        {"url": "s3://bucket/runs/ns/a"},
    ],
    ids=lambda checkpoint: next(iter(checkpoint)),
)
def test_a_job_may_choose_its_own_storage(checkpoint):
    job = make_job({"profile": "gpu", "coordinator.checkpoint": checkpoint})
    assert (with_bucket(job, SETTINGS.profiles), forbidden_fields(job, SETTINGS)) == (job, [])


@pytest.mark.parametrize(
    ("profile", "namespace", "usable"),
    [("gpu", "other", "default"), ("typo", "team-a", "default, gpu")],
)
def test_a_profile_that_the_namespace_lacks_is_refused(profile, namespace, usable):
    problems = forbidden_fields(make_job({"profile": profile}, namespace=namespace), SETTINGS)
    assert problems == [
        f"spec.profile: the namespace {namespace} has no profile {profile}; it may use {usable}"
    ]


def coordinator(**spec):
    return {"profile": "gpu", "coordinator.template": {"spec": spec}}


def own_container(**fields):
    return coordinator(containers=[{"name": "coordinator", **fields}])


def url(location):
    return {"profile": "gpu", "coordinator.checkpoint.url": location}


WAYS_AROUND = {
    "the folder of another namespace": (url("s3://bucket/runs/team-a/run"), "checkpoint.url"),
    "a namespace with a longer name": (url("s3://bucket/runs/ns2/run"), "checkpoint.url"),
    "the whole folder of the namespace": (url("s3://bucket/runs/ns/"), "checkpoint.url"),
    "another bucket": (url("s3://other/runs/ns/run"), "checkpoint.url"),
    "another image": ({"profile": "gpu", "coordinator.image": "mine"}, "coordinator.image"),
    "another command": (own_container(command=["sh"]), "containers[0].command"),
    "code in a variable": (
        own_container(env=[{"name": "FEDCORE_TRACKERS", "value": "a:B"}]),
        "containers[0].env",
    ),
    "a sidecar": (
        coordinator(containers=[{"name": "mine", "image": "mine"}]),
        "containers[0].image",
    ),
    "an init container": (
        coordinator(initContainers=[{"name": "mine", "image": "mine"}]),
        "initContainers[0].image",
    ),
    "the processes of the coordinator": (
        coordinator(shareProcessNamespace=True),
        "shareProcessNamespace",
    ),
    "another server under the bucket's name": (coordinator(hostAliases=[]), "hostAliases"),
    "the role for the strategy": (
        {
            "profile": "gpu",
            "coordinator.template": {
                "metadata": {"annotations": {"eks.amazonaws.com/skip-containers": ""}}
            },
        },
        "metadata.annotations",
    ),
    "a volume with links to the credentials": (
        {"profile": "gpu", "coordinator.checkpoint": {"url": URL, "volumeClaimTemplate": {}}},
        "checkpoint.url together with a volume",
    ),
    "the account for workers": (
        {"profile": "gpu", "workers.template": {"spec": {"serviceAccountName": "checkpoints"}}},
        "AccountName",
    ),
    "the account without the profile": (
        {"coordinator.template": {"spec": {"serviceAccount": "checkpoints"}}},
        "serviceAccount",
    ),
    "the Secret for workers": (
        {"workers.template": {"spec": {"containers": [{"name": "worker", "env": [KEY]}]}}},
        "secretKeyRef",
    ),
    "the Secret as data": (
        {
            "workers.data": [
                {"indexes": "0", "mountPath": "/a", "volume": {"secret": {"secretName": "store"}}}
            ]
        },
        "data",
    ),
}


@pytest.mark.parametrize("way", WAYS_AROUND)
def test_a_job_cannot_use_the_credentials_of_a_profile_for_anything_else(way):
    changes, field = WAYS_AROUND[way]
    (problem,) = forbidden_fields(make_job(changes), SETTINGS)
    assert field in problem.partition(" is forbidden; ")[0]
    without_credentials = make_settings(gpu={"namespaces": ["ns"]}).model_copy(update=ANYTHING)
    assert forbidden_fields(make_job(changes), without_credentials) == []


def test_inherited_credentials_are_guarded_without_a_bucket_too():
    settings = make_settings(
        {"bucket": "s3://bucket", "coordinator": GPU["coordinator"]},
        gpu={"namespaces": ["ns"], "bucket": ""},
    )
    (problem,) = forbidden_fields(make_job(url("s3://bucket/team-a/run")), settings)
    assert problem.endswith("the profile gpu has no bucket")


def test_a_coordinator_with_credentials_may_be_placed_and_sized():
    resources = {"resources": {"limits": {"memory": "8Gi"}}}
    spec = {"nodeSelector": {"a": "b"}, "containers": [{"name": "coordinator", **resources}]}
    template = {
        "metadata": {"labels": {"team": "a"}},
        "spec": {**spec, "initContainers": [{"name": "strategy", **resources}]},
    }
    assert (
        forbidden_fields(make_job({"profile": "gpu", "coordinator.template": template}), SETTINGS)
        == []
    )


def test_a_job_without_its_profile_waits_for_it():
    cluster = started(make_settings(), profile="gpu")
    assert (condition(cluster.status, "Accepted").reason, cluster.pods, cluster.objects) == (
        "JobForbidden",
        {},
        {},
    )
    cluster.settings = SETTINGS
    settle(cluster)
    assert told_url(cluster) == URL


def test_new_pods_follow_a_changed_profile_but_keep_image_and_storage():
    cluster = started()
    cluster.settings = make_settings(
        {
            "bucket": "s3://bucket",
            "coordinator": {"image": "coordinator:2", "nodeSelector": {"a": "b"}},
        }
    )
    replace_coordinator(cluster)
    pod = cluster.pods["mnist-coordinator-2"]["spec"]
    assert (pod["nodeSelector"], pod["containers"][0]["image"], told_url(cluster)) == (
        {"a": "b"},
        "coordinator:1",
        None,
    )
    assert "persistentVolumeClaim" in pod["volumes"][0]


@pytest.mark.parametrize(
    "profiles",
    [{}, {"gpu": {**GPU, "namespaces": ["team-*"]}}, {"gpu": {**GPU, "bucket": "s3://other"}}],
    ids=["removed", "withdrawn from the namespace", "another bucket"],
)
def test_a_job_that_loses_its_profile_keeps_its_pods_but_gets_no_new_ones(profiles):
    cluster = started(profile="gpu")
    pods, policy = set(cluster.pods), cluster.objects["NetworkPolicy", "mnist-coordinator"]
    cluster.settings = make_settings(DEFAULT, **profiles)
    settle(cluster)
    assert condition(cluster.status, "Accepted").reason == "JobForbidden"
    assert (
        set(cluster.pods),
        cluster.objects["NetworkPolicy", "mnist-coordinator"],
        told_url(cluster),
    ) == (pods, policy, URL)
    replace_coordinator(cluster)
    assert cluster.pods_of("coordinator") == []
    told = " ".join(why(take_snapshot(cluster.job), cluster.now).split())
    assert "mnist-coordinator-2 is not created" in told
    assert [
        words
        for words in ("latest change", "checkpoint.url", "apply the job again", "is being created")
        if words in told
    ] == []
    cluster.settings = SETTINGS
    settle(cluster)
    assert (condition(cluster.status, "Accepted").status, told_url(cluster)) == ("True", URL)


def test_a_job_that_has_lost_its_profile_can_still_succeed():
    cluster = started(profile="gpu")
    cluster.settings = make_settings()
    assert end(cluster).status.phase == "Succeeded"


def test_a_job_continues_in_its_bucket_with_another_profile():
    cluster = end(
        started(
            make_settings(gpu=GPU, large={**GPU, "workers": {"image": "cuda:2"}}), profile="gpu"
        )
    )
    cluster.edit(lambda spec: spec.update(rounds=9, profile="large"))
    settle(cluster)
    assert (
        cluster.status.images.worker,
        cluster.status.coordinator.attempt,
        told_url(cluster),
    ) == ("cuda:2", 2, URL)


@pytest.mark.parametrize(
    "other", [{}, {"bucket": "s3://other"}], ids=["no bucket", "another bucket"]
)
def test_a_job_does_not_continue_with_a_profile_that_lacks_its_bucket(other):
    cluster = end(started(make_settings(other, gpu=GPU), profile="gpu"))
    cluster.edit(lambda spec: (spec.update(rounds=9), spec.pop("profile")))
    settle(cluster)
    accepted = condition(cluster.status, "Accepted")
    assert (cluster.status.phase, accepted.reason) == ("Succeeded", "JobForbidden")
    assert accepted.message.startswith(
        f"spec.profile: the run is kept in {URL}, but the profile default"
    )
    cluster.edit(lambda spec: spec.update(profile="gpu"))
    settle(cluster)
    assert (cluster.status.coordinator.attempt, told_url(cluster)) == (2, URL)


def test_the_dry_run_of_a_continuation_has_the_images_that_will_run():
    cluster = end(
        started(
            make_settings(gpu=GPU, large={**GPU, "workers": {"image": "cuda:2"}}), profile="gpu"
        )
    )
    job = make_job({"profile": "large"}, status=cluster.status)
    assert dry_run_manifests(job, cluster.settings)[1]["spec"]["containers"][0]["image"] == "cuda:2"


def test_the_image_of_a_job_never_delivers_its_model_with_the_credentials_of_another_profile():
    cluster = succeeded(coordinator={"image": "mine:1", "checkpoint": {"url": URL}})
    cluster.settings = SETTINGS
    cluster.edit(lambda spec: (spec.update(profile="gpu"), spec["coordinator"].pop("image")))
    assert see(cluster, "bank").serving == ("bank",)
    pod = cluster.pods_of("coordinator")[-1]["spec"]
    assert pod["containers"][0]["image"] == "mine:1"
    assert "serviceAccountName" not in pod


def test_a_request_of_the_job_is_not_capped_by_a_limit_of_the_profile():
    settings = make_settings(
        {"workers": {"resources": {"limits": {"cpu": "4", "memory": "8Gi", "nvidia.com/gpu": 1}}}}
    )
    requests = {"memory": "16Gi", "nvidia.com/gpu": 2}
    template = {"spec": {"containers": [{"name": "worker", "resources": {"requests": requests}}]}}
    worker = dry_run_manifests(make_job({"workers.template": template}), settings)[1]["spec"][
        "containers"
    ][0]
    assert worker["resources"] == {
        "requests": {"cpu": "100m", **requests},
        "limits": {"cpu": "4", "nvidia.com/gpu": 2},
    }
