"""The CRD and the operator's objects before a real API server: what it stores, what it refuses, and
in which words.
"""

import json
import subprocess

import pytest

from fedcore.spec import Status
from fedcore.spec.crd import definition_yaml
from fedcore.spec.federated_site import SiteStatus
from fedcore.spec.sections.study import StudyTerms
from fedcore_operator.api.job import parse_job
from fedcore_operator.controller.api_responses import ApiStatus, dry_run_result
from fedcore_operator.resources.disruption_budget import worker_budget
from fedcore_operator.resources.job_input import job_input
from fedcore_operator.resources.network_policy import network_policies
from fedcore_operator.resources.pods import coordinator_pod, dry_run_manifests, resolve_images
from fedcore_operator.resources.secrets import pod_secret
from fedcore_operator.resources.service import service
from support.limits import HANG_SECONDS
from support.operator_objects import SETTINGS

pytestmark = pytest.mark.integration
SPEC = {"rounds": 5, "task": {"entrypoint": "my.task:make"}, "workers": {"replicas": 4}}


class Kubectl:
    """kubectl in a namespace of its own, with the restricted pod security level."""

    def __init__(self, kubernetes, namespace):
        self.kubernetes, self.namespace = kubernetes, namespace

    def __call__(self, *arguments, given=None):
        command = [self.kubernetes.kubectl_program, f"--namespace={self.namespace}", *arguments]
        text = None if given is None else given if isinstance(given, str) else json.dumps(given)
        return subprocess.run(
            command,
            input=text,
            capture_output=True,
            text=True,
            timeout=HANG_SECONDS,
            env=self.kubernetes.environment(),
        )

    def done(self, *arguments, given=None):
        result = self(*arguments, given=given)
        assert result.returncode == 0, result.stderr
        return result.stdout

    def refused(self, *arguments, given=None):
        result = self(*arguments, given=given)
        assert result.returncode != 0, result.stdout
        return result.stderr

    def job(self, name="mnist"):
        return parse_job(json.loads(self.done("get", "fj", name, "-o", "json")))


@pytest.fixture(scope="module")
def kubectl(apiserver):
    with apiserver.namespace() as namespace:
        kubectl = Kubectl(apiserver, namespace)
        kubectl.done("apply", "-f", "-", given=definition_yaml())
        apiserver.wait_for_crds("federatedjobs.fedcore.dev", "federatedstudies.fedcore.dev")
        yield kubectl


@pytest.fixture
def fresh(kubectl):
    kubectl("delete", "fj", "--all")
    return kubectl


def job(changes=None, *, name="mnist"):
    spec = json.loads(json.dumps(SPEC))
    for path, value in (changes or {}).items():
        *way, last = path.split(".")
        around = spec
        for step in way:
            around = around.setdefault(step, {})
        around[last] = value
    return {
        "apiVersion": "fedcore.dev/v1alpha1",
        "kind": "FederatedJob",
        "metadata": {"name": name},
        "spec": spec,
    }


def begun(kubectl):
    """Let the stored job be one that has started."""
    status = {"status": {"startTime": "2026-11-25T12:00:00Z"}}
    kubectl.done(
        "patch", "fj", "mnist", "--subresource=status", "--type=merge", "-p", json.dumps(status)
    )


def test_a_job_with_a_script_is_stored_and_read(fresh):
    fresh.done(
        "create",
        "-f",
        "-",
        given=job({"task": {"script": {"path": "src/train.py", "args": ["--site", "{index}"]}}}),
    )
    assert fresh.job().spec.task.worker_parameters == {"args": "--site '{index}'"}


