"""The hub answers sites over HTTP, as they ask it."""

import asyncio
import copy
import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta

import pytest

from fedcore.client.transport.http import HttpClient
from fedcore.protocol.auth.keys import (
    Challenger,
    check_challenge,
    create_site_key,
    prove,
    public_text,
    read_site_key,
)
from fedcore.protocol.errors import RpcFaultError
from fedcore_operator.clients.kubernetes_api import ApiResponse
from fedcore_studies.federation.hub_signatures import digest_offers, encode_offers, read_offers
from fedcore_studies.federation.offers import MAX_OPEN_OFFERS, MAX_RESULTS_BYTES
from fedcore_studies.gateway import GatewayServer
from support.waiting import eventually_async

HUB_KEY = "a key for this test, and for no other"
COORDINATOR = f"ed25519:{'c' * 43}="


class Cluster:
    """An API server that lists objects, and reports changes while it is watched."""

    def __init__(self):
        self.objects = {"FederatedJob": [], "FederatedSite": [], "FederatedStudy": []}
        self.changes = {kind: asyncio.Queue() for kind in self.objects}
        self.statuses = []

    async def list_all(self, kind, _namespace):
        return ApiResponse(
            200, {"metadata": {"resourceVersion": "1"}, "items": copy.deepcopy(self.objects[kind])}
        )

    async def watch(self, kind, _namespace, _version):
        while True:
            yield await self.changes[kind].get()

    async def write_site_status(self, namespace, name, status):
        self.statuses.append((namespace, name, status.to_api()))
        return ApiResponse(200, {})


def job(namespace, name, *sites, phase="Running", **spec):
    metadata = {
        "name": name,
        "namespace": namespace,
        "uid": f"{namespace}-{name}",
        "creationTimestamp": "2026-11-25T12:00:00Z",
    }
    workers = {
        "replicas": 3,
        "sites": [{"name": site, "indexes": str(index)} for index, site in enumerate(sites)],
    }
    spec = {
        "rounds": 2,
        "task": {"entrypoint": "a:b"},
        "workers": workers,
        "security": {"secureAggregation": {"mode": "off"}},
        **spec,
    }
    status = {
        "phase": phase,
        "coordinator": {"publicKey": COORDINATOR},
        "acceptedSpec": json.dumps(spec),
    }
    return {"metadata": metadata, "spec": spec, "status": status}


def site(namespace, name, key, **spec):
    return {
        "metadata": {"name": name, "namespace": namespace},
        "spec": {"publicKey": public_text(key), **spec},
    }


@pytest.fixture
def keys(tmp_path):
    def key(name):
        create_site_key(tmp_path / name)
        return read_site_key(tmp_path / name)

    return key("hospital"), key("outsider")


@asynccontextmanager
async def serving(cluster):
    """Run the hub; give what asks it for the jobs of a site."""
    hub = GatewayServer(cluster, Challenger(HUB_KEY), [None], port=0)
    await hub.http.start()
    url = f"{hub.http.url}/site"
    clients = []
    thread = ThreadPoolExecutor(1)  # only the thread that has opened a connection can close it
    mirrors = hub.jobs, hub.sites, hub.studies
    following = [asyncio.create_task(mirror.follow(None)) for mirror in mirrors]

    def ask(name, key, report, seen):
        client = HttpClient(url)
        clients.append(client)
        challenge = client.call("fedcore.challenge", ("why",))
        assert check_challenge(hub.key, "why", challenge["nonce"], challenge["signature"])
        token = prove(key, name, 0, 0, challenge["nonce"], hub.key)
        answer = client.call("fedcore.jobs", (token, report, seen), max_bytes=MAX_RESULTS_BYTES)
        return read_offers(hub.key, token, answer)

    async def jobs(name, key, report=None, seen="", **more):
        await eventually_async(lambda: not any(mirror.unlisted for mirror in mirrors))
        return await asyncio.get_running_loop().run_in_executor(
            thread, ask, name, key, {"version": "1.2", "refused": report or {}, **more}, seen
        )

    jobs.server = hub.http
    try:
        yield jobs
    finally:
        for task in following:
            task.cancel()
        await hub.http.close()
        for client in clients:
            thread.submit(client.close)
        thread.shutdown()


