"""Tests of the worker over TLS: certificates, and answers before the end of an upload."""

from __future__ import annotations

import json
import os
import socket
import ssl
import threading
from datetime import UTC, datetime

import pytest
import safetensors.numpy

from fedcore.client.exit_status import ExitReason
from fedcore.client.transport.http import HttpClient, TransientError
from fedcore.protocol.auth.certificates import authority
from support.limits import HANG_SECONDS
from support.tls import DAY
from support.waiting import eventually

BODY = memoryview(os.urandom(3_000_000))


def stale(reason="round 2 is open"):
    return json.dumps({"result": "stale", "reason": reason}).encode()


def answer(status, body):
    return (
        b"HTTP/1.1 %d x\r\nContent-Length: %d\r\nConnection: close\r\n\r\n" % (status, len(body))
        + body
    )


@pytest.fixture
def peer(files):
    """Serve one TLS connection on a thread with a function of the test; return a client for it."""
    threads = []
    listener = socket.create_server(("127.0.0.1", 0))

    def serve(function, context=None):
        def run():
            sock, _ = listener.accept()
            # Without this the answer waits until the client has acknowledged the session tickets.
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            try:
                with (context or files.serving).wrap_socket(sock, server_side=True) as secured:
                    function(secured)
            except OSError:
                pass  # the test checks what the client saw

        threads.append(threading.Thread(target=run))
        threads[-1].start()
        client = HttpClient(f"https://localhost:{listener.getsockname()[1]}", files.ca)
        client.load_certificates()
        return client

    yield serve
    for thread in threads:
        thread.join(HANG_SECONDS)
    listener.close()


# -- a round ---------------------------------------------------------------------------------------


def test_round_over_tls_takes_two_handshakes(tls_server, files, start):
    tls_server.add_tasks(tls_server.train(1))
    run = start(tls_server.url, ca_file=files.ca)
    tls_server.wait_for(lambda: tls_server.params_of("fedcore.submit"))
    tls_server.stop_worker()
    assert run.end().exit_code == 0
    assert safetensors.numpy.load(tls_server.params_of("PUT")[0][2])["w"].tolist() == [1.0] * 4
    # One for the worker's main thread and one for its heartbeats, not one for each request.
    assert tls_server.server.handshakes <= 2


def test_signal_breaks_off_a_long_poll_over_tls(tls_server, files, start):
    tls_server.heartbeat_seconds = 60.0
    run = start(tls_server.url, ca_file=files.ca)
    tls_server.wait_for(lambda: tls_server.params_of("fedcore.next_task"))
    run.stop()
    assert (run.end().exit_code, run.end().reason) == (0, ExitReason.LEFT)


# -- trust -----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("content", "message"),
    [
        pytest.param(None, "cannot read {path}: No such file or directory", id="missing"),
        pytest.param("", "{path} has no certificate in PEM format", id="empty"),
        pytest.param("certificates", "{path} has no certificate in PEM format", id="garbage"),
    ],
)
def test_unusable_ca_file_ends_the_worker_at_once(tls_server, start, tmp_path, content, message):
    path = tmp_path / "authority.pem"
    if content is not None:
        path.write_text(content)
    status = start(tls_server.url, ca_file=path).end()
    assert (status.exit_code, status.reason, status.message) == (
        2,
        ExitReason.INVALID,
        f"--ca-file: {message.format(path=path)}",
    )
    assert tls_server.server.handshakes == 0


def break_trust(kind, files):
    match kind:
        case "another authority":
            files.ca.write_bytes(authority("other", now=datetime.now(UTC), valid=DAY).certificate)
        case "another name":
            files.issue(dns_names=["elsewhere"], ip_addresses=["127.0.0.2"])
        case "expired":
            files.issue(made=datetime.now(UTC) - 2 * DAY)
        case "not yet":
            files.issue(made=datetime.now(UTC) + 2 * DAY)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("kind", "message"),
    [
        pytest.param("another authority", "is not trusted", id="another authority"),
        pytest.param("another name", "is not valid for this IP address", id="another name"),
        pytest.param("expired", "has expired", id="expired"),
        pytest.param("not yet", "is not valid yet", id="not valid yet"),
    ],
)
def test_untrusted_coordinator_is_unreachable_with_the_reason(
    tls_server, files, start, capsys, kind, message
):
    break_trust(kind, files)
    status = start(tls_server.url, ca_file=files.ca, unreachable_seconds=0.3).end()
    assert (status.exit_code, status.reason) == (4, ExitReason.UNREACHABLE)
    assert f"the coordinator's certificate {message}: " in status.message
    assert f"checked against --ca-file {files.ca}" in status.message
    assert not tls_server.calls
    assert message in capsys.readouterr().err


