"""The costly checks of an offer run once, within a limit, and delay nobody else."""

# ruff: noqa: F811 - the fixture `site` is imported

import threading
from contextlib import closing

import pytest

from fedcore_studies.federation.site.causes import CauseKind
from fedcore_studies.federation.site.inspection import (
    InspectionProcess,
    Inspector,
    WantedInspection,
    inspect_offer,
    inspection_key,
)
from support.limits import HANG_SECONDS
from tests.studies.federation.site.test_consent import regression, site  # noqa: F401 - a fixture


def other_job(number, namespace=""):
    name = f"job-{number}"
    return regression(uid=name, name=name, namespace=namespace, rounds=10 + number)


def record_inspections(site, may_finish=None):
    names = []

    def inspect(offer):
        names.append(offer.name)
        assert may_finish is None or may_finish.wait(HANG_SECONDS)
        return inspect_offer(offer)

    site.runner._inspector.process.inspect = inspect
    return names


def test_each_offer_is_inspected_once_whatever_its_outcome(site):
    inspected = record_inspections(site)
    invalid = regression("ill ~ unknown", uid="v", name="invalid")
    site.offer(regression(phase="Queued"), invalid)
    site.approve()
    site.set_policy(**site.rules, maxJobs=3)
    assert site.offer(regression(phase="Running"), invalid).state == "refused"
    assert inspected == ["study", "invalid"]


def test_a_withdrawal_does_not_wait_for_an_inspection(site):
    site.offer(regression())
    job = site.approve()
    may_finish = threading.Event()
    record_inspections(site, may_finish)
    site.hub.answer = ((regression(), *map(other_job, range(100))), "")
    site.runner.step()
    site.steward.decline("study", "Data Steward")
    site.runner.step()
    may_finish.set()
    assert site.signals == [job.id]
    assert site.hub.report.states == {"u": "declined"}


def test_a_tenant_waits_for_only_one_offer_of_another(site):
    inspected = record_inspections(site)
    site.offer(*(other_job(number, "busy") for number in range(4)), regression())
    assert inspected[:2] == ["job-0", "study"]


def test_a_hub_gets_no_more_turns_by_inventing_namespaces():
    requests = [
        WantedInspection("busy", other_job(number, f"team-{number}")) for number in range(3)
    ]
    requests.append(WantedInspection("quiet", regression()))
    wanted = {inspection_key(request.offer): request for request in requests}
    finished = threading.Semaphore(0)
    inspector = Inspector(finished.release)
    inspector.process.inspect = inspect_offer
    for _ in range(2):
        inspector.sync(wanted)
        assert finished.acquire(timeout=HANG_SECONDS)
        inspector.collect()
    assert inspection_key(regression()) in inspector.results


@pytest.mark.integration
def test_the_process_gives_the_same_outcomes_and_is_replaced_if_it_dies():
    with closing(InspectionProcess()) as process:
        assert process.inspect(regression()) == inspect_offer(regression())
        process.interrupt()
        assert process.inspect(regression()).obstacle.kind is CauseKind.FAULT
        assert process.inspect(regression("ill ~")) == inspect_offer(regression("ill ~"))


@pytest.mark.integration
def test_an_inspection_ends_at_its_limit():
    with closing(InspectionProcess(cpu_seconds=1e-6)) as process:
        obstacle = process.inspect(regression()).obstacle
    assert obstacle.kind is CauseKind.TOO_COSTLY
    assert "more than 20 s of CPU" in obstacle.for_hub
