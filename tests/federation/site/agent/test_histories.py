"""Random histories agree with the model of consent, and reveal holes put into the agent."""

import inspect
import sys
from textwrap import dedent

import pytest

from fedcore.federation.site.agent import consent, verdict
from fedcore.federation.site.agent.consent import Consent
from fedcore.federation.site.policy import SitePolicy
from fedcore.federation.site.records import JobRecord
from tests.federation.site.agent.histories import play

# The function, a part of its source, what replaces that, and a history that reveals the hole.
HOLES = {
    "a second hub uses an approval": (JobRecord.study_id.fget, "self.hub.key, ", "", 127),
    "another namespace does": (JobRecord.study_id.fget, ", self.offer.namespace", "", 9),
    "every hub may use every dataset": (SitePolicy.offered_to, "hub.datasets is None", "True", 1),
    "a removed hub stays trusted": (Consent._unless_void, "self._trusted_since", "0", 12),
    "an approval outlasts its counts": (Consent.__init__, "state.records_lost_at", "0", 56),
    "withdrawn keys stay trusted": (consent.find_accepted_keys, '"withdrew"', '""', 105),
    "replaced keys stay trusted": (Consent._questions_about_study, "job.new_partners", "False", 23),
    "a job is changed for free": (JobRecord.booking.fget, ", self.offer.spec_sha256", "", 32),
    "jobs are not counted": (Consent.find_excess, "jobs > terms.jobs", "False", 1),
    "each job has the whole epsilon": (
        Consent.find_excess,
        "*self.study.bookings.values(), ",
        "",
        56,
    ),
    "a study never ends": (Consent.find_excess, "now >= terms.ends_at", "False", 37),
    "a review covers other code": (consent.runs_same_code, "job.project, ", "", 94),
    "subsets are not compared": (
        verdict._AdmittedJob._check_people,
        "smallest is None",
        "True",
        13,
    ),
}


@pytest.mark.parametrize(
    "seeds",
    [
        range(4),
        pytest.param(range(4, 60), marks=pytest.mark.slow),
        *(
            pytest.param(range(first, 10_000, 10), marks=pytest.mark.seeds)
            for first in range(60, 70)
        ),
    ],
    ids=str,
)
def test_the_agent_agrees_with_the_model(seeds):
    assert sum(play(seed)["answered"] for seed in seeds) > len(seeds)


def open_hole(monkeypatch, function, old, new):
    source = dedent(inspect.getsource(function)).removeprefix("@property\n")
    assert old in source
    names = dict(vars(sys.modules[function.__module__]))
    exec("from __future__ import annotations\n" + source.replace(old, new), names)
    monkeypatch.setattr(function, "__code__", names[function.__name__].__code__)


@pytest.mark.slow
@pytest.mark.parametrize("name", HOLES)
def test_a_hole_is_found(monkeypatch, name):
    *hole, seed = HOLES[name]
    play(seed)
    open_hole(monkeypatch, *hole)
    with pytest.raises(AssertionError, match=r"^no consent|^no allowance|^nobody was asked"):
        play(seed)
