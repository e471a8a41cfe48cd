"""When a sender asks for BBR, and when it says that a link suffers without it."""

import socket

import pytest

from fedcore._util import congestion
from fedcore._util.congestion import LinkState, check_link, prefer_bbr, read_link_state
from support.programs import leave_out

pytestmark = pytest.mark.linux
LOSSY = LinkState(
    round_trip_us=81_000,
    window=40,
    retransmissions=14,
    segments=14_000,
    shortest_round_trip_us=80_000,
)


@pytest.fixture
def sender():
    """A connected socket with Reno, which every process may choose."""
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as client,
        server.accept()[0] as peer,
    ):
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"reno")
        for _ in range(20):
            client.sendall(b"?")
            peer.sendall(peer.recv(1))
            client.recv(1)
        yield client
    congestion._warn_once.cache_clear()


def control_of(connection):
    return connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).rstrip(b"\0")


def test_the_kernels_fields_are_read(sender):
    state = read_link_state(sender)
    assert state.window >= 2
    assert state.segments >= 20 > state.retransmissions
    assert 0 < state.shortest_round_trip_us <= state.round_trip_us


def test_bbr_is_asked_for_unless_the_peer_is_local_or_it_is_turned_off(sender, monkeypatch):
    prefer_bbr(sender)
    assert control_of(sender) == b"reno"
    monkeypatch.setattr(congestion, "is_loopback", lambda _host: False)
    monkeypatch.setenv("FEDCORE_BBR", "0")
    prefer_bbr(sender)
    assert control_of(sender) == b"reno"

    with socket.socket() as probe:
        try:
            probe.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"bbr")
        except OSError:
            leave_out("this process may not use BBR")
    monkeypatch.delenv("FEDCORE_BBR")
    prefer_bbr(sender)
    assert control_of(sender) == b"bbr"


def test_a_refusal_is_no_error(sender, monkeypatch):
    monkeypatch.setattr(congestion, "is_loopback", lambda _host: False)
    monkeypatch.setattr(congestion, "_BBR", b"unknown")
    prefer_bbr(sender)
    assert control_of(sender) == b"reno"


@pytest.mark.parametrize("option", ["TCP_CONGESTION", "TCP_INFO"])
def test_a_system_without_linuxs_socket_options_is_left_alone(sender, monkeypatch, capsys, option):
    monkeypatch.setattr(congestion, "is_loopback", lambda _host: False)
    with monkeypatch.context() as system:
        system.delattr(socket, option)
        prefer_bbr(sender)
        check_link(sender, 20_000_000)
    assert control_of(sender) == b"reno"
    assert not capsys.readouterr().err


@pytest.mark.parametrize(
    ("changes", "warnings"),
    [
        ({}, 1),
        ({"retransmissions": 0}, 0),
        ({"retransmissions": 400, "window": 600}, 0),
        ({"round_trip_us": 130_000}, 0),
        ({"round_trip_us": 300, "shortest_round_trip_us": 300}, 0),
    ],
    ids=["lossy", "clean", "one burst", "full", "short"],
)
def test_only_a_link_that_suffers_is_reported_and_only_once(
    sender, monkeypatch, capsys, changes, warnings
):
    monkeypatch.setattr(congestion, "read_link_state", lambda _socket: LOSSY._replace(**changes))
    for _ in range(3):
        check_link(sender, 20_000_000)
    assert capsys.readouterr().err.count("modprobe tcp_bbr") == warnings
