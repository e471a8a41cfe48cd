"""The chart of a site: one pod that connects to the organizer, and to which nobody connects."""

import json
from pathlib import Path

import pytest
import yaml
from typer.main import get_command

from fedcore.protocol.auth.keys import create_site_key, public_text, read_site_key
from fedcore.version import RELEASE
from fedcore_studies.cli.site import app
from fedcore_studies.federation.site.policy import SitePolicy

pytestmark = [pytest.mark.studies, pytest.mark.integration]
CHART = Path(__file__).parents[2] / "charts/fedcore-site"
POLICY = "hubs: [{url: 'https://fl.example.org', key: 'ed25519:...'}]\n"


@pytest.fixture
def install(helm, tmp_path):
    """Render what ``helm install site`` would create."""
    (tmp_path / "site.yaml").write_text(POLICY)

    def install(*values, check=True):
        given = [f"--set-file=policy={tmp_path / 'site.yaml'}", *values]
        done = helm(
            "template",
            "site",
            str(CHART),
            "--namespace=own",
            "--kube-version=1.31.0",
            *given,
            check=check,
        )
        return (
            {one["kind"]: one for one in yaml.safe_load_all(done.stdout) if one}
            if check
            else done.stderr
        )

    return install


def pod(objects):
    return objects["Deployment"]["spec"]["template"]["spec"]


def test_a_policy_is_enough(install):
    objects = install()
    assert set(objects) == {"ConfigMap", "PersistentVolumeClaim", "NetworkPolicy", "Deployment"}
    assert objects["ConfigMap"]["data"] == {"site.yaml": POLICY}
    assert objects["NetworkPolicy"]["spec"]["ingress"] == []
    (container,) = pod(objects)["containers"]
    assert container["image"] == f"fedcore-worker:{RELEASE}"
    given = {one["name"]: one.get("value") for one in container["env"]}
    known = {parameter.envvar for parameter in get_command(app).commands["run"].params}
    assert {name for name in given if name.startswith("FEDCORE_")} <= known
    mounted = tuple(one["mountPath"] for one in container["volumeMounts"])
    assert all(
        given[name].startswith(mounted)
        for name in ("FEDCORE_SITE_KEY", "FEDCORE_POLICY", "FEDCORE_STATE_DIR")
    )


@pytest.mark.parametrize("name", ["ca.pem", "hub-0123456789abcdef.pem"])
def test_the_certificates_lie_where_the_policy_expects_them(install, tmp_path, name):
    policy = POLICY.replace("}", f", caFile: {name}}}")
    (tmp_path / "site.yaml").write_text(policy)
    assert install("--set=ca=text")["ConfigMap"]["data"] == {"site.yaml": policy, name: "text"}


@pytest.mark.parametrize("limits", [{}, {"memoryGigabytes": 4}])
def test_running_without_a_sandbox_keeps_the_rest_of_the_policy(install, tmp_path, limits):
    if limits:
        (tmp_path / "site.yaml").write_text(f"{POLICY}sandbox: {limits}")
    text = install("--set=runCodeWithoutSandbox=true")["ConfigMap"]["data"]["site.yaml"]
    sandbox = {"enabled": False, **limits}
    assert yaml.safe_load(text) == yaml.safe_load(POLICY) | {"sandbox": sandbox}


def test_values_add_datasets_to_the_policy(install, tmp_path):
    create_site_key(tmp_path / "hub.key")
    policy = POLICY.replace("ed25519:...", public_text(read_site_key(tmp_path / "hub.key")))
    file = tmp_path / "site.yaml"
    file.write_text(policy + "datasets: {old: {path: /data/old.csv}}")
    datasets = {
        "stays": {"path": "stays.csv", "columns": ["no", "1"], "minSamples": 1000000},
        "scans": {"path": "/scans", "privacy": {"epsilon": 3, "delta": 1e-6}},
    }
    objects = install(
        "--set=data.claimName=patients", f"--set-json=datasets={json.dumps(datasets)}"
    )
    file.write_text(objects["ConfigMap"]["data"]["site.yaml"])
    old, scans, stays = SitePolicy.read(file).datasets.values()
    assert [str(one.path) for one in (old, scans, stays)] == [
        "/data/old.csv",
        "/scans",
        "/data/stays.csv",
    ]
    assert (stays.columns, stays.min_samples, scans.privacy.delta) == (("no", "1"), 10**6, 1e-6)


@pytest.mark.parametrize(
    ("policy", "problem"),
    [
        (POLICY + "datasets: {stays: {minCount: 50}}", "only once"),
        (POLICY.replace("}", ", datasets: []}"), "no hub may ask"),
    ],
)
def test_a_dataset_must_fit_the_policy(install, tmp_path, policy, problem):
    (tmp_path / "site.yaml").write_text(policy)
    assert problem in install("--set=data.claimName=a,datasets.stays.path=a.csv", check=False)


