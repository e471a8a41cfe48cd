"""The rendered chart agrees with the code: permissions, ports, probes, labels, settings."""

import json
import re
from pathlib import Path

import pytest
import yaml

from fedcore.spec.crd import PLURALS, definition, definition_yaml
from fedcore.spec.pod_checks import RESERVED_PATHS
from fedcore.version import RELEASE
from fedcore_operator.api import names
from fedcore_operator.api.profiles import Profile, RoleProfile
from fedcore_operator.api.settings import OperatorSettings
from fedcore_operator.clients.permissions import (
    JOB_PERMISSIONS,
    OPERATOR_PERMISSIONS,
    VOLUME_PERMISSION,
)
from tests.docs.pages import pages

pytestmark = pytest.mark.integration
CHART = Path(__file__).parents[2] / "charts/fedcore"
SCHEMA = json.loads((CHART / "values.schema.json").read_text())
GATEWAY = "--set=gateway.enabled=true,gateway.host=fl.example.org,gateway.tlsSecret=fl"
RESTRICTED = {
    "allowPrivilegeEscalation": False,
    "readOnlyRootFilesystem": True,
    "capabilities": {"drop": ["ALL"]},
}


def rights(role):
    return {
        (group, resource, verb, tuple(rule.get("resourceNames", ())))
        for rule in role["rules"]
        for group in rule["apiGroups"]
        for resource in rule["resources"]
        for verb in rule["verbs"]
    }


def listed(some):
    return {(one.group, one.resource, verb, one.names) for one in some for verb in one.verbs}


def environment(container):
    return {one["name"]: one.get("value", one.get("valueFrom")) for one in container["env"]}


def settings_of(objects):
    (container,) = objects.one("Deployment", "r")["spec"]["template"]["spec"]["containers"]
    return OperatorSettings.read(
        {
            name: value if isinstance(value, str) else "x"
            for name, value in environment(container).items()
        }
    )


def test_cluster_mode_has_exactly_the_rights_of_the_code(render):
    objects = render()
    assert rights(objects.one("ClusterRole", "own-r")) == listed(JOB_PERMISSIONS)
    assert rights(objects.one("Role", "r-own")) == listed(OPERATOR_PERMISSIONS)
    assert [one["metadata"]["namespace"] for one in objects.of("Role")] == ["own"]
    bindings = [*objects.of("ClusterRoleBinding"), *objects.of("RoleBinding")]
    assert {subject["name"] for one in bindings for subject in one["subjects"]} == {"r"}


def test_namespaced_mode_has_the_same_rights_in_each_namespace_and_none_elsewhere(render):
    objects = render("--set=namespaces={a,b}")
    assert objects.of("ClusterRoleBinding") == []
    assert {one["metadata"]["namespace"]: rights(one) for one in objects.of("Role")} == {
        "a": listed(JOB_PERMISSIONS),
        "b": listed(JOB_PERMISSIONS),
        "own": listed(OPERATOR_PERMISSIONS),
    }
    assert {one["metadata"]["namespace"] for one in objects.of("RoleBinding")} == {"a", "b", "own"}
    (container,) = objects.one("Deployment", "r")["spec"]["template"]["spec"]["containers"]
    assert environment(container)["FEDCORE_NAMESPACES"] == "a,b"


@pytest.mark.parametrize(
    ("values", "is_granted"),
    [
        ("rbac.kueue=auto", True),
        ("rbac.kueue=never", False),
        ("namespaces={a},rbac.kueue=always", True),
    ],
)
def test_the_right_to_read_flavors_can_be_chosen(render, values, is_granted):
    bindings = render(f"--set={values}").of("ClusterRoleBinding")
    assert ("own-r-kueue" in [one["roleRef"]["name"] for one in bindings]) == is_granted


