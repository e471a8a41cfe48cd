"""A coordinator in this process, and a site that is a few calls: reports, the project, and the
results.
"""

import asyncio
import json
import sys
import xmlrpc.client
from contextlib import closing
from http.client import HTTPConnection

import pytest
from obstore.store import MemoryStore
from safetensors.numpy import load_file

from fedcore._util.files.sync import write_atomically
from fedcore.cli.process_command import load_worker_extensions
from fedcore.client.options import WorkerOptions
from fedcore.coordinator.config import CoordinatorOptions
from fedcore.coordinator.runtime import Runtime
from fedcore.coordinator.serving import Coordinator
from fedcore.protocol.auth.keys import coordinator_key, prove, public_text
from fedcore.protocol.messages import PROTOCOL, FaultCode
from fedcore.shipping.archive import read_archive
from fedcore.worker.readiness import ReadinessFile
from fedcore.worker.signals import SignalHandler
from fedcore.worker.worker import WorkerLoop
from fedcore_studies.federation.coordinator_api import SiteApi
from fedcore_studies.federation.final_model import read_part
from fedcore_studies.federation.hub_signatures import read_results
from fedcore_studies.federation.offers import Offer
from fedcore_studies.federation.site.gate.audit import read_audit
from fedcore_studies.federation.site.gate.hub_watcher import HubWatcher
from fedcore_studies.federation.site.policy import HubAddress
from support.coordinator import KEY
from support.limits import HANG_SECONDS
from support.waiting import eventually
from tests.coordinator.conftest import weights
from tests.reference.harness import release_locks

pytestmark = pytest.mark.integration

HUB = public_text(coordinator_key(KEY))
PROJECT = {"configMaps": ["part"], "sha256": "0" * 64}
LATE_TASK = """
from support.drift_task import task as create_task

FINISHED = []


def task(context):
    created = create_task(context)
    created.finish = lambda weights: FINISHED.append({name: array.tolist() for name, array in weights.items()})
    return created
"""  # noqa: E501


class CallingSite:
    def __init__(self, name, url, rpc, worker_rpc, weights):
        self.worker_rpc = worker_rpc.fedcore
        self.url = url
        self.name, self.rpc, self.weights = name, rpc.fedcore, weights

    def token(self, attempt=0):
        return prove(
            coordinator_key(self.name),
            self.name,
            0,
            attempt,
            self.rpc.challenge("why")["nonce"],
            HUB,
        )

    def poll(self, state="ready", note=""):
        by_job = {"states": {"uid": state}, "notes": {"uid": note}, "data": {"uid": "copy 2"}}
        return self.rpc.report(self.token(), {"version": "0.0.9", **by_job})

    def model(self, index=0, part=0):
        return self.rpc.model(self.token(), index, part)

    def train(self, *, leaves=False):
        """Answer all tasks.

        If it ``leaves``, it asks for the final model, but is gone before that is handed out.
        """
        hello = {
            "protocol": PROTOCOL,
            "name": "worker-0",
            "instance": "i",
            "samples": 9,
            "tasks": ["init", "train"],
            "token": self.token(1),
        }
        hello["tasks"] += ["finish"] if leaves else []
        session = self.worker_rpc.register(hello)["session"]
        while (task := self.worker_rpc.next_task(session, 5))["kind"] != "stop":
            if task["kind"] == "finish":
                self.worker_rpc.leave(session, "left")
                return
            if task["kind"] != "wait":
                base = task["base"]["id"] if "base" in task else ""
                self.worker_rpc.submit(
                    session,
                    task.get("round", 0),
                    {"base": base, "samples": 9, "weights": self.weights},
                )

    def results(self):
        token = self.token()
        return json.loads(
            read_archive(read_results(HUB, token, self.rpc.results(token)))["summary.json"].content
        )