def test_a_site_learns_of_the_jobs_that_name_it_and_the_organiser_of_the_site(keys):
    hospital, outsider = keys

    async def scenario():
        cluster = Cluster()
        ended = job("study", "old", "hospital")
        end = {
            "type": "Complete",
            "status": "True",
            "reason": "Completed",
            "lastTransitionTime": "2026-11-25T12:00:00Z",
        }
        ended["status"]["conditions"] = [end]
        cluster.objects["FederatedJob"] = [
            job("study", "sepsis", "bank", "hospital"),
            job("study", "stroke", "hospital"),
            job("study", "other", "bank"),
            ended,
            job("elsewhere", "sepsis", "hospital"),
        ]
        cluster.objects["FederatedJob"][1]["status"]["continuation"] = {
            "count": 2,
            "rounds": 2,
            "firstAttempt": 3,
        }
        cluster.objects["FederatedSite"] = [
            site("study", "hospital", hospital),
            site("elsewhere", "hospital", outsider),
        ]
        async with serving(cluster) as jobs:
            offers = await jobs("hospital", hospital, {"study-stroke": "not approved"})
            assert [one.restarts for one in offers] == [0, 2], (
                "so that a site takes part again in a job that continues"
            )
            assert [(one.path, one.indexes, one.coordinator_key) for one in offers] == [
                ("/jobs/study/sepsis", (1,), COORDINATOR),
                ("/jobs/study/stroke", (0,), COORDINATOR),
            ]
            await jobs("hospital", hospital, {"study-stroke": "not approved"})
            assert [one.path for one in await jobs("hospital", outsider)] == [
                "/jobs/elsewhere/sepsis"
            ]
        minute = datetime.now(UTC).replace(second=0, microsecond=0)
        (namespace, name, status), *later = cluster.statuses
        assert datetime.fromisoformat(status.pop("lastSeen")) in {
            minute,
            minute - timedelta(minutes=1),
        }
        assert (namespace, name, status) == (
            "study",
            "hospital",
            {
                "version": "1.2",
                "jobs": ["sepsis"],
                "refused": [{"job": "stroke", "reason": "not approved", "state": "waiting"}],
            },
        )
        assert later[-1][0] == "elsewhere"

    asyncio.run(scenario())


def test_a_suspended_site_gets_no_jobs_and_an_outsider_no_answer(keys):
    hospital, outsider = keys

    async def scenario():
        cluster = Cluster()
        cluster.objects["FederatedJob"] = [job("study", "sepsis", "hospital")]
        cluster.objects["FederatedSite"] = [site("study", "hospital", hospital)]
        async with serving(cluster) as jobs:
            for name, key in (("hospital", outsider), ("bank", hospital)):
                with pytest.raises(
                    RpcFaultError, match="no site with this name and key is known here"
                ):
                    await jobs(name, key)
            assert len(await jobs("hospital", hospital)) == 1
            await eventually_async(lambda: jobs.server.connections == 1)
            suspended = site("study", "hospital", hospital, suspended=True)
            cluster.changes["FederatedSite"].put_nowait({"type": "MODIFIED", "object": suspended})
            assert await jobs("hospital", hospital) == ()
            await eventually_async(lambda: jobs.server.connections == 0)

    asyncio.run(scenario())


@pytest.mark.long
def test_the_process_outlives_an_api_server_that_is_away_and_ends_when_it_is_told(tmp_path):
    (tmp_path / "key").write_text(HUB_KEY)
    cluster = {
        "clusters": [{"name": "a", "cluster": {"server": "http://127.0.0.1:9"}}],
        "users": [{"name": "a", "user": {"token": "x"}}],
    }
    config = {
        "current-context": "a",
        "contexts": [{"name": "a", "context": {"cluster": "a", "user": "a"}}],
        **cluster,
    }
    (tmp_path / "config").write_text(json.dumps(config))
    settings = {
        "FEDCORE_HUB_KEY_FILE": tmp_path / "key",
        "FEDCORE_HUB_PORT": "0",
        "KUBECONFIG": tmp_path / "config",
    }
    command = [sys.executable, "-m", "fedcore_operator", "hub"]
    with subprocess.Popen(
        command, env={**os.environ, **settings}, stderr=subprocess.PIPE, text=True
    ) as process:
        assert "hub_started" in process.stderr.readline()
        assert "objects_unreadable" in process.stderr.readline()
        process.terminate()
        assert "hub_stopped" in process.stderr.read()
    assert process.returncode == 0


