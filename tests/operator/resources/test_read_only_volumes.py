"""A volume that is only read is read-only at its source, so the kubelet leaves its files alone."""

import pytest

from tests.operator.resources.test_pods import worker

CLAIM = "persistentVolumeClaim"


def volume_of(pod, name):
    return next(volume for volume in pod["spec"]["volumes"] if volume["name"] == name)


@pytest.mark.parametrize("read_only", [True, False])
@pytest.mark.parametrize(
    ("kind", "entry"),
    [
        (CLAIM, {"claimName": "team"}),
        ("csi", {"volume": {"csi": {"driver": "d"}}}),
        ("nfs", {"volume": {"nfs": {"server": "s", "path": "/p"}}}),
    ],
)
def test_the_source_of_a_data_entry_follows_its_mount(kind, entry, read_only):
    data = [{"indexes": "3", "mountPath": "/data", "readOnly": read_only, **entry}]
    volume = volume_of(worker({"workers.data": data}), "fedcore-data-0")
    assert volume[kind].get("readOnly", False) is read_only


@pytest.mark.parametrize("is_written", [True, False])
def test_a_claim_of_a_template_stays_writable_only_if_a_container_writes_it(is_written):
    mount = {"name": "models", "mountPath": "/models"}
    spec = {
        "volumes": [{"name": "models", CLAIM: {"claimName": "models"}}],
        "containers": [{"name": "worker", "volumeMounts": [mount | {"readOnly": True}]}],
        "initContainers": [{"name": "fill", "volumeMounts": [mount] if is_written else []}],
    }
    volume = volume_of(worker({"workers.template": {"spec": spec}}), "models")
    assert volume[CLAIM].get("readOnly", False) is not is_written


def test_a_claim_that_is_also_mounted_for_writing_stays_writable():
    entry = {"indexes": "3", "claimName": "team"}
    data = [entry | {"mountPath": "/data"}, entry | {"mountPath": "/out", "readOnly": False}]
    volume = volume_of(worker({"workers.data": data}), "fedcore-data-0")
    assert volume[CLAIM] == {"claimName": "team"}