@pytest.mark.parametrize(
    ("values", "retains"),
    [
        ("jobs.retainVolumes=auto", True),
        ("jobs.admissionPolicy=false", True),
        ("jobs.retainVolumes=never", False),
        ("namespaces={a}", False),
        ("namespaces={a},jobs.retainVolumes=always", True),
    ],
)
def test_the_right_to_retain_volumes_comes_only_with_its_policy(render, values, retains):
    objects = render(f"--set={values}")
    assert settings_of(objects).retain_volumes == retains
    kinds = {one["kind"] for one in objects if one["metadata"]["name"] == "own-r-volumes"}
    assert ("ClusterRoleBinding" in kinds) == retains
    assert ("ValidatingAdmissionPolicyBinding" in kinds) == retains
    if retains:
        assert rights(objects.one("ClusterRole", "own-r-volumes")) == listed([VOLUME_PERMISSION])


def test_no_rule_has_a_wildcard(render):
    for role in [*render().of("ClusterRole"), *render().of("Role")]:
        assert "*" not in str(role["rules"])


def test_without_rbac_there_are_no_roles(render):
    objects = render("--set=rbac.create=false")
    assert not [one for one in objects if one["apiVersion"].startswith("rbac.")]


def test_the_operators_pod_passes_the_restricted_level_and_bears_the_labels_of_the_policies(render):
    template = render().one("Deployment", "r")["spec"]["template"]
    assert names.OPERATOR_LABELS.items() <= template["metadata"]["labels"].items()
    spec = template["spec"]
    assert (spec["securityContext"]["runAsNonRoot"], spec["securityContext"]["seccompProfile"]) == (
        True,
        {"type": "RuntimeDefault"},
    )
    (container,) = spec["containers"]
    assert container["securityContext"] == RESTRICTED
    assert spec["enableServiceLinks"] is False


def test_every_variable_is_a_setting_and_the_values_are_read(render):
    (container,) = render("--set=jobs.networkPolicy.enabled=false").one("Deployment", "r")["spec"][
        "template"
    ]["spec"]["containers"]
    given = environment(container)
    variables = {name for name in given if name.startswith("FEDCORE_")}
    assert variables <= {
        OperatorSettings.variable(field) for field in OperatorSettings.model_fields
    }
    texts = {name: value if isinstance(value, str) else "x" for name, value in given.items()}
    settings = OperatorSettings.read(texts)
    assert settings.network_policy is False
    assert settings.profiles["default"].workers.image == f"fedcore-worker:{RELEASE}"
    assert settings.ca_secret == "fedcore-ca"


def test_the_job_policy_reaches_the_operator(render):
    allowed = {
        "images": ["registry.example.com/*"],
        "secrets": ["a", "b-*"],
        "variables": ["MLFLOW_*"],
        "scripts": ["ml/train.py"],
    }
    (container,) = render(
        "--set=jobs.templates=placement", f"--set-json=jobs.allowed={json.dumps(allowed)}"
    ).one("Deployment", "r")["spec"]["template"]["spec"]["containers"]
    settings = OperatorSettings.read(
        {
            name: value if isinstance(value, str) else "x"
            for name, value in environment(container).items()
        }
    )
    assert settings.templates == "placement"
    assert settings.allowed_images == ("registry.example.com/*",)
    assert settings.allowed_secrets == ("a", "b-*")
    assert (settings.allowed_variables, settings.allowed_scripts) == (
        ("MLFLOW_*",),
        ("ml/train.py",),
    )
    assert settings.allowed_service_accounts == settings.allowed_claims == ()


def test_the_rules_for_shipped_projects_reach_the_operator(render):
    index = {
        "url": "https://index.example.com/simple",
        "secret": "index",
        "egress": [{"ports": [{"port": 443}]}],
    }
    projects = {"allow": "never", "index": index}
    (container,) = render(f"--set-json=jobs.projects={json.dumps(projects)}").one(
        "Deployment", "r"
    )["spec"]["template"]["spec"]["containers"]
    settings = OperatorSettings.read(
        {
            name: value if isinstance(value, str) else "x"
            for name, value in environment(container).items()
        }
    )
    assert settings.projects == "never"
    assert [
        settings.project_index,
        settings.project_index_secret,
        settings.project_index_egress,
    ] == list(index.values())