def test_defaults_are_those_of_the_models(fresh):
    fresh.done("create", "-f", "-", given=job())
    stored = json.loads(fresh.done("get", "fj", "mnist", "-o", "json"))
    expected = parse_job(stored).spec.model_dump(mode="json", by_alias=True, exclude_none=True)
    assert expected.pop("startupDeadlineSeconds") == 1800, "not for sites"
    assert expected["quorum"].pop("percent") == 75, "not with secure aggregation"
    assert stored["spec"] == expected


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        pytest.param({"roundz": 1}, 'unknown field "spec.roundz"', id="unknown field"),
        pytest.param({"rounds": "5"}, "spec.rounds", id="text for a number"),
        pytest.param({"rounds": 0}, "should be greater than or equal to 1", id="out of range"),
        pytest.param({"task.entrypoint": "my.task"}, "spec.task.entrypoint", id="no entrypoint"),
        pytest.param(
            {"task.script": {"path": "train.py"}},
            "exactly one of entrypoint, script and analysis",
            id="entrypoint and script",
        ),
        pytest.param(
            {"task": {"script": {"path": "../train.py"}}},
            "spec.task.script.path",
            id="a script outside the project",
        ),
        pytest.param(
            {"task": {"script": {"path": "a.py"}, "parameters": {"a": "b"}}},
            "use script.args",
            id="a script with parameters",
        ),
        pytest.param(
            {"quorum.minWorkers": 5},
            "quorum.minWorkers must not be greater than workers.replicas",
            id="a quorum out of reach",
        ),
        pytest.param(
            {"workload.minEpochs": 2}, "minEpochs must not be greater", id="epochs below the least"
        ),
        pytest.param(
            {"quorum.graceSeconds": 700},
            "graceSeconds must not be greater than",
            id="grace beyond the deadline",
        ),
        pytest.param(
            {
                "project": {
                    "configMaps": ["a"],
                    "sha256": "0" * 64,
                    "requirements": ["a @ https://example.com/a.whl"],
                }
            },
            "spec.project.requirements[0]",
            id="a requirement with a URL",
        ),
        pytest.param(
            {"coordinator.checkpoint": {"claimName": "a", "volumeClaimTemplate": {}}},
            "not both",
            id="two checkpoint volumes",
        ),
        pytest.param(
            {"coordinator.checkpoint": {"claimName": "a", "ephemeral": True}},
            "has no storage",
            id="ephemeral on a volume",
        ),
        pytest.param(
            {"coordinator.checkpoint": {"claimName": "a", "whenDeleted": "Delete"}},
            "applies only to",
            id="the user's claim",
        ),
        pytest.param(
            {
                "workers.data": [
                    {"indexes": "0", "claimName": "a", "volume": {"nfs": {}}, "mountPath": "/d"}
                ]
            },
            "not both",
            id="two",
        ),
        pytest.param(
            {"workers.data": [{"indexes": "0", "claimName": "a"}]},
            "set mountPath if, and only if,",
            id="nowhere to mount",
        ),
        pytest.param(
            {
                "workers.data": [
                    {"indexes": "0", "volume": {"hostPath": {"path": "/"}}, "mountPath": "/d"}
                ]
            },
            "hostPath",
            id="host path",
        ),
        pytest.param(
            {
                "strategy": {"entrypoint": "a:b", "methods": ["counts"]},
                "aggregation": {"clipNorm": 1},
            },
            "cannot be used with a strategy that does more than train",
            id="clipping replies that are no updates",
        ),
        pytest.param(
            {"privacy": {"epsilon": 1, "revealMetrics": True}},
            "use privacy.metrics instead",
            id="exact metrics of records",
        ),
        pytest.param(
            {"aggregation": {"clipNorm": 1.5, "maxNorm": 1}},
            "clipNorm must not be greater",
            id="clipping too little",
        ),
        pytest.param(
            {"transport.exactBytes": 0}, "needs secure aggregation", id="exact bytes without masks"
        ),
        pytest.param({"metrics.perWorker": True}, "spec.metrics.perWorker", id="a boolean"),
    ],
)
def test_apply_rejects_invalid_jobs(fresh, changes, words):
    assert words in fresh.refused("create", "-f", "-", given=job(changes))


@pytest.mark.parametrize("name", ["9-first", "x" * 46, "with.dots"])
def test_names_that_pods_could_not_have_are_refused(fresh, name):
    assert "the name must have at most 45 lowercase letters" in fresh.refused(
        "create", "-f", "-", given=job(name=name)
    )


