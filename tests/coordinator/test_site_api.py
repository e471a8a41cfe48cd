"""A coordinator in this process, and a site that is a few calls: reports, the project, and the results."""

import asyncio
import json
import xmlrpc.client

import pytest
from obstore.store import MemoryStore

from fedcore.coordinator.config import CoordinatorOptions
from fedcore.coordinator.main import Coordinator, DeliveringCoordinator
from fedcore.coordinator.runtime import Runtime
from fedcore.coordinator.site_api import SiteApi
from fedcore.protocol.auth.keys import coordinator_key, prove, public_text
from fedcore.protocol.messages import FaultCode
from fedcore.shipping.archive import read_archive
from fedcore.sites.offers import read_offers, read_results
from support.coordinator import KEY, until
from support.limits import HANG_SECONDS

HUB = public_text(coordinator_key(KEY))
PROJECT = {"configMaps": ["part"], "sha256": "0" * 64}


class CallingSite:
    def __init__(self, name, rpc, weights):
        self.name, self.rpc, self.weights = name, rpc.fedcore, weights

    def token(self, attempt=0):
        return prove(coordinator_key(self.name), self.name, 0, attempt, self.rpc.challenge("why")["nonce"], HUB)

    def poll(self, state="ready", note=""):
        token = self.token()
        return read_offers(HUB, token, self.rpc.jobs(token, {"states": {"uid": state}, "notes": {"uid": note}}))[0]

    def train(self):
        hello = {"protocol": "1", "name": "worker-0", "instance": "i", "samples": 9, "tasks": ["init", "train"], "token": self.token(1)}
        session = self.rpc.register(hello)["session"]
        while (task := self.rpc.next_task(session, 5))["kind"] != "stop":
            if task["kind"] != "wait":
                base = task["base"]["id"] if "base" in task else ""
                self.rpc.submit(session, task.get("round", 0), {"base": base, "samples": 9, "weights": self.weights})

    def results(self):
        token = self.token()
        return json.loads(read_archive(read_results(HUB, token, self.rpc.results(token)))["summary.json"].content)


@pytest.fixture
def serve(tmp_path, bodies, monkeypatch):
    """Run a coordinator to its end while ``act`` plays the clinic and the bank. Return whom its termination message lists as away."""
    (tmp_path / "run").mkdir()
    monkeypatch.setattr("fedcore.engine.startup.MAX_START_WAIT_SECONDS", 0)

    def run(act, kind=Coordinator, project=PROJECT, url=None, results_seconds=HANG_SECONDS, **more):
        names = ("clinic", "bank")
        sites = [{"name": name, "indexes": str(at), "publicKey": public_text(coordinator_key(name))} for at, name in enumerate(names)]
        spec = {"rounds": 1, "task": {"entrypoint": "a:b"}, "workers": {"replicas": 2, "sites": sites}, "quorum": {"percent": 50}}
        spec |= {"security": {"secureAggregation": {"mode": "off"}}, "project": project, "coordinator": {"checkpoint": {"url": url}}}
        texts = {"job": json.dumps({"name": "study", "uid": "uid", "spec": spec}), "token_key": KEY, "project_archive": "code"}
        files = {name: tmp_path / f"{name}.json" for name in (*texts, "termination_file")}
        for name, text in texts.items():
            files[name].write_text(text)
        place = {"run_dir": tmp_path / "run", "host": "127.0.0.1", "port": 0, "metrics_port": 0}
        coordinator = kind(CoordinatorOptions(**place, **files, results_seconds=results_seconds, **more))

        def play():
            until(lambda: coordinator.ports)
            with xmlrpc.client.ServerProxy(f"http://127.0.0.1:{coordinator.ports['port']}/site/RPC2", use_builtin_types=True) as rpc:
                act(*(CallingSite(name, rpc, bodies.weights()) for name in names))

        async def both():
            await asyncio.gather(coordinator.run(), asyncio.to_thread(play))

        asyncio.run(both())
        return json.loads(files["termination_file"].read_text()).get("undelivered", [])

    return run


def fault(call, *arguments):
    with pytest.raises(xmlrpc.client.Fault) as raised:
        call(*arguments)
    return raised.value.faultCode


def test_the_coordinator_stays_until_the_sites_that_took_part_have_the_results(serve, tmp_path):
    def act(clinic, bank):
        bank.poll("declined", "not this year")
        assert clinic.poll().pending == ("bank",)
        assert fault(clinic.results) == FaultCode.BUSY
        clinic.train()
        assert fault(bank.results) == FaultCode.UNAUTHORIZED
        assert clinic.results()["workers_left_out"] == ["bank"]
        assert json.loads((tmp_path / "termination_file.json").read_text())["undelivered"] == ["clinic"], "in case of a crash"
        clinic.poll("done")

    assert serve(act) == []
    summary = json.loads((tmp_path / "run/summary.json").read_text())
    assert (summary["site_notes"], summary.get("sites_without_results")) == ({"bank": "not this year"}, None)


def vanish(clinic, _bank):
    clinic.poll()
    clinic.train()


@pytest.mark.parametrize("url", [None, "s3://bucket/run"])
def test_a_site_that_crashes_after_its_last_task_gets_the_results_later(serve, url, monkeypatch):
    store = MemoryStore()
    monkeypatch.setattr("fedcore.coordinator.object_storage.bucket.open_store", lambda *_: store)

    def come_back(clinic, _bank):
        assert clinic.poll().phase == clinic.results()["phase"] == "Succeeded"
        clinic.poll("done")

    assert serve(vanish, url=url, results_seconds=0.01) == ["clinic"]
    assert serve(come_back, DeliveringCoordinator, url=url, attempt=2, results_seconds=0.01, delivery_seconds=HANG_SECONDS) == []


def test_a_request_for_the_results_waits_until_the_end_is_committed(serve, monkeypatch):
    asked, write_result, results = asyncio.Event(), Runtime.write_result, SiteApi.results

    def commit_once_asked(runtime, end):
        write_result(runtime, end)
        runtime._end_committed = asyncio.ensure_future(asked.wait())

    def come_back(clinic, _bank):
        assert clinic.results()["phase"] == "Succeeded"
        clinic.poll("done")

    assert serve(vanish, results_seconds=0.01) == ["clinic"]
    monkeypatch.setattr(Runtime, "write_result", commit_once_asked)
    monkeypatch.setattr(SiteApi, "results", lambda *arguments: asked.set() or results(*arguments))
    assert serve(come_back, DeliveringCoordinator, attempt=2, results_seconds=0.01, delivery_seconds=HANG_SECONDS) == []


def test_nothing_is_owed_if_a_hub_serves_the_results(serve):
    assert serve(vanish, results_seconds=0) == []


@pytest.mark.parametrize("for_sites", [True, False])
def test_only_a_project_for_the_sites_is_served_and_only_to_them(serve, for_sites):
    def act(clinic, _bank):
        token = clinic.token()
        assert fault(clinic.rpc.project, token.replace("clinic", "bank")) == FaultCode.UNAUTHORIZED
        assert clinic.rpc.project(token) == b"code" if for_sites else fault(clinic.rpc.project, token) == FaultCode.BAD_REQUEST
        clinic.train()

    assert serve(act, project=PROJECT | {"forSites": for_sites}) == [], "a site that never polls is not awaited"