def test_a_refused_edit_is_not_offered_but_its_suspension_of_a_site_counts(keys):
    async def scenario():
        study = job("study", "sepsis", "hospital", "bank", "clinic", security={})
        study["spec"] |= {"rounds": 9, "quorum": {"percent": 50}}
        study["spec"]["workers"]["sites"][1]["suspended"] = True
        cluster = Cluster()
        cluster.objects["FederatedJob"] = [study]
        cluster.objects["FederatedSite"] = [
            site("study", "hospital", keys[0]),
            site("study", "bank", keys[1]),
        ]
        async with serving(cluster) as jobs:
            (offer,) = await jobs("hospital", keys[0])
            assert (offer.phase, offer.rounds) == ("Running", 2)
            assert await jobs("bank", keys[1]) == ()

    asyncio.run(scenario())


def test_an_offer_with_secure_aggregation_has_the_keys_of_the_partners(keys):
    async def scenario():
        cluster = Cluster()
        cluster.objects["FederatedJob"] = [
            job("study", "sepsis", "hospital", "bank", "clinic", security={})
        ]
        cluster.objects["FederatedSite"] = [
            site("study", "hospital", keys[0]),
            site("study", "bank", keys[1], suspended=True),
        ]
        async with serving(cluster) as jobs:
            (offer,) = await jobs("hospital", keys[0])
        assert offer.cohort.roster == {
            0: public_text(keys[0]),
            1: public_text(keys[1]),
            2: "nobody",
        }

    asyncio.run(scenario())


def test_a_job_that_has_succeeded_is_offered_only_to_the_sites_that_are_served(keys):
    async def scenario():
        cluster = Cluster()
        end = {
            "type": "Complete",
            "status": "True",
            "reason": "Completed",
            "lastTransitionTime": "2026-11-25T12:00:00Z",
        }
        for name, served in (("sepsis", ["hospital"]), ("stroke", [])):
            ended = job("study", name, "hospital", "bank", phase="Succeeded")
            ended["status"] |= {
                "conditions": [end],
                "delivery": {"sites": ["hospital", "bank"], "serving": served, "firstAttempt": 2},
            }
            cluster.objects["FederatedJob"].append(ended)
        cluster.objects["FederatedSite"] = [
            site("study", "hospital", keys[0]),
            site("study", "bank", keys[1]),
        ]
        async with serving(cluster) as jobs:
            assert [(one.name, one.phase) for one in await jobs("hospital", keys[0])] == [
                ("sepsis", "Delivering")
            ]
            assert await jobs("bank", keys[1]) == ()

    asyncio.run(scenario())


def test_an_offer_has_the_study_the_project_and_who_is_pending(keys):
    async def scenario():
        cluster, project = Cluster(), {"configMaps": ["part"], "sha256": "0" * 64}
        shipped = job(
            "study",
            "shipped",
            "hospital",
            "bank",
            project=project | {"forSites": True},
            study={"purpose": "to learn"},
        )
        installed = job("study", "installed", "hospital", "bank", project=project, suspend=True)
        # The bank talks to another replica.
        installed["status"]["progress"] = {"siteReports": [{"site": "bank"}]}
        cluster.objects["FederatedJob"] = [shipped, installed]
        cluster.objects["FederatedSite"] = [
            site("study", "hospital", keys[0]),
            site("study", "bank", keys[1]),
        ]
        async with serving(cluster) as jobs:
            first, second = await jobs(
                "hospital",
                keys[0],
                states={"study-shipped": "ready"},
                notes={"study-shipped": "gladly"},
            )
        assert (first.study.purpose, first.project.sha256, first.pending, first.submitted > 0) == (
            "to learn",
            "0" * 64,
            ("bank",),
            True,
        )
        assert (second.project, second.pending, second.phase) == (None, ("hospital",), "Queued")
        assert cluster.statuses[0][2]["notes"] == [{"job": "shipped", "note": "gladly"}]

    asyncio.run(scenario())


def test_a_site_learns_how_a_job_that_it_knows_has_ended(keys):
    async def scenario():
        cluster, failed = Cluster(), job("study", "sepsis", "hospital", phase="Failed")
        end = {
            "type": "Failed",
            "status": "True",
            "reason": "QuorumLost",
            "lastTransitionTime": "2026-11-25T12:00:00Z",
        }
        failed["status"]["conditions"] = [end]
        cluster.objects |= {
            "FederatedJob": [failed],
            "FederatedSite": [site("study", "hospital", keys[0])],
        }
        async with serving(cluster) as jobs:
            for states, phases in (
                ({}, []),
                ({"study-sepsis": "waiting"}, ["Failed"]),
                ({"study-sepsis": "done"}, []),
            ):
                assert [
                    one.phase for one in await jobs("hospital", keys[0], states=states)
                ] == phases

    asyncio.run(scenario())