FROZEN = [
    ("seed", 7),
    ("task.parameters", {"a": "b"}),
    ("task.entrypoint", "other:make"),
    ("workload.policy", "balanced"),
    ("coordinator.template", {"spec": {"nodeSelector": {"a": "b"}}}),
    ("coordinator.checkpoint.claimName", "c"),
    ("workers.image", "other:1"),
    (
        "project",
        {
            "configMaps": ["a"],
            "sha256": "0" * 64,
            "requirements": ['a[b]>=1.*,!=2; python_version < "4"'],
        },
    ),
    ("workers.template", {"metadata": {"labels": {"a": "b"}}}),
    ("security.tls", False),
    ("privacy", {"epsilon": 3}),
    ("privacy", {"epsilon": 3, "unit": "patient", "metrics": [{"name": "loss", "max": 5}]}),
]


@pytest.mark.parametrize(("path", "value"), FROZEN, ids=[path for path, _ in FROZEN])
def test_immutable_fields_may_change_until_the_job_starts(fresh, path, value):
    fresh.done("create", "-f", "-", given=job())
    fresh.done("replace", "-f", "-", given=job({path: value}))
    fresh.done("replace", "-f", "-", given=job())
    begun(fresh)
    refusal = fresh.refused("replace", "-f", "-", given=job({path: value}))
    assert "is immutable once the job has started" in refusal
    assert "<nil>" not in refusal


SUSPENDED = {
    "type": "Suspended",
    "status": "True",
    "reason": "Suspended",
    "lastTransitionTime": "2026-11-25T12:00:00Z",
}


@pytest.mark.parametrize(
    "status",
    [{"completionTime": "2026-11-25T12:00:00Z"}, {"conditions": [SUSPENDED]}],
    ids=["ended", "suspended"],
)
def test_pods_may_be_corrected_while_the_job_has_none(fresh, status):
    data = [{"indexes": "0", "nodeSelector": {"pool": "retired"}}]
    fresh.done("create", "-f", "-", given=job({"workers.data": data, "suspend": True}))
    begun(fresh)
    early = job({"workers.data": data, "suspend": True, "workers.image": "other:1"})
    assert "unless it is suspended" in fresh.refused("replace", "-f", "-", given=early), (
        "the operator has not stopped the pods yet"
    )
    patch = json.dumps({"status": status})
    fresh.done("patch", "fj", "mnist", "--subresource=status", "--type=merge", "-p", patch)
    corrected = {
        "profile": "large",
        "workers.image": "other:1",
        "coordinator.template": {"spec": {"nodeSelector": {"a": "b"}}},
        "coordinator.maxRestarts": 9,
    }
    fresh.done("replace", "-f", "-", given=job(corrected))
    for path, value in (("coordinator.checkpoint.claimName", "c"), ("seed", 7)):
        assert "is immutable" in fresh.refused(
            "replace", "-f", "-", given=job({**corrected, path: value})
        )


@pytest.mark.parametrize("exposing", [{"secureAggregation": False}, {"members": "quorum"}])
def test_terms_that_expose_a_site_have_to_allow_results_by_site(fresh, exposing):
    terms = {
        "name": "heart",
        "dataset": "heart",
        "sites": ["a", "b", "c"],
        "kinds": ["code"],
        "jobs": 2,
        "until": "2999-01-01",
    }
    fresh.done("create", "-f", "-", given=job({"study.terms": terms}))
    # A site would take any other default for an amendment.
    assert fresh.job().spec.study.terms == StudyTerms.model_validate(terms)

    exposed = job({"study.terms": terms | exposing}, name="exposed")
    assert "set resultsBySite: true" in fresh.refused("create", "-f", "-", given=exposed)
    exposed["spec"]["study"]["terms"]["resultsBySite"] = True
    fresh.done("create", "-f", "-", given=exposed)


@pytest.mark.parametrize("fields", [{"studies": {"heart": "1"}}, {"jobsLeft": {"heart": 4}}])
def test_a_map_in_the_status_of_a_site_can_become_empty(fresh, fields):
    fresh.kubernetes.wait_for_crds("federatedsites.fedcore.dev")
    site = {
        "apiVersion": "fedcore.dev/v1alpha1",
        "kind": "FederatedSite",
        "metadata": {"name": "a"},
    }
    fresh.done("apply", "-f", "-", given=site | {"spec": {"publicKey": f"ed25519:{'a' * 43}="}})
    for status in SiteStatus(**fields), SiteStatus():
        options = ("--server-side", "--subresource=status", "--field-manager=gateway", "-o", "json")
        stored = fresh.done("apply", *options, "-f", "-", given=site | {"status": status.to_api()})
        assert SiteStatus(**json.loads(stored)["status"]) == status


