"""Workers whose requests pass real proxies: those of docs/guides/proxies.md, and some that are in
the way.
"""

from __future__ import annotations

import re
import socket
import ssl
import threading
from contextlib import closing, contextmanager

import numpy as np
import pytest
import safetensors.numpy

from fedcore._util.process.options import InvalidOptionsError
from fedcore.client import lifecycle
from fedcore.client.exit_status import ExitReason
from fedcore.client.options import WorkerOptions
from fedcore.client.state import StateStore
from fedcore.client.transport import http as client_module
from fedcore.client.transport.http import HttpClient
from fedcore.client.transport.proxy import find_proxy
from fedcore.protocol.messages import REPORT_HEADER, UpdateReport
from fedcore.worker.saved_work.state_saver import StateSaver
from support.coordinator import JOB, start_coordinator, stop_coordinator, token_of
from support.limits import HANG_SECONDS, NEVER_SECONDS
from support.links import BreakingLink
from support.proxies import FRONT, forwarding, running, signing_anew
from support.waiting import eventually
from tests.docs.pages import pages

COORDINATOR = "coordinator.example.org"
SNIPPETS = {
    block.title: block.text
    for page in pages()
    if page.path == "docs/guides/proxies.md"
    for block in page.blocks
}
FRONTS = {
    "nginx": ("nginx.conf", "listen 443", "listen 127.0.0.1:{port}"),
    "haproxy": ("haproxy.cfg", "bind :443", "bind 127.0.0.1:{port}"),
    "caddy": ("Caddyfile", f"https://{FRONT}", "https://localhost:{port}"),
    "apache2": ("apache.conf", "*:443", "*:{port}"),
}
"""The title of each proxy's file on the page, its address there, and its address in a test."""


# -- whole jobs ------------------------------------------------------------------------------------


@pytest.fixture
def coordinator(tmp_path, files):
    files.issue(dns_names=["localhost", FRONT, "127.1"])
    (files.folder / "fl.pem").write_bytes(files.cert.read_bytes() + files.key.read_bytes())
    started = start_coordinator(
        tmp_path,
        JOB.replace("replicas: 2", "replicas: 1").replace("rounds: 2", "rounds: 1"),
        files=files,
    )
    yield started
    stop_coordinator(started)


@pytest.fixture
def train(coordinator, start, files, tmp_path):
    """Take part in the job of the real coordinator until it has ended."""
    (tmp_path / "token").write_text(token_of(0))

    def train(url, task="Large", **more):
        status = start(
            url, task, **{"ca_file": files.ca, "token_file": tmp_path / "token", **more}
        ).end(100)
        assert (status.exit_code, status.message) == (0, "the job has ended: Completed")

    return train


def snippet(title, files, **names):
    """Return a part of the page with a test's names and ports in it."""
    text = SNIPPETS[title].replace("/etc/fedcore", str(files.folder))
    for old, new in names.items():
        assert old in text
        text = text.replace(old, new)
    return text


@contextmanager
def documented(name, coordinator, files, **changes):
    """Run a proxy of the page in front of the coordinator."""
    title, old, new = FRONTS[name]
    config = snippet(
        title,
        files,
        **{old: new, f"{COORDINATOR}:8470": f"localhost:{coordinator.port}"},
        **changes,
    )
    with running(name, config.replace(COORDINATOR, "localhost")) as proxy:
        yield proxy


@pytest.mark.long
@pytest.mark.parametrize("name", FRONTS)
def test_a_job_completes_through_a_proxy_in_front_of_the_coordinator(
    coordinator, train, files, name
):
    with documented(name, coordinator, files) as proxy:
        train(f"https://localhost:{proxy.port}/study")


@pytest.mark.long
def test_a_job_completes_through_the_squid_of_a_site(coordinator, train, files, monkeypatch):
    ports = {"http_port 3128": "http_port 127.0.0.1:{port}", "port 443": f"port {coordinator.port}"}
    with running(
        "squid",
        snippet("squid.conf", files, **ports) + "hosts_file {folder}/hosts\n",
        hosts=f"127.0.0.1 {FRONT}\n",
    ) as proxy:
        monkeypatch.setenv("HTTPS_PROXY", f"http://127.0.0.1:{proxy.port}")
        train(f"https://{FRONT}:{coordinator.port}")


