"""The hub's two ports, served from a thread, and called with the sites' real keys."""

import asyncio
import socket
import ssl
import threading
from contextlib import AsyncExitStack, ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from fedcore.client.transport.errors import HttpStatusError, TransientError
from fedcore.client.transport.http import HttpClient
from fedcore.http_server import limits
from fedcore.jobs.messenger import TerminalMessenger
from fedcore.protocol.errors import RpcFaultError
from fedcore.protocol.xmlrpc import encode_call, parse_response
from fedcore.version import build_version
from fedcore_studies.federation.console.receipt import write_receipt
from fedcore_studies.federation.hub import scheduler as runner_module
from fedcore_studies.federation.hub.server import open_hub
from fedcore_studies.federation.hub_signatures import read_offers
from fedcore_studies.federation.offers import SiteReport
from fedcore_studies.federation.site.gate.hub_watcher import HubWatcher
from fedcore_studies.federation.site.identity import prove_identity
from fedcore_studies.federation.site.joining import join_federation
from fedcore_studies.federation.site.policy import SitePolicy
from fedcore_studies.federation.site.runner import SiteRunner
from fedcore_studies.federation.site.settings import SiteSettings
from fedcore_studies.federation.site_endpoint import MAX_CALL_BYTES
from fedcore_studies.jobs.hub.backend import HubJobHandle
from support.http_app import Client
from support.limits import HANG_SECONDS
from support.local_federation import write_project
from support.waiting import eventually

pytestmark = pytest.mark.integration


class Hub:
    def __init__(self, federation):
        self.federation, self.loop = federation, asyncio.new_event_loop()
        self.job = federation.add_job(
            write_project(federation.folder / "study", {}, {"task.py": "task = None"}),
        )

    def run(self, coroutine):
        return asyncio.run_coroutine_threadsafe(coroutine, self.loop).result()

    def step(self):
        async def step():
            self.runner.step()

        self.run(step())

    def client(self, path):
        return closing(
            HttpClient(self.federation.invitation.address + path, self.federation.hub.authority)
        )

    def call(self, site, method, *params, offer=None, home=None):
        key = self.federation.invitation.hub_key if offer is None else offer.coordinator_key
        with self.client(f"{offer.path if offer else ''}/site") as client:
            token = prove_identity(
                client, self.federation.folder / (home or site) / f"{site}.key", site, 0, 0, key
            )
            return token, client.call(method, (token, *params))

    def poll(self, site, home=None, **report):
        self.step()
        uid = self.job.read_request().uid
        answer = self.call(
            site,
            "fedcore.jobs",
            {name: {uid: value} for name, value in report.items()},
            "",
            home=home,
        )
        self.step()
        return read_offers(self.federation.invitation.hub_key, *answer)

    def connect(self):
        """Return a raw connection. All come from one address, as they do behind a proxy."""
        address = urlsplit(self.federation.invitation.address)
        tls = ssl.create_default_context(cafile=self.federation.hub.authority)
        sock = socket.create_connection((address.hostname, address.port), HANG_SECONDS)
        return Client(tls.wrap_socket(sock, server_hostname=address.hostname))

    def encode_poll(self, site, seen=""):
        key_file = self.federation.folder / site / f"{site}.key"
        with self.client("/site") as client:
            token = prove_identity(client, key_file, site, 0, 0, self.federation.invitation.hub_key)
        return encode_call("fedcore.jobs", [token, {}, seen])

    def page(self, path=None, **headers):
        with closing(HTTPConnection(urlsplit(self.runner.page).netloc)) as connection:
            connection.request("GET", path or urlsplit(self.runner.page).path, headers=headers)
            return connection.getresponse().read().decode()