def test_three_sites_get_masks_and_keep_them(fresh):
    sites = [{"name": name, "indexes": str(index)} for index, name in enumerate("abc")]
    assert "with fewer than 3 sites" in fresh.refused(
        "create", "-f", "-", given=job({"workers.sites": sites[:2]})
    )
    assert "trimmedmean cannot be used with secure aggregation" in fresh.refused(
        "create",
        "-f",
        "-",
        given=job({"workers.sites": sites, "aggregation.algorithm": "trimmedmean"}),
    )
    fresh.done("create", "-f", "-", given=job({"workers.sites": sites}))
    spec = fresh.job().spec
    assert spec.security.secure_aggregation.mode == "required"
    assert (spec.quorum.percent, spec.workload.min_epochs) == (100, None), (
        "the API server has not filled in other defaults"
    )
    begun(fresh)
    assert "workers.replicas and workersPerRound are immutable" in fresh.refused(
        "scale", "fj/mnist", "--replicas=5"
    )
    assert "are immutable" in fresh.refused(
        "patch", "fj/mnist", "--type=merge", "-p", '{"spec": {"quorum": {"workersPerRound": 3}}}'
    )
    assert "would turn secure aggregation on or off" in fresh.refused(
        "replace", "-f", "-", given=job()
    )


def test_a_template_is_compared_down_to_its_leaves(fresh):
    deep = {
        "spec": {"containers": [{"name": "worker", "resources": {"limits": {"memory": "1Gi"}}}]}
    }
    fresh.done("create", "-f", "-", given=job({"workers.template": deep}))
    begun(fresh)
    deeper = json.loads(json.dumps(deep).replace("1Gi", "2Gi"))
    assert "spec.workers.template is immutable" in fresh.refused(
        "replace", "-f", "-", given=job({"workers.template": deeper})
    )
    assert "spec.workers.template is immutable" in fresh.refused("replace", "-f", "-", given=job())


def test_mutable_fields_may_change_while_the_job_runs(fresh):
    one, two = (
        {"indexes": str(index), "claimName": f"site-{index}", "mountPath": "/data"}
        for index in (0, 1)
    )
    fresh.done("create", "-f", "-", given=job({"workers.data": [one]}))
    begun(fresh)
    allowed = {
        "workers.replicas": 8,
        "rounds": 9,
        "quorum.percent": 50,
        "suspend": True,
        "cleanPodPolicy": "All",
        "workers.data": [two, one],
    }
    fresh.done("replace", "-f", "-", given=job(allowed))
    assert "rounds can only be increased" in fresh.refused(
        "replace", "-f", "-", given=job({**allowed, "rounds": 8})
    )
    assert "can only be added to" in fresh.refused(
        "replace", "-f", "-", given=job({**allowed, "workers.data": [two]})
    )
    refused = {
        "type": "Accepted",
        "status": "False",
        "reason": "InvalidJob",
        "message": "",
        "lastTransitionTime": "2026-11-25T12:00:00Z",
    }
    patch = json.dumps({"status": {"conditions": [refused]}})
    fresh.done("patch", "fj", "mnist", "--subresource=status", "--type=merge", "-p", patch)
    fresh.done("replace", "-f", "-", given=job({**allowed, "workers.data": [two], "rounds": 8}))


def test_scale_keeps_the_quorum_in_reach(fresh):
    fresh.done("create", "-f", "-", given=job({"quorum.minWorkers": 3}))
    fresh.done("scale", "fj/mnist", "--replicas=6")
    assert fresh.job().spec.workers.replicas == 6
    assert "quorum.minWorkers must not be greater than" in fresh.refused(
        "scale", "fj/mnist", "--replicas=2"
    )


