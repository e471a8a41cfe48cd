"""This checkout keeps what the releases have promised in docs/reference/stability.md."""

import re

import pytest

from fedcore.spec.releases import ADDED_IN, parse_release
from fedcore.version import RELEASE
from tests.stability.surface import BASELINES, current_surface, read_baseline

FIRST_RELEASE = "0.1.0"
RELEASES = sorted({RELEASE, *(path.stem for path in BASELINES.glob("*.json"))}, key=parse_release)
RECORDS = {release: read_baseline(release) for release in RELEASES}


@pytest.fixture(scope="module")
def surface():
    return current_surface()


def release_of(area, name):
    """Return the first release whose record has a name."""
    return next((release for release in RELEASES if name in RECORDS[release][area]), "unrecorded")


def additions(surface, area):
    """Return what has come after the first release, but not as a part of something new."""
    added = {}
    for name, facts in surface[area].items():
        release = release_of(area, name)
        # Cut off a choice, a parameter or the last field.
        parent = re.sub(r"=.*|\(\w+\)$|\.[^.=(]+$", "", name, count=1)
        has_parent = parent != name and parent in surface[area]
        came_with_parent = has_parent and release_of(area, parent) == release
        if release != FIRST_RELEASE and not came_with_parent:
            added[name] = facts
    return added


@pytest.mark.parametrize("release", RELEASES)
def test_nothing_is_removed_or_changed(surface, release):
    for area, promises in RECORDS[release].items():
        assert {name: surface[area].get(name) for name in promises} == promises, area


def test_each_new_field_and_choice_of_a_job_names_its_release(surface):
    expected = {name: release_of("job", name) for name in additions(surface, "job")}
    assert expected == ADDED_IN, "run `make baseline`, then update fedcore/spec/releases.py"


def test_the_crd_fills_in_no_new_field(surface):
    filled_in = [name for name, facts in additions(surface, "job").items() if "default=" in facts]
    assert not filled_in, "the old operator would refuse every job until the new one takes over"


@pytest.mark.parametrize("area", ["job", "status", "progress", "python"])
def test_nothing_new_is_required(surface, area):
    added = additions(surface, area)
    assert [name for name, facts in added.items() if "required" in facts.split()] == []


def test_a_coordinator_reports_only_values_that_an_older_operator_can_read(surface):
    assert additions(surface, "end reasons") == {}
    assert "choice" not in additions(surface, "progress").values()