def test_ports_and_probes_are_those_of_the_code(render):
    (container,) = render().one("Deployment", "r")["spec"]["template"]["spec"]["containers"]
    ports = {one["name"]: one["containerPort"] for one in container["ports"]}
    defaults = OperatorSettings.model_fields
    assert ports == {
        "metrics": defaults["metrics_port"].default,
        "health": defaults["health_port"].default,
    }
    assert container["livenessProbe"]["httpGet"] == {"path": "/healthz", "port": "health"}
    assert container["readinessProbe"]["httpGet"] == {"path": "/readyz", "port": "metrics"}
    (mount,) = [one for one in container["volumeMounts"] if one["name"] == "ca"]
    assert mount["mountPath"] == defaults["ca_dir"].default


def test_the_pod_of_helm_test_has_requests_for_quotas(render):
    (container,) = render().one("Pod", "r-check")["spec"]["containers"]
    assert container["resources"]["requests"].keys() == {"cpu", "memory"}


def test_a_digest_wins_over_a_tag(render):
    digest = "sha256:" + "0" * 64
    places = [f"profiles.default.{role}.image" for role in ("coordinator", "workers")]
    chosen = [f"--set={place}.digest={digest},{place}.tag=v1" for place in ("image", *places)]
    (container,) = render(*chosen).one("Deployment", "r")["spec"]["template"]["spec"]["containers"]
    assert container["image"] == f"fedcore-operator@{digest}"
    profile = settings_of(render(*chosen)).profiles["default"]
    assert (profile.coordinator.image, profile.workers.image) == (
        f"fedcore-coordinator@{digest}",
        f"fedcore-worker@{digest}",
    )


def test_a_profile_with_its_own_image_does_not_inherit_the_digest(render):
    gpu = {
        "namespaces": ["a"],
        "workers": {"image": {"repository": "cuda", "tag": "12", "pullPolicy": "Always"}},
    }
    objects = render(
        f"--set-json=profiles.gpu={json.dumps(gpu)}",
        f"--set=profiles.default.workers.image.digest=sha256:{'0' * 64}",
    )
    profiles = settings_of(objects).profiles
    assert (profiles["gpu"].workers.image, profiles["gpu"].workers.image_pull_policy) == (
        "cuda:12",
        "Always",
    )
    assert profiles["gpu"].coordinator == profiles["default"].coordinator


def test_schema_code_and_page_name_the_same_settings_of_a_profile():
    page = (CHART.parents[1] / "docs/guides/profiles.md").read_text()
    for name, model in (("profile", Profile), ("role", RoleProfile)):
        fields = {field.alias for field in model.model_fields.values()} - {"imagePullPolicy"}
        assert SCHEMA["definitions"][name]["properties"].keys() == fields
        assert [field for field in fields if f"`{field}" not in page] == []


def test_names_that_yaml_takes_for_something_else_are_names(helm):
    words = [
        "--namespace=y",
        '--set-json=namespaces=["on"]',
        "--set-string=ca.existingSecret=1",
        "--set-string=priorityClassName=no",
    ]
    secrets = '--set-json=imagePullSecrets=[{"name": "5"}, {"name": "six"}]'
    objects = [
        one
        for one in yaml.safe_load_all(helm("template", "off", str(CHART), *words, secrets).stdout)
        if one
    ]
    for one in objects:
        texts = [
            one["metadata"]["name"],
            one["metadata"].get("namespace", ""),
            *one["metadata"]["labels"].values(),
        ]
        assert all(isinstance(text, str) for text in texts), one["metadata"]
    (deployment,) = [one for one in objects if one["kind"] == "Deployment"]
    spec = deployment["spec"]["template"]["spec"]
    assert (
        spec["priorityClassName"],
        spec["serviceAccountName"],
        spec["volumes"][0]["secret"]["secretName"],
    ) == ("no", "off", "1")
    assert environment(spec["containers"][0])["FEDCORE_IMAGE_PULL_SECRETS"] == "5,six"
    assert {one["metadata"]["namespace"] for one in objects if "namespace" in one["metadata"]} == {
        "y",
        "on",
    }