@pytest.mark.long
def test_a_job_completes_through_a_squid_that_signs_the_certificates_anew(
    coordinator, train, files, monkeypatch
):
    """Python demands from 3.13 on what Squid's certificates do not have: an authority key
    identifier.
    """
    monkeypatch.setattr(ssl, "create_default_context", strict(ssl.create_default_context))
    with signing_anew(files.ca.read_bytes()) as proxy:
        monkeypatch.setenv("HTTPS_PROXY", f"http://127.0.0.1:{proxy.port}")
        train(f"https://{FRONT}:{coordinator.port}", ca_file=proxy.folder / "site.pem")


def strict(create):
    """Return Python 3.13's version of a function that creates a context."""

    def create_default_context(*args, **kwargs):
        context = create(*args, **kwargs)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    return create_default_context


@pytest.mark.long
def test_a_job_completes_through_a_tinyproxy_that_asks_for_a_password(
    coordinator, train, monkeypatch
):
    with running("tinyproxy", "BasicAuth ward pass") as proxy:
        monkeypatch.setenv("https_proxy", f"http://ward:p%61ss@127.0.0.1:{proxy.port}")
        # An address of this machine that does not look like one.
        train(f"https://127.1:{coordinator.port}")


@pytest.mark.long
def test_a_restart_in_the_middle_of_an_upload_through_apache_costs_no_round(
    coordinator, train, files, monkeypatch, tmp_path
):
    """Apache passes on no answer that comes before the end of the body: the worker would send the
    old session for ever.
    """
    send_body, again = client_module.send_body, []

    def restart(connection, body):
        if not again:
            content, body.content = body.content, body.content[: 2**20]
            send_body(connection, body)
            stop_coordinator(coordinator)
            again.append(
                start_coordinator(
                    tmp_path,
                    (tmp_path / "job.yaml").read_text(),
                    "--port",
                    coordinator.port,
                    files=files,
                )
            )
            body.content = content
        send_body(connection, body)

    monkeypatch.setattr(client_module, "send_body", restart)
    config = (
        f"SSLProxyEngine on\nSSLProxyCACertificateFile {files.ca}\nProxyPass / {coordinator.url}/"
    )
    try:
        with running("apache2", config) as proxy:
            train(f"http://127.0.0.1:{proxy.port}", "Huge")
    finally:
        for one in again:
            stop_coordinator(one)


def logged(proxy):
    """Return the method and status of each request for an upload in nginx's log."""
    # nginx logs a request after its response. It has one thread, so it has done that when it
    # answers the next one.
    with socket.create_connection(("127.0.0.1", proxy.port)) as connection:
        connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
        assert connection.recv(1)
    return re.findall(
        r'"(\w+) /v1/uploads/\S+ \S+" (\d+)', (proxy.folder / "access.log").read_text()
    )


@pytest.mark.long
def test_a_job_completes_in_parts_through_nginx_with_its_default_limit(coordinator, train):
    with running("nginx", forwarding("nginx", coordinator.url)) as proxy:
        train(f"http://127.0.0.1:{proxy.port}")
        requests = logged(proxy)
    update = requests[requests.index(("PATCH", "201")) + 1 :]
    assert requests[0] == ("PUT", "413")
    size = coordinator.events("update")[-1]["bytes"]
    assert update == [("PATCH", "204")] * (size // 2**20) + [("PATCH", "201")], (
        "it remembers the largest size that works"
    )


@pytest.mark.long
def test_an_upload_that_nothing_hinders_is_one_request(coordinator, train):
    with running("nginx", forwarding("nginx", coordinator.url, "client_max_body_size 0;")) as proxy:
        train(f"http://127.0.0.1:{proxy.port}")
        assert logged(proxy) == [("PUT", "201")] * 2


