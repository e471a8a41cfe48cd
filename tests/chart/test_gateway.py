"""The gateway of the chart: what its two processes may do, what they see, and the configuration of
HAProxy.
"""

import subprocess
from contextlib import ExitStack, closing
from datetime import UTC, datetime, timedelta
from http.client import HTTPConnection
from pathlib import Path

import pytest

from fedcore.protocol.auth.certificates import authority
from fedcore_operator.api.names import GATEWAY_LABELS
from fedcore_operator.api.settings import HubSettings, OperatorSettings
from support.limits import HANG_SECONDS
from support.programs import program
from support.proxies import running
from tests.chart.test_chart import CHART, RESTRICTED, environment, rights

pytestmark = pytest.mark.integration
ON = "--set=gateway.enabled=true,gateway.host=fl.example.org,gateway.tlsSecret=fl"


@pytest.fixture
def pod(render):
    return render(ON).one("Deployment", "r-gateway")["spec"]["template"]["spec"]


def mounted(pod, container):
    """Return the volumes of a container by name."""
    volumes = {volume["name"]: volume for volume in pod["volumes"]}
    (found,) = [one for one in pod["containers"] if one["name"] == container]
    return {mount["name"]: volumes[mount["name"]] for mount in found["volumeMounts"]}


def test_there_is_no_gateway_by_default(render):
    assert [
        one["metadata"]["name"] for one in render() if "gateway" in one["metadata"]["name"]
    ] == []


def test_the_hub_reads_jobs_and_sites_and_writes_only_what_sites_say(render):
    expected = {
        ("fedcore.dev", kind, verb, ())
        for kind in ("federatedjobs", "federatedsites", "federatedstudies")
        for verb in ("list", "watch")
    }
    expected.add(("fedcore.dev", "federatedsites/status", "patch", ()))
    assert rights(render(ON).one("ClusterRole", "own-r-gateway")) == expected
    roles = [
        one
        for one in render(ON, "--set=namespaces={a,b}").of("Role")
        if one["metadata"]["name"] == "r-gateway"
    ]
    assert {one["metadata"]["namespace"]: rights(one) for one in roles} == {
        "a": expected,
        "b": expected,
    }


def test_who_may_edit_jobs_may_not_let_sites_in(render):
    (edit,) = [
        one for one in render(ON).of("ClusterRole") if one["metadata"]["name"].endswith("-edit")
    ]
    assert {resource for _, resource, _, _ in rights(edit)} == {
        "federatedjobs",
        "federatedjobs/scale",
        "federatedstudies",
    }


def test_each_process_sees_only_what_it_needs(pod):
    assert pod["automountServiceAccountToken"] is False
    assert [one["securityContext"] for one in pod["containers"]] == [RESTRICTED, RESTRICTED]
    proxy, hub = mounted(pod, "haproxy"), mounted(pod, "hub")
    assert not {"token", "hub"} & proxy.keys()
    assert {item["key"] for item in proxy["ca"]["secret"]["items"]} == {"ca.crt"}
    assert {item["key"] for item in hub["hub"]["secret"]["items"]} == {"key"}


def test_the_settings_fit(render, pod):
    (_, hub) = pod["containers"]
    settings = HubSettings.read(environment(hub))
    paths = {mount["name"]: mount["mountPath"] for mount in hub["volumeMounts"]}
    assert settings.hub_key_file == f"{paths['hub']}/key"
    assert settings.proxy_files == (f"{paths['tls']}/tls.crt", f"{paths['ca']}/ca.crt")
    assert settings.proxy_socket in pod["containers"][0]["args"]

    (operator,) = render(ON).one("Deployment", "r")["spec"]["template"]["spec"]["containers"]
    texts = {
        name: value if isinstance(value, str) else "x"
        for name, value in environment(operator).items()
    }
    assert (
        OperatorSettings.read(texts).hub_secret
        == mounted(pod, "hub")["hub"]["secret"]["secretName"]
    )
    labels = render(ON).one("Deployment", "r-gateway")["spec"]["template"]["metadata"]["labels"]
    assert GATEWAY_LABELS.items() <= labels.items(), "policies of jobs let in pods with these"


@pytest.mark.parametrize("missing", ["host", "tlsSecret"])
def test_names_a_missing_value(helm, missing):
    done = helm(
        "template",
        "r",
        str(CHART),
        "--kube-version=1.31.0",
        ON,
        f"--set=gateway.{missing}=",
        check=False,
    )
    assert f"gateway.{missing}: " in done.stderr


@pytest.mark.parametrize("address", ["::", "0.0.0.0"])
def test_haproxy_accepts_its_configuration(tmp_path, address):
    pair = authority("fl", now=datetime.now(UTC), valid=timedelta(days=1))
    for name, content in (
        ("tls.crt", pair.certificate),
        ("tls.crt.key", pair.key),
        ("ca.crt", pair.certificate),
    ):
        (tmp_path / name).write_bytes(content)
    text = Path(CHART / "files/haproxy.cfg").read_text()
    for folder in ("tls", "ca"):
        text = text.replace(f"/etc/gateway/{folder}", str(tmp_path))
    (tmp_path / "haproxy.cfg").write_text(text)
    command = [program("haproxy"), "-c", "-f", tmp_path / "haproxy.cfg"]
    done = subprocess.run(
        command,
        env={"CLUSTER_DOMAIN": "cluster.local", "ANY_ADDRESS": address},
        capture_output=True,
        text=True,
        timeout=HANG_SECONDS,
    )
    assert (done.returncode, done.stdout.strip(), "WARNING" in done.stderr) == (
        0,
        "Configuration file is valid",
        False,
    ), done.stderr


@pytest.mark.linux  # elsewhere, 127.0.0.2 is not an address of the machine
def test_one_address_cannot_take_all_of_haproxys_connections():
    """The chart's rules, with smaller numbers."""
    lines = (CHART / "files/haproxy.cfg").read_text().splitlines()
    rules = "\n".join(line for line in lines if "stick-table" in line or "tcp-request" in line)
    rules = rules.replace("gt 3000", "gt 6").replace("gt 100", "gt 2")
    config = f"frontend sites\n mode http\n bind 127.0.0.1:{{port}}\n{rules}\n http-request return"
    with running("haproxy", config) as proxy, ExitStack() as stack:

        def is_served(source):
            connection = HTTPConnection("127.0.0.1", proxy.port, HANG_SECONDS, (source, 0))
            stack.enter_context(closing(connection))
            try:
                connection.request("GET", "/")
                connection.getresponse().read()
            except ConnectionError:
                return False
            return True

        flood = [is_served("127.0.0.2") for _ in range(8)]
        assert all(flood[:4])
        assert not flood[-1]
        assert is_served("127.0.0.3")
