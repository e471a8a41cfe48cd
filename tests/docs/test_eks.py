"""The files, make targets and variables, chart values and objects that docs/guides/eks.md names
exist.
"""

import json
import re
import shlex
from itertools import pairwise

import pytest
import yaml

from fedcore_operator.api.settings import OperatorSettings
from images.build import IMAGES, chart_values
from tests.cluster.places import REPOSITORY

PAGE = REPOSITORY / "docs/guides/eks.md"
TEXT = PAGE.read_text(encoding="utf-8")
COMMANDS = [
    line.strip()
    for block in re.findall(r"```sh\n(.*?)```", TEXT, re.DOTALL)
    for line in block.splitlines()
    if line.strip()
]
INLINE = re.findall(r"`((?:make|helm|kubectl|fedcore|eksctl|aws) [^`]+)`", TEXT)
ALL = [*COMMANDS, *INLINE]
OFFERED_IN_EVERY_ZONE = {
    "eu-west-1": {
        "m7i.large",
        "m6i.large",
        "m7i.xlarge",
        "m6i.xlarge",
        "m6a.xlarge",
        "m5.xlarge",
        "g5.xlarge",
        "g4dn.xlarge",
    },
}
"""Before you add a type, check it with ``aws ec2 describe-instance-type-offerings --location-type
availability-zone``."""


def of(program):
    """Words of each command of a program, variables as they stand."""
    parts = [part.strip() for line in ALL for part in re.split(r"[;|]| do ", line)]
    return [shlex.split(part) for part in parts if part.startswith(f"{program} ")]


def documents(path):
    return [one for one in yaml.safe_load_all(path.read_text(encoding="utf-8")) if one]


def test_files_that_it_names_exist():
    named = set(re.findall(r"(?<![\w/])(?:examples|charts|tests|docs)/[\w./-]*\w", TEXT))
    assert len(named) > 8
    for name in named:
        assert (REPOSITORY / name).exists(), name


def test_make_knows_the_targets_and_variables():
    makefile = (REPOSITORY / "Makefile").read_text(encoding="utf-8")
    image_options = re.search(r"^IMAGE_OPTIONS = (.*)$", makefile, re.MULTILINE)[1]
    assert of("make")
    for words in of("make"):
        target, *variables = [word for word in words[1:] if word != "..."]
        recipe = re.search(rf"^{target}:.*\n\t(.*)$", makefile, re.MULTILINE)
        assert recipe, target
        command = recipe[1].replace("$(IMAGE_OPTIONS)", image_options)
        for variable in variables:
            assert f"$({variable.partition('=')[0]})" in command, variable


def test_the_release_is_in_the_namespace_that_all_guides_use():
    commands = [words for words in of("helm") if "fedcore" in words]
    assert {dict(pairwise(words))["--namespace"] for words in commands} == {"fedcore-system"}


def test_the_images_of_the_first_step_are_images():
    (small,) = {word for words in of("make") for word in words if word.startswith("IMAGES=")}
    assert set(small.removeprefix("IMAGES=").split()) <= set(IMAGES)
    loops = re.findall(
        (
            r"for name in ([\w ]+); do aws ecr (?:create|delete)-repository --repository-name "
            r"fedcore-\$name"
        ),
        TEXT,
    )
    assert [set(loop.split()) for loop in loops] == [
        {image.folder for image in IMAGES.values()}
    ] * 2


@pytest.mark.integration
@pytest.mark.parametrize(
    ("folder", "label", "on_demand", "spot"),
    [
        ("examples/eks", "eks.amazonaws.com/capacityType", "ON_DEMAND", "SPOT"),
        ("examples/eks/auto-mode", "karpenter.sh/capacity-type", "on-demand", "spot"),
    ],
)
def test_the_chart_takes_the_values_and_keeps_coordinators_off_spot_nodes(
    apiserver, tmp_path, folder, label, on_demand, spot
):
    digests = {name: f"sha256:{place:064d}" for place, name in enumerate(IMAGES)}
    versions = {name: {"digest": digest} for name, digest in digests.items()}
    registry = "111122223333.dkr.ecr.eu-west-1.amazonaws.com"
    (tmp_path / "images.yaml").write_text(
        json.dumps(chart_values(versions, registry)), encoding="utf-8"
    )
    assert f"export EKS={folder}" in COMMANDS
    (install,) = [words for words in of("helm") if words[1:3] == ["install", "fedcore"]]
    assert [value for flag, value in pairwise(install) if flag == "--values"] == [
        "$EKS/values.yaml",
        "build/images.yaml",
    ]
    values = [
        f"--values={REPOSITORY / folder / 'values.yaml'}",
        f"--values={tmp_path / 'images.yaml'}",
        f"--values={REPOSITORY / 'examples/eks/gateway.yaml'}",
    ]
    rendered = apiserver.helm("template", install[2], REPOSITORY / install[3], *values)
    deployment, gateway = [
        one for one in yaml.safe_load_all(rendered) if one and one["kind"] == "Deployment"
    ]
    spec = deployment["spec"]["template"]["spec"]
    assert spec["containers"][0]["image"] == f"{registry}/fedcore-operator@{digests['operator']}"
    assert spec["nodeSelector"] == {label: on_demand}
    assert gateway["spec"]["template"]["spec"]["nodeSelector"] == {label: on_demand}
    profiles = OperatorSettings.read(
        {one["name"]: one.get("value", "x") for one in spec["containers"][0]["env"]}
    ).profiles
    placed = {
        name: (one.coordinator.node_selector, one.workers.node_selector)
        for name, one in profiles.items()
    }
    assert placed == dict.fromkeys(["default", "gpu-spot"], ({label: on_demand}, {label: spot}))
    assert profiles["gpu-spot"].workers.image == f"{registry}/fedcore-worker@{digests['worker']}"