@pytest.mark.integration
@pytest.mark.parametrize(
    ("rule", "expected"),
    [
        ("", [("PATCH", "204"), ("PATCH", "201")]),
        ("if ($request_method = PATCH) { return 405; }", [("PATCH", "405"), ("PUT", "201")]),
    ],
)
def test_an_upload_ends_only_after_its_state_is_saved(
    coordinator, train, monkeypatch, rule, expected
):
    is_awaited = threading.Event()
    updates_before_saving = []

    def write_slowly(*arguments, write=StateStore.write):
        assert is_awaited.wait(HANG_SECONDS)
        write(*arguments)

    def wait(saver, *arguments, wait=StateSaver.wait):
        if not saver.is_saved():
            updates_before_saving.extend(coordinator.events("update"))
            is_awaited.set()
        wait(saver, *arguments)

    monkeypatch.setattr(lifecycle, "LARGE_UPDATE_BYTES", 0)
    monkeypatch.setattr(StateStore, "write", write_slowly)
    monkeypatch.setattr(StateSaver, "wait", wait)
    with running("nginx", forwarding("nginx", coordinator.url, rule)) as proxy:
        train(f"http://127.0.0.1:{proxy.port}", "Remembering")
        assert logged(proxy)[1:] == expected  # the first request has the initial weights
    assert 1 not in [update["round"] for update in updates_before_saving]


@pytest.mark.long
@pytest.mark.parametrize(
    ("rule", "remedy"),
    [
        ("client_max_body_size 8k;", "by default 1 MB)"),
        ("if ($request_method = PATCH) { return 405; }", "the methods HEAD and PATCH"),
    ],
)
def test_a_proxy_that_lets_no_part_pass_ends_the_worker(coordinator, start, tmp_path, rule, remedy):
    (tmp_path / "token").write_text(token_of(0))
    with running("nginx", forwarding("nginx", coordinator.url, rule)) as proxy:
        status = start(
            f"http://127.0.0.1:{proxy.port}", "Large", token_file=tmp_path / "token"
        ).end()
    assert status.exit_code == 2
    assert status.message.startswith("a proxy refuses uploads of ")
    assert status.message.endswith(remedy)


@pytest.mark.long
def test_a_broken_upload_is_sent_whole_if_a_proxy_allows_only_put(coordinator, train, monkeypatch):
    send_body, broken = client_module.send_body, []

    def break_once(connection, body):
        if not broken:
            broken.append(True)
            body.sent = 1
            raise TimeoutError
        send_body(connection, body)

    monkeypatch.setattr(client_module, "send_body", break_once)
    rule = "client_max_body_size 0; if ($request_method ~ HEAD|PATCH) { return 403; }"
    with running("nginx", forwarding("nginx", coordinator.url, rule)) as proxy:
        train(f"http://127.0.0.1:{proxy.port}")
        assert logged(proxy)[-3:] == [("HEAD", "403"), ("PUT", "201"), ("PUT", "201")]


@pytest.mark.long
@pytest.mark.parametrize(
    "name",
    ["nginx", *(pytest.param(name, marks=pytest.mark.long) for name in FRONTS if name != "nginx")],
)
def test_uploads_complete_over_a_link_that_always_breaks_before_their_end(
    coordinator, train, files, name
):
    """With buffering, nginx forwards only complete requests."""
    changes = {"buffering off": "buffering on"} if name == "nginx" else {}
    with (
        documented(name, coordinator, files, **changes) as proxy,
        closing(BreakingLink(proxy.port, 1_500_000)) as link,
    ):
        train(f"https://localhost:{link.port}/study")
    assert link.breaks >= 2


# -- proxies as they are ---------------------------------------------------------------------------


@pytest.fixture
def behind(server):
    """Run a proxy as it is before the scripted coordinator."""
    return lambda name, more="": running(name, forwarding(name, server.url, more))


@pytest.mark.long
def test_an_update_that_a_proxy_refuses_for_its_size_ends_the_worker_by_name(server, start, behind):
    server.weights = safetensors.numpy.save({"w": np.zeros(1_000_000, np.float32)})
    server.add_tasks(server.train(1))
    with behind("nginx") as proxy:
        status = start(f"http://127.0.0.1:{proxy.port}").end()
    assert (status.exit_code, status.reason) == (2, ExitReason.INVALID)
    assert (
        "refuses uploads of 4.0 MB (HTTP 413: Request Entity Too Large, from nginx/"
        in status.message
    )
    assert "client_max_body_size" in status.message
    assert server.params_of("fedcore.leave") == [("s2", f"invalid: {status.message}")]