@pytest.fixture
def serve(tmp_path, monkeypatch):
    """Run a coordinator to its end while ``act`` plays the clinic and the bank.

    Return whom its termination message lists as away.
    """
    (tmp_path / "run").mkdir()
    monkeypatch.setattr("fedcore.engine.startup.MAX_START_WAIT_SECONDS", 0)

    def run(act, project=PROJECT, url=None, results_seconds=HANG_SECONDS, **more):
        names = ("clinic", "bank")
        sites = [
            {"name": name, "indexes": str(at), "publicKey": public_text(coordinator_key(name))}
            for at, name in enumerate(names)
        ]
        spec = {
            "rounds": 1,
            "task": {"entrypoint": "a:b"},
            "workers": {"replicas": 2, "sites": sites},
            "quorum": {"percent": 50},
        }
        spec |= {
            "security": {"secureAggregation": {"mode": "off"}},
            "project": project,
            "coordinator": {"checkpoint": {"url": url}},
        }
        texts = {
            "job": json.dumps({"name": "study", "uid": "uid", "spec": spec}),
            "token_key": KEY,
            "project_archive": "code",
        }
        files = {name: tmp_path / f"{name}.json" for name in (*texts, "termination_file")}
        for name, text in texts.items():
            files[name].write_text(text)
        place = {"run_dir": tmp_path / "run", "host": "127.0.0.1", "port": 0, "metrics_port": 0}
        coordinator = Coordinator(
            CoordinatorOptions(**place, **files, results_seconds=results_seconds, **more), SiteApi
        )

        def play():
            eventually(lambda: coordinator.ports)
            address = f"http://127.0.0.1:{coordinator.ports['port']}"
            with (
                xmlrpc.client.ServerProxy(f"{address}/site/RPC2", use_builtin_types=True) as rpc,
                xmlrpc.client.ServerProxy(f"{address}/RPC2") as worker_rpc,
            ):
                act(*(CallingSite(name, address, rpc, worker_rpc, weights()) for name in names))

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
        clinic.poll()
        assert fault(clinic.results) == FaultCode.BUSY
        clinic.train()
        assert fault(bank.results) == FaultCode.UNAUTHORIZED
        assert clinic.results()["workers_left_out"] == ["bank"]
        assert json.loads((tmp_path / "termination_file.json").read_text())["undelivered"] == [
            "clinic"
        ], "in case of a crash"
        clinic.poll("done")

    assert serve(act) == []
    summary = json.loads((tmp_path / "run/summary.json").read_text())
    assert summary["site_versions"] == {"clinic": {"fedcore": "0.0.9", "data": "copy 2"}}
    assert (summary["site_notes"], summary.get("sites_without_results")) == (
        {"bank": "not this year"},
        None,
    )


def vanish(clinic, _bank):
    clinic.poll()
    clinic.train()


@pytest.mark.parametrize("url", [None, "s3://bucket/run"])
def test_a_site_that_crashes_after_its_last_task_gets_the_results_later(serve, url, monkeypatch):
    store = MemoryStore()
    monkeypatch.setattr("fedcore.runs.object_storage.bucket.open_store", lambda *_: store)

    def come_back(clinic, _bank):
        assert clinic.results()["phase"] == "Succeeded"
        clinic.poll("done")

    assert serve(vanish, url=url, results_seconds=0.01) == ["clinic"]
    assert (
        serve(come_back, url=url, attempt=2, results_seconds=0.01, delivery_seconds=HANG_SECONDS)
        == []
    )


def finish_late(site, folder):
    """Run a worker of a site, with a policy, that only fetches the final model.

    Return its exit status.
    """
    (folder / "late_task.py").write_text(LATE_TASK)
    (folder / "site.yaml").write_text("limits: {epochs: 9, rounds: 1}")
    identity = {
        "site": site.name,
        "site_key": folder / "site.key",
        "coordinator_key": HUB,
        "index": 0,
    }
    files = {
        "policy": folder / "site.yaml",
        "job_dir": folder,
        "state_dir": folder / "state",
        "model_file": folder / "model.safetensors",
    }
    options = WorkerOptions(
        coordinator=site.url,
        entrypoint="late_task:task",
        job="study",
        finish_only=True,
        **identity,
        **files,
    )
    try:
        extensions = load_worker_extensions(options)
        return WorkerLoop(
            options, SignalHandler(0), ReadinessFile(None), extensions=extensions
        ).run()
    finally:
        release_locks(options.state_dir)


@pytest.mark.parametrize("restart", ["never", "from its directory", "from a bucket"])
def test_a_site_that_was_away_downloads_the_final_model_and_finishes(
    serve, tmp_path, monkeypatch, restart
):
    store = MemoryStore()
    url = "s3://bucket/run" if restart == "from a bucket" else None
    (folder := tmp_path / "clinic").mkdir()
    monkeypatch.setattr("fedcore.runs.object_storage.bucket.open_store", lambda *_: store)
    monkeypatch.setattr(
        "fedcore_studies.federation.site.identity.read_site_key",
        lambda _: coordinator_key("clinic"),
    )
    monkeypatch.setattr("fedcore.engine.patience.Patience.end_outside_training", lambda *_: 0.0)
    monkeypatch.setattr("fedcore_studies.federation.final_model.PART_BYTES", 32)
    monkeypatch.syspath_prepend(folder)
    monkeypatch.delitem(sys.modules, "late_task", raising=False)

    def leave(clinic, _bank):
        clinic.poll()
        assert fault(clinic.model) == FaultCode.BUSY
        clinic.train(leaves=True)

    def come_back(clinic, bank):
        eventually(lambda: fault(bank.model, 1) != FaultCode.BUSY)
        assert fault(bank.model, 1) == FaultCode.UNAUTHORIZED, "it has not taken part"
        assert fault(clinic.model, 1) == FaultCode.UNAUTHORIZED, "the slot is the bank's"
        assert fault(clinic.model, 0, -1) == FaultCode.BAD_REQUEST
        token = clinic.token()
        first_part = clinic.rpc.model(token, 0, 0)
        with pytest.raises(ValueError, match="not signed"):
            read_part(HUB, token, 0, 1, first_part)

        checkpoint = tmp_path / "run/versions/000001.safetensors"
        intact = checkpoint.read_bytes()
        checkpoint.write_bytes(intact[:-1] + bytes([intact[-1] ^ 1]))
        assert "does not match its checksum" in finish_late(clinic, folder).message
        checkpoint.write_bytes(intact)
        assert finish_late(clinic, folder).message == "the job has ended: Completed"
        clinic.poll("done")

    if restart == "never":
        assert (
            serve(lambda *sites: (leave(*sites), come_back(*sites)), delivery_seconds=HANG_SECONDS)
            == []
        )
    else:
        assert serve(leave, url=url) == ["clinic"]
        assert serve(come_back, url=url, attempt=2, delivery_seconds=HANG_SECONDS) == []
    final = tmp_path / "run/model.safetensors"
    assert (folder / "model.safetensors").read_bytes() == final.read_bytes()
    assert [{name: array.tolist() for name, array in load_file(final).items()}] == sys.modules[
        "late_task"
    ].FINISHED
    assert [line["event"] for line in read_audit(folder / "state/audit.jsonl")] == [
        "joined",
        "asked",
    ], "nothing was sent"
    summary = json.loads((tmp_path / "run/summary.json").read_text())
    assert (summary["phase"], summary.get("sites_undelivered"), summary["workers_unfinished"]) == (
        "Succeeded",
        None,
        {},
    )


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
    assert serve(come_back, attempt=2, results_seconds=0.01, delivery_seconds=HANG_SECONDS) == []


