"""The tests never touch a cluster that was not named to them."""

import json

import pytest

from tests.cluster import fixtures
from tests.cluster.errors import ClusterError


def test_an_existing_cluster_needs_its_context_named(tmp_path):
    with pytest.raises(ClusterError, match="FEDCORE_E2E_CONTEXT has to name the context"):
        fixtures.existing_cluster(tmp_path / "kubeconfig", "", tmp_path)


@pytest.fixture
def kubeconfig(tmp_path):
    """Two clusters of which tests may use one; the current context is the other."""
    clusters = [
        {"name": name, "cluster": {"server": f"https://{name}.invalid"}}
        for name in ("kind", "production")
    ]
    contexts = [
        {"name": name, "context": {"cluster": name, "user": "me"}}
        for name in ("kind", "production")
    ]
    users = [{"name": "me", "user": {"token": "t"}}]
    config = {
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": "production",
        "clusters": clusters,
        "contexts": contexts,
        "users": users,
    }
    path = tmp_path / "given"
    path.write_text(json.dumps(config))
    return path


@pytest.mark.integration
def test_an_unknown_context_is_refused(kubeconfig, tmp_path, apiserver, monkeypatch):
    monkeypatch.setattr(fixtures, "_tool", apiserver.kubectl_program.with_name)
    with pytest.raises(ClusterError, match="staging"):
        fixtures.existing_cluster(kubeconfig, "staging", tmp_path)


@pytest.mark.integration
def test_nothing_but_the_named_context_is_visible_to_tests(
    kubeconfig, tmp_path, apiserver, monkeypatch
):
    monkeypatch.setattr(fixtures, "_tool", apiserver.kubectl_program.with_name)
    handle = fixtures.existing_cluster(kubeconfig, "kind", tmp_path)
    config = json.loads(handle.kubectl("config", "view", "--output=json"))
    assert config["current-context"] == "kind"
    assert [cluster["cluster"]["server"] for cluster in config["clusters"]] == [
        "https://kind.invalid"
    ]
    assert handle.kubeconfig.stat().st_mode & 0o077 == 0