@pytest.fixture
def hub(federation, monkeypatch):
    monkeypatch.setattr(runner_module, "AWAY_SECONDS", 3600)  # these sites poll only once
    hub, stack = Hub(federation), AsyncExitStack()
    federation.hub.path.chmod(0o755)  # as after a careless restore
    (thread := threading.Thread(target=hub.loop.run_forever, daemon=True)).start()
    hub.runner = hub.run(stack.enter_async_context(open_hub(federation.hub.path, page_port=0)))
    yield hub
    hub.run(stack.aclose())
    hub.run(hub.loop.shutdown_default_executor())
    hub.loop.call_soon_threadsafe(hub.loop.stop)
    thread.join()
    hub.loop.close()


def test_a_site_can_neither_submit_nor_stop_a_job(hub):
    (offer,), request = hub.poll("a"), hub.job.read_request()
    for method, argument in ("fedcore.submit", request.job), ("fedcore.stop", offer.uid):
        for where in None, offer:
            with pytest.raises(RpcFaultError, match="a site can only fetch"):
                hub.call("a", method, argument, offer=where)
        for path in "", "/jobs", offer.path, f"{offer.path}/stop":
            with (
                hub.client(path) as client,
                pytest.raises((HttpStatusError, TransientError), match=r"404|503"),
            ):
                client.call(method, (argument,))
    assert (hub.poll("a"), hub.job.read_request()) == ((offer,), request)


def test_keys_change_while_the_hub_runs(hub, federation, fedcore):
    (before,) = hub.poll("b")
    Path("new").mkdir()
    join_federation(federation.invitation, "a", Path("new/site.yaml"))
    with pytest.raises(RpcFaultError, match="no site with this name and key"):
        hub.poll("a", "new")
    fedcore("admit", "--replace", "new/a.reply")
    fedcore("revoke", "c")
    assert hub.poll("a", "new")
    for site in "ac":
        with pytest.raises(RpcFaultError, match="no site with this name and key"):
            hub.poll(site)
    (after,) = hub.poll("b")
    assert after.spec_sha256 != before.spec_sha256
    assert after.suspended == ("c",)
    said = fedcore("hub", "serve", "a/a.reply", "b/b.reply", "c/c.reply", code=2)
    assert all(
        words in said
        for words in ("ignoring a/a.reply", "ignoring c/c.reply", "is already running")
    )


def test_code_and_results_are_only_for_the_sites_of_a_job(hub, federation):
    (folder := federation.folder / "d").mkdir()
    join_federation(federation.hub.invite(["d"], folder / "invitation"), "d", folder / "site.yaml")
    federation.hub.admit([folder / "d.reply"])
    assert hub.poll("d", states="ready") == ()
    (offer,) = hub.poll("a")
    token, archive = hub.call("a", "fedcore.project", offer=offer)
    assert archive == hub.job.archive.read_bytes()
    with (
        hub.client(f"{offer.path}/site") as client,
        pytest.raises(RpcFaultError, match="no site with"),
    ):
        client.call("fedcore.project", (token,))
    with pytest.raises(RpcFaultError, match="does not name this site"):
        hub.call("d", "fedcore.project", offer=offer)
    with pytest.raises(RpcFaultError, match="has not ended"):
        hub.call("a", "fedcore.results", offer=offer)
    hub.job.stop()
    eventually(lambda: hub.step() or hub.job.read_status().has_ended)
    with pytest.raises(RpcFaultError, match="has not taken part"):
        hub.call("a", "fedcore.results", offer=offer)
    with pytest.raises(RpcFaultError, match="is not owed the final model"):
        hub.call("a", "fedcore.model", 0, 0, offer=offer)


def test_the_organizer_sees_who_has_yet_to_approve(hub, fedcore):
    """study-live-page-hides-the-sites."""
    hub.poll("a", states="ready")
    hub.poll("b", states="waiting", refused="age is missing", jobsLeft=2)
    assert "Waiting for b, c" in fedcore("list")
    hub.poll("c", states="declined", notes="<script>Not\nnow\x9b")
    why, page = fedcore("why", "study"), hub.page()
    assert all(
        f" {line}." in why
        for line in (
            "a is ready",
            "b is pending: age is missing (2 jobs left)",
            "c has declined",
            r'c says: "<script>Not now\x9b"',
        )
    )
    assert all("cannot run without c: with up to 4 sites" in text for text in (why, page))
    assert "<b>b</b> is pending: age is missing" in page
    assert "&lt;script&gt;Not now" in page
    assert "study" not in hub.page(Host="rebound.example.org")
    assert "Not now" not in hub.page("/"), "other users of the machine lack the secret"


