"""The tests' handle on a Kubernetes API."""

import json

import pytest

from tests.cluster.kubernetes import is_established

pytestmark = [pytest.mark.apiserver, pytest.mark.long]


def test_a_new_crd_is_not_established_until_the_server_says_so(apiserver):
    name = "widgets.example.org"
    version = {
        "name": "v1",
        "served": True,
        "storage": True,
        "schema": {"openAPIV3Schema": {"type": "object"}},
    }
    spec = {
        "group": "example.org",
        "scope": "Cluster",
        "names": {"plural": "widgets", "kind": "Widget"},
        "versions": [version],
    }
    crd = {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": name},
        "spec": spec,
    }
    # The response shows the CRD before any controller has seen it, as a later read may on a busy
    # machine.
    created = json.loads(
        apiserver.kubectl("create", "--filename=-", "--output=json", stdin=json.dumps(crd))
    )
    try:
        assert created["status"]["conditions"] is None
        assert not is_established(created)
        apiserver.wait_for_crds(name)
        assert (
            json.loads(apiserver.kubectl("get", "--raw=/apis/example.org/v1/widgets"))["items"]
            == []
        )
    finally:
        apiserver.kubectl("delete", "crd", name)