def test_names_in_the_page_are_those_in_the_files():
    cluster = documents(REPOSITORY / "examples/eks/cluster.yaml")[0]
    groups = {group["name"] for group in cluster["managedNodeGroups"]}
    scaled = [dict(pairwise(words)) for words in of("eksctl") if words[1] == "scale"]
    assert scaled
    assert {one["--name"] for one in scaled} <= groups
    assert {one["--cluster"] for one in scaled} == {cluster["metadata"]["name"]}
    irsa = {one["kind"]: one for one in documents(REPOSITORY / "examples/eks-irsa.yaml")}
    account = irsa["ServiceAccount"]["metadata"]["name"]
    for folder in ("examples/eks", "examples/eks/auto-mode"):
        assert documents(REPOSITORY / folder / "values.yaml")[0]["jobs"]["allowed"][
            "serviceAccounts"
        ] == [account]
    assert [
        dict(pairwise(words))["--name"] for words in of("eksctl") if "iamserviceaccount" in words
    ] == [account]
    stored = documents(REPOSITORY / "examples/eks/bucket.yaml")[0]["profiles"]["default"]
    (association,) = [
        dict(pairwise(words))
        for words in of("eksctl")
        if words[1:3] == ["create", "podidentityassociation"]
    ]
    assert association["--service-account-name"] == stored["coordinator"]["serviceAccountName"]
    _, objects = json.loads(
        (REPOSITORY / "examples/eks/s3-checkpoints.json").read_text(encoding="utf-8")
    )["Statement"]
    assert (
        objects["Resource"]
        == stored["bucket"].replace("s3://", "arn:aws:s3:::")
        + "/${aws:PrincipalTag/kubernetes-namespace}/*"
    )
    classes = [
        one["metadata"]["name"]
        for one in documents(REPOSITORY / "examples/eks/auto-mode/setup.yaml")
        if "provisioner" in one
    ]
    auto_mode = documents(REPOSITORY / "examples/eks/auto-mode/values.yaml")[0]
    assert classes == [auto_mode["profiles"]["default"]["checkpointVolume"]["storageClass"]]
    selected = irsa["NetworkPolicy"]["spec"]["podSelector"]["matchLabels"]
    assert selected == {
        "fedcore.dev/job": irsa["FederatedJob"]["metadata"]["name"],
        "fedcore.dev/role": "worker",
    }
    bucket = "s3://my-bucket/mnist/"
    assert (
        bucket
        in irsa["FederatedJob"]["spec"]["workers"]["template"]["spec"]["initContainers"][0]["args"]
    )
    policy = json.loads((REPOSITORY / "examples/eks/s3-read.json").read_text(encoding="utf-8"))
    assert [statement["Resource"] for statement in policy["Statement"]] == [
        "arn:aws:s3:::my-bucket",
        "arn:aws:s3:::my-bucket/mnist/*",
    ]


def test_all_nodes_that_take_commands_get_bbr():
    setting = "net.ipv4.tcp_congestion_control=bbr"
    (cluster,) = documents(REPOSITORY / "examples/eks/cluster.yaml")
    for group in cluster["managedNodeGroups"]:
        assert setting in "".join(group["preBootstrapCommands"])
    node_class, _ = documents(REPOSITORY / "examples/eks/karpenter.yaml")
    assert setting in node_class["spec"]["userData"]


@pytest.mark.parametrize("folder", ["examples/eks", "examples/eks/auto-mode"])
def test_the_fast_disk_has_the_name_and_the_price_that_the_page_gives(folder):
    (storage_class,) = documents(REPOSITORY / folder / "fast-disk.yaml")
    further_mib = int(storage_class["parameters"]["throughput"]) - 125
    assert f"`{storage_class['metadata']['name']}`" in TEXT
    assert f"${0.04 * further_mib:.0f} a month" in TEXT


def test_all_examples_use_one_region_that_offers_their_instance_types():
    """eksctl stops unless two zones offer every instance type of a cluster file."""
    examples = [
        path.read_text(encoding="utf-8") for path in (REPOSITORY / "examples").rglob("*.yaml")
    ]
    configuration = "\n".join([*COMMANDS, *examples])
    (region,) = set(re.findall(r"\b[a-z]{2}-[a-z]+-\d(?=[a-f]?\b)", configuration))
    instance_types = set(re.findall(r"\b[a-z]\d[a-z-]*\.\d*x?large\b", TEXT + configuration))
    assert instance_types
    assert instance_types <= OFFERED_IN_EVERY_ZONE[region]


def test_conditions_and_events_in_the_page_exist():
    source = "".join(
        path.read_text(encoding="utf-8")
        for path in REPOSITORY.glob("operator/fedcore_operator/**/*.py")
    )
    source += "".join(
        path.read_text(encoding="utf-8") for path in REPOSITORY.glob("fedcore/protocol/*.py")
    )
    for word in (
        "CoordinatorReady",
        "ImagePullFailed",
        "WorkerDisrupted",
        "StartupDeadlineExceeded",
    ):
        assert f"`{word}`" in TEXT
        assert f'"{word}"' in source, word