def test_nothing_is_owed_if_a_hub_serves_the_results(serve):
    assert serve(vanish, results_seconds=0) == []


@pytest.mark.parametrize("for_sites", [True, False])
def test_only_a_project_for_the_sites_is_served_and_only_to_them(serve, for_sites):
    def act(clinic, _bank):
        token = clinic.token()
        assert fault(clinic.rpc.project, token.replace("clinic", "bank")) == FaultCode.UNAUTHORIZED
        assert (
            clinic.rpc.project(token) == b"code"
            if for_sites
            else fault(clinic.rpc.project, token) == FaultCode.BAD_REQUEST
        )
        clinic.train()

    assert serve(act, project=PROJECT | {"forSites": for_sites}) == [], (
        "a site that never polls is not awaited"
    )


def test_the_coordinator_of_a_hub_keeps_no_notes(serve, tmp_path):
    def act(clinic, bank):
        bank.poll("declined", "row 7 is unreadable")
        clinic.train()

    serve(act, results_seconds=0)
    assert "row 7" not in (tmp_path / "run/events.jsonl").read_text()


def test_a_site_learns_that_another_process_uses_its_key(serve, tmp_path, monkeypatch):
    """security-stolen-site-key-goes-unnoticed. It is the same behind a hub and a gateway."""
    monkeypatch.setattr(
        "fedcore_studies.federation.site.identity.read_site_key",
        lambda _: coordinator_key("clinic"),
    )

    def act(clinic, _bank):
        hub = HubAddress(url=clinic.url, key=HUB)
        watcher = HubWatcher(hub, tmp_path / "clinic.key", lambda: None)
        offer = Offer.model_construct(uid="uid", coordinator_key=HUB)
        watcher._fetch_offers = lambda **_: (offer,)
        hello = {"protocol": PROTOCOL, "name": "worker-0", "samples": 9, "tasks": ["init", "train"]}
        clinic.worker_rpc.register(hello | {"instance": "i", "token": clinic.token(1)})
        watcher.poll()
        assert watcher.answer[0][0].contested == 0
        thief = hello | {"instance": "thief", "token": clinic.token(1)}
        assert fault(clinic.worker_rpc.register, thief) == FaultCode.NAME_IN_USE
        watcher.poll()
        assert watcher.answer[0][0].contested == 1
        clinic.train()

    serve(act, results_seconds=0)


def test_a_suspended_site_loses_the_connections_of_its_workers(serve, tmp_path):
    def act(clinic, bank):
        nonce = bank.rpc.challenge("why")["nonce"]
        token = prove(coordinator_key("bank"), "bank", 1, 1, nonce, HUB)
        hello = {
            "protocol": PROTOCOL,
            "name": "worker-1",
            "instance": "i",
            "samples": 9,
            "tasks": ["train"],
            "token": token,
        }
        address = bank.url.removeprefix("http://")
        with closing(HTTPConnection(address, timeout=HANG_SECONDS)) as connection:
            connection.request("POST", "/RPC2", xmlrpc.client.dumps((hello,), "fedcore.register"))
            response = connection.getresponse()
            response.read()
            assert response.headers["Fedcore-Authenticated"] == public_text(coordinator_key("bank"))
            job = json.loads((tmp_path / "job.json").read_text())
            job["spec"]["workers"]["sites"][1]["suspended"] = True
            write_atomically(tmp_path / "job.json", json.dumps(job))
            assert connection.sock.recv(1) == b""
        assert fault(bank.poll) == FaultCode.UNAUTHORIZED
        clinic.train()

    serve(act, results_seconds=0)