@pytest.fixture
def few_unauthenticated_clients(monkeypatch):
    monkeypatch.setattr(limits, "_MAX_UNAUTHENTICATED", 4)


def test_unauthenticated_clients_cannot_lock_a_site_out(few_unauthenticated_clients, hub):
    address = urlsplit(hub.federation.invitation.address)
    with ExitStack() as stack:
        outsiders = [
            stack.enter_context(
                socket.create_connection((address.hostname, address.port), timeout=5)
            )
            for _ in range(12)
        ]
        assert all(outsider.recv(1) == b"" for outsider in outsiders[:8])
        assert hub.poll("a")


LONG_REPORT = {"refused": {str(number): "x" * 200 for number in range(1000)}}


@pytest.mark.parametrize(
    ("length", "problem"), [(MAX_CALL_BYTES, "no token within"), (MAX_CALL_BYTES + 1, "at most")]
)
def test_a_long_call_without_a_token_is_refused_before_it_has_arrived(hub, length, problem):
    with hub.connect() as client:
        client.request("POST", "/site/RPC2", b" " * 9000, Content_Length=length)
        with pytest.raises(RpcFaultError, match=problem):
            parse_response(client.answer()[2])
        assert hub.call("a", "fedcore.jobs", LONG_REPORT, "")


def test_unfinished_bodies_are_charged_to_their_site(hub, monkeypatch):
    refusals = []
    monkeypatch.setattr(
        "fedcore.http_server.server.log_repeated", lambda *_, reason, **__: refusals.append(reason)
    )
    with ExitStack() as stack:
        for _ in range(5):
            call = hub.encode_poll("b", "x" * (MAX_CALL_BYTES - 1000))
            client = stack.enter_context(hub.connect())
            client.request("POST", "/site/RPC2", Content_Length=len(call))
            client.flood(call[:-1], 1)
        eventually(lambda: "busy" in refusals)
        assert hub.call("a", "fedcore.jobs", LONG_REPORT, "")


@pytest.fixture
def few_connections(monkeypatch):
    monkeypatch.setattr(limits, "_MAX_DESCRIPTORS", 48)  # which leaves 12 connections


def test_a_site_cannot_take_all_connections_and_loses_them_if_revoked(few_connections, hub):
    """security-one-client-locks-sites-out-of-the-hub."""

    def poll(site, client):
        client.request("POST", "/site/RPC2", hub.encode_poll(site))
        assert parse_response(client.answer()[2])["jobs"]
        return client

    with ExitStack() as stack:
        honest = poll("a", stack.enter_context(hub.connect()))
        held = [poll("b", stack.enter_context(hub.connect())) for _ in range(16)]
        assert held[0].closed()
        assert hub.poll("c")
        hub.federation.hub.remove("b")
        hub.step()
        assert all(client.closed() for client in held)
        poll("a", honest)


def test_a_port_in_use_is_named(fedcore):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        assert "cannot listen on 127.0.0.1" in fedcore(
            "hub", "serve", "--port", taken.getsockname()[1], "--page-port", 0, code=2
        )


def test_only_the_organizer_can_read_the_directory(hub):
    assert hub.federation.hub.path.stat().st_mode & 0o077 == 0


def test_a_waiting_organizer_hears_why_a_site_refuses(hub, capsys):
    events = HubJobHandle(hub.job.path, TerminalMessenger()).events(follow=True)
    next(events)
    hub.poll("b", states="refused", refused="a category of cp has too few people")
    next(events)
    assert "b refuses the job: a category of cp has too few people" in capsys.readouterr().err


