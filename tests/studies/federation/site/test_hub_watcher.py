"""Behind a gateway, each coordinator belongs to a tenant, who may make it slow."""

import threading

from fedcore_studies.federation.site.gate.hub_watcher import HubWatcher
from support.limits import HANG_SECONDS
from support.waiting import eventually
from tests.studies.federation.site.conftest import HUB
from tests.studies.federation.site.test_consent import regression


def test_a_slow_coordinator_delays_only_its_own_namespace(tmp_path):
    slow, quick = (regression(uid=name, namespace=name, path="/job") for name in ("slow", "quick"))
    may_answer = threading.Event()
    called = []

    def call(offer, *_):
        called.append(offer.uid)
        assert offer is quick or may_answer.wait(HANG_SECONDS)
        return "token", 0

    watcher = HubWatcher(HUB, tmp_path / "clinic.key", lambda: None)
    watcher._fetch_offers = lambda **_: (slow, quick)
    watcher._call = call
    for _ in range(3):
        watcher.poll(patience_seconds=0)
    eventually(lambda: watcher.has_reached(quick))
    assert not watcher.has_reached(slow)
    may_answer.set()
    eventually(lambda: watcher.has_reached(slow))
    assert called.count("slow") == 1