def pods_of(objects):
    """Return the pods of the operator, the gateway and ``helm test``."""
    templates = [deployment["spec"]["template"] for deployment in objects.of("Deployment")]
    assert len(templates) == 2
    return [*templates, objects.one("Pod", "r-check")]


def as_flags(values):
    return [f"--set-json={name}={json.dumps(value)}" for name, value in values.items()]


def test_every_pod_of_the_release_has_the_settings_of_the_values(render):
    placement = {
        "nodeSelector": {"disk": "ssd"},
        "tolerations": [{"operator": "Exists"}],
        "affinity": {"podAffinity": {}},
        "priorityClassName": "high",
        "imagePullSecrets": [{"name": "registry"}],
    }
    variable = {"name": "HTTPS_PROXY", "value": "http://proxy"}
    volume = {"name": "trust", "configMap": {"name": "trust"}}
    mount = {"name": "trust", "mountPath": "/trust"}
    others = {
        "topologySpreadConstraints": [{"maxSkew": 1, "topologyKey": "zone"}],
        "commonLabels": {"owner": "ml"},
        "podLabels": {"team": "a", "app.kubernetes.io/component": "taken"},
        "podAnnotations": {"a": "b"},
        "podSecurityContext": {"runAsUser": None, "fsGroup": 1000660000},
        "securityContext": {"runAsGroup": 7},
        "extraEnv": [variable],
        "extraVolumes": [volume],
        "extraVolumeMounts": [mount],
    }
    objects = render(GATEWAY, *as_flags(placement | others))
    assert {manifest["metadata"]["labels"]["owner"] for manifest in objects} == {"ml"}
    for pod in pods_of(objects):
        spec = pod["spec"]
        labels = pod["metadata"]["labels"]
        assert placement.items() <= spec.items()
        assert (labels["team"], pod["metadata"]["annotations"]["a"]) == ("a", "b")
        assert labels["app.kubernetes.io/component"] in {"operator", "gateway"}
        (spread,) = spec["topologySpreadConstraints"]
        assert len(spread["labelSelector"]["matchLabels"]) == 3
        assert spread["labelSelector"]["matchLabels"].items() <= labels.items()
        assert "runAsUser" not in spec["securityContext"]
        assert spec["securityContext"]["fsGroup"] == 1000660000
        assert volume in spec["volumes"]
        for container in spec["containers"]:
            assert container["securityContext"] == RESTRICTED | {"runAsGroup": 7}
            gets_extras = container["name"] != "haproxy"
            assert (variable in container["env"]) == gets_extras
            assert (mount in container["volumeMounts"]) == gets_extras


def test_the_gateway_may_be_placed_elsewhere(render):
    objects = render(GATEWAY, "--set=nodeSelector.pool=system,gateway.nodeSelector.edge=a")
    selectors = [pod["spec"]["nodeSelector"] for pod in pods_of(objects)]
    assert selectors == [{"pool": "system"}, {"edge": "a"}, {"pool": "system"}]