@pytest.mark.long
def test_a_proxy_whose_coordinator_is_gone_is_not_taken_for_it(server, start, behind):
    with behind("nginx") as proxy:
        run = start(f"http://127.0.0.1:{proxy.port}", unreachable_seconds=0.5)
        server.wait_for(lambda: server.params_of("fedcore.next_task"))
        server.stop()
        status = run.end()
    assert (status.exit_code, status.reason) == (4, ExitReason.UNREACHABLE)
    assert "HTTP 502: Bad Gateway, from nginx/" in status.message


@pytest.mark.long
@pytest.mark.parametrize(
    "answer",
    [
        "403",
        "404",
        "500",
        "302 https://login.example.org/",
        "200 '<html>Please sign in</html>'",
        '200 \'{"message": "?"}\'',
    ],
)
def test_a_proxy_error_after_registration_is_an_outage(server, start, behind, answer):
    server.add_tasks(server.train(1))
    with behind("nginx", f"if (-f {{folder}}/closed) {{ return {answer}; }}") as proxy:
        run = start(f"http://127.0.0.1:{proxy.port}", "Endless")
        server.wait_for(lambda: server.params_of("fedcore.heartbeat"))
        log, status = proxy.folder / "access.log", f'" {answer[:3]} '
        before = log.read_text().count(status)
        (proxy.folder / "closed").touch()
        server.supersede(1)
        eventually(lambda: log.read_text().count(status) >= before + 4)
        (proxy.folder / "closed").unlink()
        server.add_tasks(server.train(2))
        server.supersede(2)
        server.stop_worker()
        assert run.end().reason is ExitReason.STOPPED


@pytest.mark.long
@pytest.mark.parametrize(
    ("answer", "reason"), [("403", ExitReason.UNAUTHORIZED), ("404", ExitReason.INVALID)]
)
def test_a_wrong_address_ends_the_worker_at_its_start(start, behind, answer, reason):
    with behind("nginx", f"return {answer};") as proxy:
        status = start(f"http://127.0.0.1:{proxy.port}").end()
    assert (status.exit_code, status.reason) == (2, reason)


@pytest.mark.long
def test_a_proxy_may_take_longer_than_the_worker_to_send_an_update(
    server, start, behind, monkeypatch
):
    """It takes the whole update at the speed of the local network, and then sends it on."""
    monkeypatch.setattr(client_module, "_TRANSFER_SECONDS", 0.3)
    note = server.note

    def slowly(method, params):
        if method == "PUT":
            threading.Event().wait(1.0)
        note(method, params)

    monkeypatch.setattr(server, "note", slowly)
    server.weights = safetensors.numpy.save({"w": np.zeros(1_000_000, np.float32)})
    server.add_tasks(server.train(1))
    with behind("nginx", "client_max_body_size 0;") as proxy:
        run = start(f"http://127.0.0.1:{proxy.port}")
        server.wait_for(lambda: server.params_of("fedcore.submit"))
        server.stop_worker()
        run.end()
    assert len(server.params_of("PUT")) == 1


@pytest.mark.long
@pytest.mark.parametrize("name", ["nginx", "apache2"])
def test_the_longest_report_in_a_header_passes_proxies(server, behind, name):
    headers = (UpdateReport(base="x" * size).to_header() for size in range(9000, 0, -1))
    longest = next(header for header in headers if header)
    with behind(name) as proxy, closing(HttpClient(f"http://127.0.0.1:{proxy.port}")) as client:
        reply = client.upload(1, "base", memoryview(b"weights"), "s1", {REPORT_HEADER: longest})
    assert reply.bytes == 7
    assert server.params_of("PUT")[0][3][REPORT_HEADER] == longest


