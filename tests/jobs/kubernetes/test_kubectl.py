"""The life of the proxy, and the connection's context, with a shell script as kubectl."""

import gc
import os
import signal

import pytest

from fedcore.jobs.kubernetes.kubectl import Kubectl, Target
from support.runs import wait_for_end
from support.waiting import eventually

pytestmark = pytest.mark.long
KUBECTL = """#!/bin/sh
case $1 in
config) echo '{"contexts": [{"name": "'$CURRENT'", "context": {"namespace": "team"}}]}' ;;
proxy) echo $$ >> proxies; echo Starting to serve; exec cat hold ;;
*) echo "$@" ;;
esac
"""


@pytest.fixture
def proxies(tmp_path, monkeypatch):
    """Return the ids of the proxies that have been started."""
    (tmp_path / "kubectl").write_text(KUBECTL)
    (tmp_path / "kubectl").chmod(0o755)
    (tmp_path / "proxies").touch()
    os.mkfifo(tmp_path / "hold")
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin:/bin")
    monkeypatch.setenv("CURRENT", "first")
    monkeypatch.chdir(tmp_path)
    return lambda: [int(pid) for pid in (tmp_path / "proxies").read_text().split()]


def test_the_proxy_starts_when_needed_again_after_its_death_and_ends_with_its_user(proxies):
    kubectl = Kubectl(Target())
    assert kubectl.http.context == "first"
    assert proxies() == []
    first = kubectl._proxy.socket()
    assert kubectl._proxy.socket() == first

    (pid,) = proxies()
    os.kill(pid, signal.SIGKILL)
    eventually(lambda: kubectl._proxy.socket() != first)
    second = kubectl._proxy.socket()
    assert not first.parent.exists()

    kubectl = None
    gc.collect()
    wait_for_end(proxies()[1])
    assert not second.parent.exists()


def test_commands_stay_with_the_cluster_when_the_user_switches_to_another(proxies, monkeypatch):
    kubectl = Kubectl(Target())
    assert kubectl.namespace == "team"
    monkeypatch.setenv("CURRENT", "second")
    assert kubectl.run("delete") == "--context=first --namespace=team delete\n"