def test_an_upgrade_keeps_the_old_operator_until_the_new_one_is_ready(render):
    strategy = render().one("Deployment", "r")["spec"]["strategy"]
    assert strategy == {"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}}


def test_the_template_in_the_guide_reaches_the_operator(render):
    (page,) = [page for page in pages() if page.path == "docs/guides/profiles.md"]
    (block,) = [block for block in page.blocks if "runtimeClassName" in block.text]
    template = yaml.safe_load(block.text)["profiles"]["default"]["workers"]["template"]
    objects = render(*as_flags({"profiles.default.workers.template": template}))
    assert settings_of(objects).profiles["default"].workers.template == template


def test_a_profile_may_not_mount_where_the_operator_does(helm):
    mounts = [{"name": "a", "mountPath": f"{path}/a"} for path in RESERVED_PATHS]
    containers = [{"name": "worker", "volumeMounts": mounts}]
    flags = as_flags({"profiles.default.workers.template.spec.containers": containers})
    done = helm("template", "r", str(CHART), *flags, check=False)
    assert [path for path in RESERVED_PATHS if f"{path}/a" not in done.stderr] == []


@pytest.mark.parametrize(
    ("release", "values", "jobs"),
    [
        ("default", [], "training"),
        ("fedcore-system", [], "default"),
        ("a", ["--set=namespaces={a,b}"], "b"),
        ("default", ["--set=test.namespace=team"], "team"),
    ],
)
def test_the_first_job_is_never_in_the_operators_namespace(apiserver, release, values, jobs):
    output = apiserver.helm(
        "install", "r", CHART, f"--namespace={release}", "--dry-run=client", *values
    )
    manifests, _, notes = output.partition("NOTES:")
    assert f"kubectl apply --namespace {jobs} -f -" in notes
    assert (f"kubectl create namespace {jobs}" in notes) == (jobs in {"training", "team"})
    assert re.search(rf"FEDCORE_TEST_NAMESPACE\s+value: {jobs}\n", manifests)


def test_with_some_namespaces_the_release_can_do_without_cluster_wide_objects(render):
    objects = render(
        "--set=namespaces={a,b},crds.install=false,rbac.aggregate=false,jobs.admissionPolicy=false"
    )
    assert [one for one in objects if "namespace" not in one["metadata"]] == []


def test_no_budget_holds_up_the_drain_of_the_operators_node(render):
    assert render().of("PodDisruptionBudget") == []


def test_an_older_kubernetes_is_refused(helm):
    done = helm("template", "r", str(CHART), "--kube-version=1.30.0", check=False)
    assert "1.31" in done.stderr
    assert done.returncode != 0


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        pytest.param(
            [],
            ["helm test r --namespace own", "--for=condition=Complete", "--take-ownership"],
            id="defaults",
        ),
        pytest.param(
            ["--set=namespaces={a,b}"],
            ["in a, b.", "kubectl apply --namespace a -f"],
            id="some namespaces",
        ),
        pytest.param(
            ["--set=crds.install=false"],
            ["Apply the CRDs yourself", "kubectl apply --server-side -f crds/"],
            id="no CRD",
        ),
        pytest.param(
            ["--set=jobs.networkPolicy.enabled=false"],
            ["every pod in the cluster can reach"],
            id="no policies",
        ),
    ],
)
def test_the_notes_say_what_to_do_next(apiserver, settings, words):
    said = apiserver.helm("install", "r", CHART, "--namespace=own", "--dry-run=client", *settings)
    notes = said.partition("NOTES:")[2]
    assert [word for word in words if word not in notes] == []


def leaves(values, schema, path=""):
    """Paths of the values that a user sets, as the schema has them: its objects with free keys
    count as one.
    """
    for name, value in values.items():
        inner = schema["properties"][name]
        if isinstance(value, dict) and value and (properties := resolved(inner).get("properties")):
            assert value.keys() == properties.keys(), f"{path}{name}"
            yield from leaves(value, resolved(inner), f"{path}{name}.")
        else:
            yield f"{path}{name}"


def resolved(schema):
    reference = schema.get("$ref", "").rpartition("/")[2]
    return SCHEMA["definitions"][reference] if reference else schema


def test_values_schema_and_page_name_the_same():
    values = yaml.safe_load((CHART / "values.yaml").read_text())
    assert values.keys() == SCHEMA["properties"].keys() - {"global"}
    table = (
        (CHART.parents[1] / "docs/reference/chart.md")
        .read_text()
        .partition("## Values")[2]
        .partition("\n## ")[0]
    )
    named = [
        name
        for row in re.findall(r"^\| (`[^|]*) \|", table, re.MULTILINE)
        for name in re.findall(r"`([^`]+)`", row)
    ]
    assert sorted(named) == sorted(leaves(values, SCHEMA))


@pytest.mark.parametrize("plural", PLURALS)
def test_a_crd_is_that_of_the_models_and_stays_when_the_release_goes(render, plural):
    crd = render().one("CustomResourceDefinition", f"{plural}.fedcore.dev")
    assert crd["metadata"]["annotations"]["helm.sh/resource-policy"] == "keep"
    assert crd["spec"] == definition(plural)["spec"]
    assert (CHART / f"files/crds/{plural}.yaml").read_text() == definition_yaml(plural)
    assert render("--set=crds.install=false").of("CustomResourceDefinition") == []