@pytest.fixture
def watcher(hub):
    """Site a's watcher, with the answers at which it has woken its site in ``answers``."""
    home = hub.federation.folder / "a"
    (address,) = SitePolicy.read(home / "site.yaml").hubs
    watcher = HubWatcher(address, home / "a.key", lambda: watcher.answers.append(watcher.answer))
    watcher.answers = []
    watcher.update(SiteReport(), ())
    yield watcher
    watcher.stop()


def test_news_gets_through_a_long_poll_in_both_directions(hub, watcher, fedcore, monkeypatch):
    monkeypatch.setattr("fedcore_studies.federation.offering._HOLD_SECONDS", 3600)
    monkeypatch.setattr("fedcore_studies.federation.site.gate.hub_watcher.POLL_SECONDS", 3600)

    def is_held():
        return hub.runner.polls._changed._waiters

    watcher.start()
    eventually(is_held)
    (offer,), _ = watcher.answers[-1]
    assert offer.hub_version == build_version()
    watcher.update(SiteReport(states={offer.uid: "ready"}), ())
    eventually(lambda: watcher.answers[-1][0][0].pending == ("b", "c"))
    eventually(is_held)
    hub.poll("b", states="ready")
    eventually(lambda: watcher.answers[-1][0][0].pending == ("c",))
    assert [error for _, error in watcher.answers] == [""] * 3
    eventually(lambda: f"a: version {build_version()}" in fedcore("sites"))
    watcher.stop()
    watcher.join(HANG_SECONDS)
    assert not watcher.is_alive()


def test_a_hub_that_a_site_has_removed_is_not_contacted(hub, federation):
    """security-removed-hub-is-still-contacted."""
    home = federation.folder / "a"
    settings = SiteSettings(home / "a.key", home / "site.yaml", home / "site")
    hub.step()
    with closing(SiteRunner(settings, write_receipt)) as site:
        eventually(lambda: site.step() or federation.record("a", hub.job))
        (watcher,) = site._watchers.values()
        settings.policy.write_text("hubs: []")
        site.step()
        watcher.join(HANG_SECONDS)
        assert not watcher.is_alive()
        assert not site._watchers
        assert federation.record("a", hub.job) is None


def test_a_hub_that_always_has_news_cannot_make_a_site_spin(hub, watcher, monkeypatch):
    monkeypatch.setattr(
        "fedcore_studies.federation.site.gate.hub_watcher._POLLS_PER_SECOND", 1 / 3600
    )
    monkeypatch.setattr("fedcore_studies.federation.site.gate.hub_watcher._BURST_SECONDS", 0)
    (offer,) = hub.poll("a")
    hub.runner.offers = lambda _: [offer.model_copy(update={"restarts": len(watcher.answers)})]
    watcher._stopped.wait = lambda seconds: seconds > 0  # end at the first pause
    watcher.run()
    assert len(watcher.answers) == 1


@pytest.mark.parametrize("new_key", [False, True])
def test_a_hub_keeps_its_sites_and_jobs_with_a_new_address_or_key(federation, fedcore, new_key):
    hub = Hub(federation)
    before = federation.invitation
    address = before.address.replace("127.0.0.1", "localhost")
    fedcore("hub", "renew", "--address", address, *["--new-key"] * new_key)
    federation.invitation = before.read(Path("federation.invitation"))
    assert federation.invitation.address == address
    assert (federation.invitation.hub_key != before.hub_key) == new_key

    async def ask():
        async with open_hub(federation.hub.path, page_port=0):
            assert "stop it first" in fedcore("hub", "renew", code=2)
            return await asyncio.to_thread(hub.call, "a", "fedcore.jobs", {}, "")

    with closing(hub.loop):
        (offer,) = read_offers(federation.invitation.hub_key, *asyncio.run(ask()))
    assert offer.name == "study"