def test_a_status_is_stored_as_it_is_and_fills_the_columns(fresh):
    fresh.done("create", "-f", "-", given=job())
    status = Status.model_validate(
        {
            "phase": "Running",
            "startTime": "2026-11-25T12:00:00Z",
            "progress": {
                "display": "7/20",
                "metricDisplay": "f1 0.962",
                "best": {"round": 5, "metric": "f1", "value": "0.97"},
            },
            "workers": {"display": "3/4"},
            "restarts": 1,
            "replacedPods": 2,
            "conditions": [
                {
                    "type": "QuorumMet",
                    "status": "True",
                    "reason": "Enough",
                    "lastTransitionTime": "2026-11-25T12:00:00Z",
                    "message": "m",
                }
            ],
        }
    )
    fresh.done(
        "patch",
        "fj",
        "mnist",
        "--subresource=status",
        "--type=merge",
        "-p",
        json.dumps({"status": status.to_api()}),
    )
    assert fresh.job().status == status
    line = fresh.done("get", "fj", "mnist", "--no-headers").split()
    assert line[:9] == ["mnist", "Running", "7/20", "3/4", "True", "f1", "0.962", "5", "2"]


def test_all_objects_of_a_job_are_taken(fresh):
    data = [
        {"indexes": "0", "claimName": "site-{index}", "mountPath": "/data"},
        {
            "indexes": "1-2",
            "volume": {"configMap": {"name": "x"}},
            "mountPath": "/data",
            "nodeSelector": {"zone": "a"},
        },
        {"indexes": "3", "resources": {"limits": {"memory": "1Gi"}}},
    ]
    claim = {"spec": {"resources": {"requests": {"storage": "1Gi"}}}}
    template = {
        "spec": {"containers": [{"name": "worker", "resources": {"requests": {"cpu": "1"}}}]}
    }
    changes = {
        "workers.data": data,
        "coordinator.checkpoint.volumeClaimTemplate": claim,
        "workers.template": template,
    }
    fresh.done("create", "-f", "-", given=job(changes))
    stored = fresh.job()
    others = [
        service(stored, 1),
        *network_policies(stored, SETTINGS),
        worker_budget(stored),
        pod_secret(stored, 0, 1, stored.uid, {"token": "t"}),
        coordinator_pod(
            stored, SETTINGS, resolve_images(stored, SETTINGS), 2, job_input(stored, (1,), None)
        ),
    ]
    for manifest in [*dry_run_manifests(stored, SETTINGS), *others]:
        fresh.done("create", "--dry-run=server", "--validate=strict", "-f", "-", given=manifest)


@pytest.mark.parametrize(
    ("template", "reason", "words"),
    [
        pytest.param(
            {"spec": {"containers": [{"name": "worker", "resorces": {}}]}},
            "InvalidPodTemplate",
            "resorces",
            id="a typo",
        ),
        pytest.param(
            {
                "spec": {
                    "containers": [{"name": "worker", "resources": {"limits": {"memory": "much"}}}]
                }
            },
            "InvalidPodTemplate",
            "quantities must match",
            id="a value",
        ),
        pytest.param(
            {"spec": {"hostNetwork": True}},
            "PodForbidden",
            "violates PodSecurity",
            id="more than the namespace allows",
        ),
    ],
)
def test_a_dry_run_says_what_is_wrong_with_a_template(fresh, template, reason, words):
    fresh.done("create", "-f", "-", given=job({"workers.template": template}))
    stored = fresh.job()
    url = f"/api/v1/namespaces/{fresh.namespace}/pods?dryRun=All&fieldValidation=Strict"
    worker = next(
        pod for pod in dry_run_manifests(stored, SETTINGS) if "worker" in pod["metadata"]["name"]
    )
    said = fresh("create", "--raw", url, "-f", "-", given=worker).stderr
    code = {"InvalidPodTemplate": 422 if "BadRequest" not in said else 400, "PodForbidden": 403}[
        reason
    ]
    assert dry_run_result(ApiStatus(code, said)).reason == reason
    assert words in said


def test_a_study_needs_terms_with_its_name(kubectl):
    study = {"apiVersion": "fedcore.dev/v1alpha1", "kind": "FederatedStudy"}
    study["metadata"] = {"name": "heart"}
    terms = {
        "dataset": "stays",
        "sites": ["a"],
        "kinds": ["code"],
        "jobs": 5,
        "until": "2999-01-01",
    }
    for spec in {}, {"terms": terms | {"name": "bone"}}:
        error = kubectl.refused("create", "-f", "-", given=study | {"spec": spec})
        assert "terms.name must equal metadata.name" in error
    kubectl.done("create", "-f", "-", given=study | {"spec": {"terms": terms | {"name": "heart"}}})
