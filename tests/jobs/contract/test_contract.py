"""The story of a job on this machine and at a hub."""

import threading
from contextlib import closing

import pytest

from tests.jobs.contract.story import (
    USERS,
    Venue,
    tell_story,
    tell_story_of_phases,
)

STUDY = {
    "study": {"purpose": "Try the hub.", "contact": "Study office"},
    "security": {"secureAggregation": {"mode": "off"}},
}


@pytest.fixture(scope="module")
def federation(tmp_path_factory):
    """A running hub with two sites, whose stewards approve whatever they are asked."""
    from fedcore_studies.federation.hub.jobs import list_jobs
    from support.federation import WarmFederation

    closed = threading.Event()

    def approve_all():
        while not closed.wait(0.1):
            for job in list_jobs(federation.hub.jobs)[-1:]:
                for site in federation.sites:
                    federation.approve(site, job)

    with closing(WarmFederation(tmp_path_factory.mktemp("federation"), ("a", "b"))) as federation:
        federation.turn_off_sandbox()
        federation.start_all()
        stewards = threading.Thread(target=approve_all)
        stewards.start()
        yield federation
        closed.set()
        stewards.join()


@pytest.mark.integration
@pytest.mark.parametrize("user", USERS)
def test_on_this_machine(user, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    venue = Venue("local")
    tell_story(venue, user(venue))


@pytest.mark.long
@pytest.mark.parametrize("user", USERS)
@pytest.mark.studies
def test_at_a_hub(user, federation, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("FEDCORE_HUB_DIR", str(federation.hub.path))
    venue = Venue("hub", spec=STUDY)
    tell_story(venue, user(venue))


@pytest.mark.long
def test_phases_on_this_machine(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    tell_story_of_phases(Venue("local"))


@pytest.mark.long
@pytest.mark.studies
def test_phases_at_a_hub(federation, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("FEDCORE_HUB_DIR", str(federation.hub.path))
    tell_story_of_phases(Venue("hub", spec=STUDY))