def test_without_a_ca_file_the_system_certificates_are_trusted(tls_server, start):
    status = start(tls_server.url, unreachable_seconds=0.1).end()
    assert "is not trusted" in status.message
    assert "checked against the system's certificates" in status.message


def test_renewed_ca_file_is_read_again(tls_server, files, start):
    right = files.ca.read_bytes()
    break_trust("another authority", files)
    run = start(tls_server.url, ca_file=files.ca)
    eventually(lambda: tls_server.server.handshakes >= 2)
    files.ca.write_bytes(right)
    tls_server.stop_worker()
    assert run.end().exit_code == 0


def test_ca_file_that_is_being_replaced_is_waited_for(tls_server, files, start, capsys):
    right = files.ca.read_bytes()
    break_trust("another authority", files)
    run = start(tls_server.url, ca_file=files.ca)
    eventually(lambda: tls_server.server.handshakes)
    files.ca.unlink()
    eventually(lambda: "No such file" in capsys.readouterr().err)
    files.ca.write_bytes(right)
    tls_server.stop_worker()
    assert run.end().exit_code == 0


def test_port_without_tls_is_reported(server, start):
    status = start(server.url.replace("http", "https"), unreachable_seconds=0.1).end()
    assert (status.exit_code, status.reason) == (4, ExitReason.UNREACHABLE)
    assert "the port does not speak TLS" in status.message


# -- answers before the end of a body --------------------------------------------------------------


def drain(sock, size):
    while size > 0 and (data := sock.recv(65536)):
        size -= len(data)
    return size


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_session_tickets_do_not_end_an_upload(peer, files, version):
    """The upload is the first request of its connection, so the session tickets are
    still unread.
    """
    context = files.serving
    context.maximum_version = version
    left = []

    def function(sock):
        head = sock.recv(65536)
        left.append(drain(sock, BODY.nbytes - len(head.partition(b"\r\n\r\n")[2])))
        sock.sendall(answer(201, b'{"upload": "u1"}'))

    reply = peer(function, context).upload(1, "base", BODY, "session")
    assert (reply.upload, left) == ("u1", [0])


@pytest.mark.parametrize(("status", "size"), [(409, 100), (413, 100), (422, 100), (422, 100_000)])
def test_early_answer_ends_the_upload_and_is_returned(peer, status, size):
    """The server does not read the body, so a client that sent all of it first would block."""
    large = memoryview(bytes(64 * 2**20))
    done = threading.Event()

    def function(sock):
        sock.recv(1)
        sock.sendall(answer(status, stale("x" * size)))
        done.wait(HANG_SECONDS)

    client = peer(function)
    reply = client.upload(1, "base", large, "session")
    done.set()
    assert (reply.result, reply.reason) == ("stale", "x" * size)
    assert client._connection().sock is None  # the server still expects the rest of the body


def test_early_answer_is_read_although_the_connection_is_reset(peer):
    def function(sock):
        sock.recv(1)
        sock.sendall(answer(409, stale()))
        # Closed with a reset.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\x01\0\0\0\0\0\0\0")

    try:
        reply = peer(function).upload(1, "base", memoryview(bytes(64 * 2**20)), "session")
    except TransientError as error:
        pytest.fail(f"the answer was lost: {error}")
    assert reply.result == "stale"


def test_connection_closed_during_an_upload_is_a_transient_error(peer):
    client = peer(lambda sock: sock.recv(1))
    with pytest.raises(TransientError):
        client.upload(1, "base", memoryview(bytes(64 * 2**20)), "session")


def test_upload_after_an_early_answer_uses_a_new_connection(peer):
    def refuse(sock):
        sock.recv(1)
        sock.sendall(answer(409, stale()))
        drain(sock, 2**40)

    def accept(sock):
        head = sock.recv(65536)
        drain(sock, BODY.nbytes - len(head.partition(b"\r\n\r\n")[2]))
        sock.sendall(answer(201, b'{"upload": "u2"}'))

    client = peer(refuse)
    assert client.upload(1, "base", memoryview(bytes(64 * 2**20)), "session").result == "stale"
    peer(accept)
    assert client.upload(1, "base", BODY, "session").upload == "u2"