def test_a_poll_is_held_until_the_offers_change(keys, monkeypatch):
    monkeypatch.setattr("fedcore_studies.federation.offering._HOLD_SECONDS", 3600)
    hospital, _ = keys

    async def scenario():
        cluster = Cluster()
        cluster.objects["FederatedSite"] = [site("team", "hospital", hospital)]
        async with serving(cluster) as jobs:
            seen = digest_offers(encode_offers([]))
            poll = asyncio.create_task(jobs("hospital", hospital, seen=seen))
            await eventually_async(lambda: cluster.statuses)  # the report has arrived
            added = {"type": "ADDED", "object": job("team", "new", "hospital")}
            cluster.changes["FederatedJob"].put_nowait(added)
            assert [offer.name for offer in await poll] == ["new"]

    asyncio.run(scenario())


# -- tenants (security-tenant-cuts-a-site-off-the-gateway) -----------------------------------------


def poll_tenants(key, other_jobs, requests=(), **report):
    """Poll for a site of the namespaces bone and heart, the second of which has one job.

    Return the offers as "namespace/name", and the site's status by namespace.
    """

    async def scenario():
        cluster = Cluster()
        cluster.objects["FederatedJob"] = [*other_jobs, job("heart", "fit", "hospital")]
        cluster.objects["FederatedStudy"] = list(requests)
        cluster.objects["FederatedSite"] = [
            site(name, "hospital", key) for name in ("bone", "heart")
        ]
        async with serving(cluster) as jobs:
            offers = await jobs("hospital", key, **report)
        statuses = {namespace: status for namespace, _, status in cluster.statuses}
        return [f"{offer.namespace}/{offer.name}" for offer in offers], statuses

    return asyncio.run(scenario())


def test_a_key_in_a_job_does_not_reach_a_site(keys):
    member = {"name": "hospital", "indexes": "0", "publicKey": public_text(keys[0])}
    uninvited = job("other", "fit", workers={"replicas": 1, "sites": [member]})
    offers, statuses = poll_tenants(keys[0], [uninvited])
    assert offers == ["heart/fit"]
    assert "other" not in statuses


def test_a_namespace_sees_only_its_own_studies(keys):
    studies = {"heart/risk": "1", "bone/risk": "2", "heart/valves": "3", "bones/hips": "4"}
    _, statuses = poll_tenants(keys[0], [], studies=studies)
    assert statuses["bone"]["studies"] == {"risk": "2"}
    assert statuses["heart"]["studies"] == {"risk": "1", "valves": "3"}


@pytest.mark.parametrize(
    ("state", "is_final", "restarts", "expected"),
    [
        ("refused", True, 1, "final"),
        ("refused", False, 1, "refused"),
        ("declined", False, 0, "refused"),
        ("paused", True, 0, "waiting"),
        pytest.param("refused", True, 0, "waiting", id="before the job was resumed"),
    ],
)
def test_the_status_says_whether_a_refusal_will_last(keys, state, is_final, restarts, expected):
    resumed = job("bone", "fit", "hospital")
    resumed["status"]["continuation"] = {"count": 1, "rounds": 2, "firstAttempt": 2}
    answer = {"states": state, "refused": "too few", "final": is_final, "restarts": restarts}
    report = {field: {"bone-fit": value} for field, value in answer.items()}
    _, statuses = poll_tenants(keys[0], [resumed], **report)
    assert [refusal["state"] for refusal in statuses["bone"]["refused"]] == [expected]


def test_of_the_reports_during_a_write_only_the_last_is_written(keys, monkeypatch):
    monkeypatch.setattr("fedcore_operator.runtime.site_status_writer._PAUSE_SECONDS", 0)
    may_respond = asyncio.Event()

    class SlowCluster(Cluster):
        async def write_site_status(self, *arguments):
            await may_respond.wait()
            return await super().write_site_status(*arguments)

    async def scenario():
        cluster = SlowCluster()
        cluster.objects["FederatedSite"] = [site("team", "hospital", keys[0])]
        async with serving(cluster) as jobs:
            for version in "12345":
                await jobs("hospital", keys[0], version=version)
            may_respond.set()
            await eventually_async(lambda: len(cluster.statuses) > 1)
        assert [status["version"] for _, _, status in cluster.statuses] == ["1", "5"]

    asyncio.run(scenario())


