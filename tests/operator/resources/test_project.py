"""Which containers get a shipped project, and which pods may reach the package index."""

import json

import pytest
from pydantic import ValidationError

from fedcore_operator.controller.job_policy import forbidden_fields
from fedcore_operator.resources.job_input import job_input
from fedcore_operator.resources.network_policy import network_policies
from fedcore_operator.resources.pods import dry_run_manifests
from support.operator_objects import SETTINGS, make_job

PROJECT = {"configMaps": ["a", "b"], "sha256": "0" * 64}
NEEDS = {**PROJECT, "requirements": ["scikit-learn>=1.5"]}
STRATEGY = {"strategy": {"entrypoint": "task:Median"}}
RULE = {"to": [{"ipBlock": {"cidr": "10.1.2.3/32"}}]}
WITH_INDEX = SETTINGS.model_copy(
    update={"project_index": "https://index.example.com/simple", "project_index_egress": [RULE]}
)
UNPACK = [
    "fedcore",
    "unpack",
    "--parts=/etc/fedcore/project",
    f"--sha256={'0' * 64}",
    "--into=/srv/fedcore",
]
INSTALL = ["--requirement=scikit-learn>=1.5", "--index=https://index.example.com/simple"]


def containers(changes, settings=WITH_INDEX):
    pods = [
        pod["spec"]
        for pod in dry_run_manifests(make_job(changes), settings)
        if pod["kind"] == "Pod"
    ]
    return {
        one["name"]: one
        for pod in pods
        for one in (*pod["containers"], *pod.get("initContainers", ()))
    }


def test_workers_and_the_strategy_get_the_project_and_stay_restricted():
    plain, shipped = containers(STRATEGY), containers({"project": NEEDS, **STRATEGY})
    assert shipped["coordinator"] == plain["coordinator"]
    for name in ("worker", "strategy"):
        assert shipped[name]["command"] == [*UNPACK, *INSTALL, "--", *plain[name]["command"][1:]]
        assert shipped[name]["securityContext"] == plain[name]["securityContext"]


def test_the_coordinator_reads_initial_weights_from_a_copy_of_its_own():
    changes = {"project": NEEDS, "task.initialWeights": "start/model.safetensors", **STRATEGY}
    found = containers(changes)
    assert found["coordinator"]["command"] == [*UNPACK, "--", "coordinator"]
    copies = {
        mount["name"]
        for one in found.values()
        for mount in one["volumeMounts"]
        if mount["mountPath"] == "/srv/fedcore"
    }
    assert len(copies) == 3
    task = json.loads(job_input(make_job(changes), (), None))["spec"]["task"]
    assert task["initialWeights"] == "/srv/fedcore/project/start/model.safetensors"
    assert containers({**changes, "task.initialWeights": "/mounted"})["coordinator"]["command"] == [
        "fedcore",
        "coordinator",
    ]


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        (STRATEGY, [False, False]),
        ({"project": PROJECT, **STRATEGY}, [False, False]),
        ({"project": NEEDS}, [False, True]),
        ({"project": NEEDS, **STRATEGY}, [True, True]),
    ],
)
def test_only_pods_that_may_have_to_install_reach_the_index(changes, expected):
    rules = [policy["spec"]["egress"] for policy in network_policies(make_job(changes), WITH_INDEX)]
    assert [RULE in egress for egress in rules] == expected
    assert bool(rules[0]) == expected[0], "not even DNS for the others"


@pytest.mark.parametrize(
    ("project", "expected"), [(PROJECT, set()), (NEEDS, {"worker", "strategy"})]
)
def test_only_containers_that_may_have_to_install_get_the_credentials_of_the_index(
    project, expected
):
    settings = WITH_INDEX.model_copy(update={"project_index_secret": "package-index"})
    changes = {"project": project, "task.initialWeights": "start.safetensors", **STRATEGY}
    assert {
        name
        for name, one in containers(changes, settings).items()
        if "package-index" in json.dumps(one)
    } == expected
    assert forbidden_fields(make_job(changes), settings) == [], (
        "it need not be in jobs.allowed.secrets"
    )


@pytest.mark.parametrize(
    ("projects", "templates", "rule"),
    [
        ("auto", "any", ""),
        ("always", "none", ""),
        ("auto", "placement", "jobs.templates=placement"),
        ("never", "any", "allow=never"),
    ],
)
def test_the_switch_for_shipped_code(projects, templates, rule):
    settings = SETTINGS.model_copy(update={"projects": projects, "templates": templates})
    assert forbidden_fields(make_job(), settings) == []
    problems = forbidden_fields(make_job({"project": PROJECT}), settings)
    assert [rule in problem and "build an image" in problem for problem in problems] == (
        [True] if rule else []
    )


@pytest.mark.parametrize(
    "requirement", ["--index-url=x", "a @ https://example.com/a.whl", "../a", "a\n", "a$(HOME)"]
)
def test_a_job_written_by_hand_cannot_name_another_source(requirement):
    with pytest.raises(ValidationError, match="invalid requirement"):
        make_job({"project": {**PROJECT, "requirements": [requirement]}})
