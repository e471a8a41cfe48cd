"""Sites of a running job: their keys reach its coordinator, and a suspended one is out with the
next reconcile.
"""

import asyncio
import json
from datetime import UTC, datetime

import pytest

from fedcore.protocol.auth.keys import coordinator_key, public_text
from fedcore_operator.api.job import parse_job
from fedcore_operator.api.names import JOB_INPUT_ANNOTATION
from fedcore_operator.clients.kubernetes_api import ApiResponse
from fedcore_operator.errors import ApiRequestError
from fedcore_operator.runtime.site_cache import SiteCache
from tests.operator.runtime.test_reconciler import CREDENTIALS, KEY, MemoryApi, start

HOSPITAL = f"ed25519:{'a' * 43}="


class Sites(MemoryApi):
    """An API server with FederatedSites."""

    sites: tuple = ()

    async def list_all(self, kind, namespace):
        assert (kind, namespace) == ("FederatedSite", KEY.namespace)
        return self.responses.get("sites") or ApiResponse(200, {"items": list(self.sites)})

    def seen_by_the_coordinator(self):
        job = json.loads(
            self.objects["Pod", "mnist-coordinator-1"]["metadata"]["annotations"][
                JOB_INPUT_ANNOTATION
            ]
        )
        return [
            (site.get("publicKey"), site.get("suspended", False))
            for site in job["spec"]["workers"]["sites"]
        ]


def site(**spec):
    return {
        "metadata": {"name": "hospital", "namespace": KEY.namespace},
        "spec": {"publicKey": HOSPITAL, **spec},
    }


@pytest.fixture
def api():
    sites = [{"name": "hospital", "indexes": "1"}]
    return Sites(
        {
            "rounds": 2,
            "task": {"entrypoint": "a:b"},
            "workers": {"replicas": 2, "sites": sites},
            "security": {"secureAggregation": {"mode": "off"}},
        }
    )


def test_a_change_of_a_site_reaches_the_coordinator(api):
    async def scenario():
        reconciler, _, _ = start(api)
        api.sites = (site(),)
        await reconciler.reconcile(KEY)
        assert api.pods() == ["mnist-coordinator-1", "mnist-worker-0-1"]
        assert api.seen_by_the_coordinator() == [(HOSPITAL, False)]

        for change, now, expected in (
            ("MODIFIED", (site(suspended=True),), (HOSPITAL, True)),
            ("DELETED", (), (None, True)),
        ):
            before, api.sites = api.sites, now
            assert reconciler.sites.handle_event(change, (now or before)[0])
            await reconciler.reconcile(KEY)
            assert api.seen_by_the_coordinator() == [expected]

    asyncio.run(scenario())


def test_only_a_new_spec_is_a_change(api):
    async def scenario():
        reconciler, _, _ = start(api)
        api.sites = (site(),)
        await reconciler.reconcile(KEY)
        assert not reconciler.sites.handle_event("MODIFIED", {**site(), "status": {"version": "2"}})

    asyncio.run(scenario())


def test_a_site_that_returns_is_noticed_and_one_that_stays_costs_no_reconcile(api):
    def seen(minute):
        return {**site(), "status": {"lastSeen": f"2026-11-25T12:{minute:02}:00Z"}}

    sites, now = SiteCache(api), datetime(2026, 11, 25, 12, 10, tzinfo=UTC)
    api.sites = (seen(0),)
    asyncio.run(sites.read(KEY.namespace))
    assert not sites.handle_event("MODIFIED", seen(1))
    assert sites.absent(KEY.namespace, now) == {"hospital"}
    assert sites.handle_event("MODIFIED", seen(9))
    assert not sites.absent(KEY.namespace, now)


def test_a_final_refusal_reaches_its_job(api):
    async def scenario():
        reconciler, _, _ = start(api)
        api.sites = (site(),)
        await reconciler.reconcile(KEY)
        ends = []
        for job, state in ("other", "final"), (KEY.name, "refused"), (KEY.name, "final"):
            refusal = {"job": job, "reason": "too few", "state": state}
            status = {"lastSeen": "2999-01-01T00:00:00Z", "refused": [refusal]}
            reconciler.sites.handle_event("MODIFIED", site() | {"status": status})
            await reconciler.reconcile(KEY)
            ends.append(parse_job(api.job).status.ending)
        assert [end and end.reason for end in ends] == [None, None, "SiteRefused"]

    asyncio.run(scenario())


def test_nobody_is_shut_out_because_the_sites_cannot_be_read(api):
    async def scenario():
        reconciler, _, _ = start(api)
        api.sites = (site(),)
        await reconciler.reconcile(KEY)
        reconciler.sites.forget(KEY.namespace)
        api.responses["sites"] = ApiResponse(500, {"message": "etcd is busy"})
        with pytest.raises(ApiRequestError, match="etcd is busy"):
            await reconciler.reconcile(KEY)
        assert api.seen_by_the_coordinator() == [(HOSPITAL, False)]

    asyncio.run(scenario())


def test_the_status_has_the_public_half_of_the_coordinators_key(api):
    async def scenario():
        reconciler, _, _ = start(api)
        for _ in range(2):
            await reconciler.reconcile(KEY)

    asyncio.run(scenario())
    (secret,) = (
        stored["stringData"]
        for (kind, name), stored in api.objects.items()
        if kind == "Secret" and "coordinator" in name
    )
    assert parse_job(api.job).status.coordinator.public_key == public_text(
        coordinator_key(secret["token.key"])
    )
    assert CREDENTIALS.token_key.hex() not in str(api.job)