def test_the_pod_can_be_adapted_to_a_cluster(install):
    objects = install(
        f"--values={CHART}/sandbox-user-namespace.yaml",
        "--set=runtimeClassName=kata,podSecurityContext.runAsUser=null",
        "--set=commonLabels.team=data,commonAnnotations.owner=it,podAnnotations.mesh=none",
        r"--set=commonLabels.app\.kubernetes\.io/name=other",
        '--set-json=extraVolumes=[{"name": "models", "emptyDir": {}}]',
        '--set-json=extraVolumeMounts=[{"name": "models", "mountPath": "/models"}]',
    )
    template = objects["Deployment"]["spec"]["template"]
    for manifest in *objects.values(), template:
        labels = manifest["metadata"]["labels"]
        assert (labels["team"], labels["app.kubernetes.io/name"]) == ("data", "fedcore-site")
        assert manifest["metadata"]["annotations"]["owner"] == "it"
    assert template["metadata"]["annotations"]["mesh"] == "none"
    assert "helm.sh/resource-policy" in objects["PersistentVolumeClaim"]["metadata"]["annotations"]

    spec = pod(objects)
    (container,) = spec["containers"]
    assert (spec["hostUsers"], spec["runtimeClassName"]) == (False, "kata")
    assert "runAsUser" not in spec["securityContext"]
    assert container["securityContext"]["procMount"] == "Unmasked"
    assert container["securityContext"]["capabilities"] == {"drop": ["ALL"]}
    assert spec["volumes"][-1]["name"] == container["volumeMounts"][-1]["name"] == "models"


def test_the_pod_passes_the_restricted_level(install):
    spec = pod(install())
    assert (spec["securityContext"]["runAsNonRoot"], spec["securityContext"]["seccompProfile"]) == (
        True,
        {"type": "RuntimeDefault"},
    )
    restricted = {
        "allowPrivilegeEscalation": False,
        "readOnlyRootFilesystem": True,
        "capabilities": {"drop": ["ALL"]},
    }
    assert spec["containers"][0]["securityContext"] == restricted
    assert spec["automountServiceAccountToken"] is False


def test_data_gpu_and_own_claims(install, tmp_path):
    (tmp_path / "site.yaml").write_text(POLICY + "sandbox: {devices: [/dev/nvidia0]}\n")
    objects = install(
        "--set=data.claimName=patients,state.claimName=mine,gpus=2,env.HTTPS_PROXY=http://proxy:3128"
    )
    assert "PersistentVolumeClaim" not in objects
    (container,) = pod(objects)["containers"]
    assert container["resources"] == {
        "limits": {"nvidia.com/gpu": 2},
        "requests": {"cpu": "1", "memory": "2Gi"},
    }
    claims = {
        one["name"]: one["persistentVolumeClaim"]
        for one in pod(objects)["volumes"]
        if "persistentVolumeClaim" in one
    }
    assert claims == {
        "data": {"claimName": "patients", "readOnly": True},
        "state": {"claimName": "mine"},
    }
    assert {"name": "data", "mountPath": "/data", "readOnly": True} in container["volumeMounts"]
    assert {"name": "HTTPS_PROXY", "value": "http://proxy:3128"} in container["env"]


@pytest.mark.parametrize(
    ("value", "named"),
    [
        ("keySecret=", "keySecret"),
        ("ca=unused", "caFile"),
        ("replicas=2", "replicas"),
        ("gpus=1", "sandbox.devices"),
        ("datasets.stays.person=id", "path"),
        ("datasets.stays.path=stays.csv", "need a volume"),
    ],
)
def test_wrong_values_are_refused(install, value, named):
    assert named in install(f"--set={value}", check=False)


def test_without_a_policy_nothing_is_installed(helm):
    assert "at '/policy'" in helm("template", "site", str(CHART), check=False).stderr


def test_values_and_schema_name_the_same_and_helm_finds_no_fault(helm, tmp_path):
    values, schema = (
        yaml.safe_load((CHART / "values.yaml").read_text()),
        json.loads((CHART / "values.schema.json").read_text()),
    )
    assert values.keys() == schema["properties"].keys() - {"global"}
    for name, value in values.items():
        if isinstance(value, dict) and "properties" in schema["properties"][name]:
            assert value.keys() == schema["properties"][name]["properties"].keys()
    (tmp_path / "site.yaml").write_text(POLICY)
    helm("lint", "--strict", str(CHART), f"--set-file=policy={tmp_path / 'site.yaml'}")
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert chart["version"] == chart["appVersion"] == RELEASE