def test_an_invalid_offer_is_skipped_and_its_namespace_is_told(keys):
    variable = {"categories": [f"answer number {number}" for number in range(20)]}
    study = {"codebook": {"variables": {f"item{number}": variable for number in range(900)}}}
    large = job("bone", "large", "hospital", study=study, task={"analysis": "statistics"})
    offers, statuses = poll_tenants(keys[0], [large, job("bone", "small", "hospital")])
    assert offers == ["bone/small", "heart/fit"]
    (refusal,) = statuses["bone"]["refused"]
    assert (refusal["job"], refusal["state"]) == ("large", "final")
    assert "an offer may have at most" in refusal["reason"]
    assert "large" not in str(statuses["heart"])


@pytest.mark.parametrize(
    ("count", "parameters", "offered"),
    [
        pytest.param(MAX_OPEN_OFFERS, {}, MAX_OPEN_OFFERS // 2, id="many jobs"),
        pytest.param(9, {f"p{n}": "&" * 4000 for n in range(60)}, 3, id="texts that XML inflates"),
        pytest.param(1, {"p": "\ufffe\\\uffff"}, 1, id="characters that XML lacks"),
    ],
)
def test_a_namespace_cannot_displace_the_offers_of_another(keys, count, parameters, offered):
    task = {"entrypoint": "a:b", "parameters": parameters}
    jobs = [job("bone", f"job-{number}", "hospital", task=task) for number in range(count)]
    offers, statuses = poll_tenants(keys[0], jobs)
    assert offers == [*(f"bone/job-{number}" for number in range(offered)), "heart/fit"]
    assert len(statuses["bone"].get("refused", ())) == count - offered


# -- studies ---------------------------------------------------------------------------------------


def federated_study(namespace, name, **changes):
    metadata = {"name": name, "namespace": namespace, "uid": f"{namespace}-{name}", "generation": 2}
    terms = {"name": name, "dataset": "stays", "sites": ["hospital"], "kinds": ["code"]}
    terms |= {"jobs": 5, "until": "2999-01-01"}
    return {"metadata": metadata, "spec": {"terms": terms | changes}}


def test_a_study_reaches_only_its_sites_in_its_namespace_until_it_expires(keys):
    studies = [
        federated_study("bone", "trains"),
        federated_study("bone", "validates", sites=["bank"], validationSites=["hospital"]),
        federated_study("bone", "elsewhere", sites=["bank"]),
        federated_study("bone", "expired", until="2001-01-01"),
        federated_study("bone", "invalid", until="2999-02-31"),
        federated_study("other", "uninvited"),
    ]
    offers, _ = poll_tenants(keys[0], [], studies)
    assert offers == ["bone/trains", "bone/validates", "heart/fit"]


def test_an_answer_counts_for_one_generation_of_one_study(keys):
    _, statuses = poll_tenants(
        keys[0],
        [],
        [federated_study(namespace, "risk") for namespace in ("bone", "heart")],
        states={"bone-risk-1": "ready", "heart-risk-2": "paused"},
        refused={"heart-risk-2": "the disk is full"},
        jobsLeft={"bone-risk-1": 1, "heart-risk-2": 4},
    )
    assert "risk" not in str(statuses["bone"])
    [answer] = statuses["heart"]["answers"]
    assert (answer["state"], answer["reason"]) == ("paused", "the disk is full")
    assert statuses["heart"]["jobsLeft"] == {"risk": 4}


def test_suspended_jobs_do_not_displace_newer_jobs_or_studies(keys):
    jobs = [job("bone", f"old-{number}", "hospital") for number in range(MAX_OPEN_OFFERS // 2)]
    for old in jobs:
        old["spec"]["suspend"] = True
    jobs.append(job("bone", "recent", "hospital"))
    offers, _ = poll_tenants(keys[0], jobs, [federated_study("bone", "risk")])
    assert offers[:2] == ["bone/recent", "bone/risk"]


def test_studies_count_against_the_share_of_their_namespace(keys):
    share = MAX_OPEN_OFFERS // 2
    studies = [federated_study("bone", f"study-{number}") for number in range(share)]
    offers, statuses = poll_tenants(keys[0], [job("bone", "fit", "hospital")], studies)
    assert (offers[0], len(offers), offers[-1]) == ("bone/fit", share + 1, "heart/fit")
    assert [answer["state"] for answer in statuses["bone"]["answers"]] == ["waiting"]