def test_the_policy_lets_out_no_more_than_is_needed(render):
    policy = render("--set-json=monitoring.from=[]").one("NetworkPolicy", "r")["spec"]
    assert (policy["policyTypes"], policy["ingress"]) == (["Ingress", "Egress"], [])
    anywhere = {
        port["port"] for rule in policy["egress"] for port in rule["ports"] if not rule.get("to")
    }
    to_some = {
        port["port"] for rule in policy["egress"] for port in rule["ports"] if rule.get("to")
    }
    assert (anywhere, to_some) == ({443, 6443}, {53, names.METRICS_PORT})
    assert render("--set=operatorNetworkPolicy=false").of("NetworkPolicy") == []


def test_versions_are_one(render):
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert chart["version"] == chart["appVersion"] == RELEASE


@pytest.mark.parametrize(
    ("value", "words"),
    [
        pytest.param("--set=replica=2", "replica", id="a typo"),
        pytest.param("--set=image.digest=latest", "digest", id="no digest"),
        pytest.param("--set=progress.pollSeconds=0", "pollSeconds", id="too often"),
        pytest.param("--set=namespaces={A}", "namespaces", id="no namespace's name"),
        pytest.param(
            "--set=monitoring.monitors=true", "monitors", id="neither auto nor always nor never"
        ),
        pytest.param(
            "--set=jobs.templates=some", "templates", id="neither any nor placement nor none"
        ),
        pytest.param(
            "--set=jobs.projects.index.url=https://example.com/simple",
            "needs jobs.projects.index.egress",
            id="no way to it",
        ),
        pytest.param(
            "--set=jobs.projects.index.secret=index",
            "needs jobs.projects.index.url",
            id="a password for no index",
        ),
        pytest.param(
            "--set=jobs.projects.index.url=https://me:word@example.com",
            "index.url.*not match",
            id="a password for all pods",
        ),
        pytest.param('--set-json=jobs.allowed.images=["a,b"]', "images", id="two names in one"),
        pytest.param(
            "--set=profiles.gpu.scratchSize=1Gi",
            "profiles.gpu.namespaces: list",
            id="a profile for nobody",
        ),
        pytest.param(
            "--set=profiles.default.checkpointVolume.whenDeleted=delete",
            "whenDeleted",
            id="an unknown policy for claims",
        ),
        pytest.param(
            "--set=profiles.default.namespaces={a}",
            "is for all namespaces",
            id="a restricted default profile",
        ),
        pytest.param("--set=profiles.default.bucket=my-bucket", "bucket", id="no URL of a bucket"),
        pytest.param(
            "--set=profiles.default.workers.nodeSelectors.a=b",
            "nodeSelectors",
            id="a typo in a profile",
        ),
        pytest.param(
            "--set=profiles.default.workers.template.spec.serviceAccountName=a",
            "set serviceAccountName in profiles.default.workers instead",
            id="a setting in a profile's template",
        ),
        pytest.param(
            "--set=profiles.default.coordinator.template.spec.volumes[0].name=fedcore-key",
            "remove fedcore-key, which the operator reserves",
            id="a volume of the operator",
        ),
        pytest.param(
            "--set=profiles.default.workers.template.spec.containers[0].name=workers",
            "FedCore's own is called worker",
            id="a typo in a container's name",
        ),
        pytest.param(
            "--set=namespaces={default}", "release's own namespace", id="no namespace for jobs"
        ),
        pytest.param("--set=monitoring.interval=often", "interval", id="no interval"),
        pytest.param("--set=monitoring.runbookBaseUrl=docs", "runbookBaseUrl", id="no address"),
    ],
)
def test_wrong_values_are_refused(helm, value, words):
    done = helm("template", "r", str(CHART), value, check=False)
    assert done.returncode != 0
    assert re.search(words, done.stderr)