def test_an_update_whose_round_is_closed_is_not_sent_again(server, start):
    """The proxy answers 502, because the coordinator has refused the update before its end."""
    server.uploads.append((502, {}, {}))
    note = server.note

    def close_round(method, params):
        note(method, params)
        if method == "PUT":
            server.supersede(1)

    server.note = close_round
    server.add_tasks(server.train(1), server.train(2))
    run = start(server.url)
    server.wait_for(lambda: server.params_of("fedcore.submit"))
    assert [params[0] for params in server.params_of("PUT")] == ["/v1/uploads/1", "/v1/uploads/2"]
    server.stop_worker()
    run.end()


@pytest.mark.long
def test_an_upload_that_no_one_answers_ends_when_the_coordinator_is_given_up(server, start, behind):
    gone, note = threading.Event(), server.note

    def swallow(method, params):
        note(method, params)
        if method == "PUT":
            gone.wait(NEVER_SECONDS)

    server.note = swallow
    server.add_tasks(server.train(1))
    with behind(
        "nginx",
        (
            "location /RPC2 { if (-f {folder}/closed) { return 502; } proxy_pass "
            f"{server.url}; }}"
        ),
    ) as proxy:
        run = start(f"http://127.0.0.1:{proxy.port}", unreachable_seconds=0.5)
        server.wait_for(lambda: server.params_of("PUT"))
        (proxy.folder / "closed").touch()
        status = run.end()
        gone.set()
    assert (status.exit_code, status.reason) == (4, ExitReason.UNREACHABLE)
    assert "HTTP 502" in status.message


# -- which proxy -----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("url", "variables", "proxy"),
    [
        ("https://fl.example.org", {}, None),
        ("https://fl.example.org", {"HTTPS_PROXY": "http://proxy:3128"}, "proxy:3128"),
        (
            "https://fl.example.org",
            {"https_proxy": "proxy:3128", "HTTPS_PROXY": "http://other:1"},
            "proxy:3128",
        ),
        ("https://fl.example.org", {"HTTPS_PROXY": "http://proxy", "https_proxy": ""}, None),
        ("https://fl.example.org", {"HTTP_PROXY": "http://proxy:3128"}, None),
        ("http://fl.example.org:8470", {"HTTP_PROXY": "http://proxy:3128"}, "proxy:3128"),
        (
            "https://fl.example.org",
            {"HTTPS_PROXY": "http://proxy:3128", "NO_PROXY": "other.org, example.org"},
            None,
        ),
        (
            "https://fl.example.org",
            {"HTTPS_PROXY": "http://proxy:3128", "no_proxy": ".example.org"},
            None,
        ),
        (
            "https://fl.example.org",
            {"HTTPS_PROXY": "http://proxy:3128", "NO_PROXY": "ample.org"},
            "proxy:3128",
        ),
        ("https://fl.example.org", {"HTTPS_PROXY": "http://proxy:3128", "NO_PROXY": "*"}, None),
        (
            "https://10.1.2.3:8470",
            {"HTTPS_PROXY": "http://proxy:3128", "NO_PROXY": "example.org,10.0.0.0/8"},
            None,
        ),
        (
            "https://10.1.2.3:8470",
            {"HTTPS_PROXY": "http://proxy:3128", "NO_PROXY": "10.2.0.0/16,::1"},
            "proxy:3128",
        ),
        ("https://localhost:8470", {"HTTPS_PROXY": "http://proxy:3128"}, None),
        ("https://127.0.0.1:8470", {"HTTPS_PROXY": "http://proxy:3128"}, None),
        ("https://job.study.svc:8470", {"HTTPS_PROXY": "http://proxy:3128"}, None),
    ],
)
def test_which_proxy_is_used(monkeypatch, url, variables, proxy):
    for name in ("HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)
        monkeypatch.delenv(name.lower(), raising=False)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    found = find_proxy(url)
    assert (found and str(found)) == proxy


@pytest.mark.parametrize("address", ["socks5://proxy:1080", "https://proxy:3128", "http://"])
def test_a_proxy_of_another_kind_is_refused_by_name(monkeypatch, address):
    monkeypatch.setenv("HTTPS_PROXY", address)
    with pytest.raises(InvalidOptionsError, match=r"^HTTPS_PROXY: only http://"):
        WorkerOptions.read({}, {"coordinator": "https://fl.example.org", "entrypoint": "task:task"})
