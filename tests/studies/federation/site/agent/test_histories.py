"""Random histories agree with the model of consent, and reveal holes put into the agent."""

import inspect
import sys
from textwrap import dedent

import pytest

from fedcore.spec.sections.study import StudyTerms
from fedcore_studies.federation.site.agent import consent, reconcile
from fedcore_studies.federation.site.agent.consent import JobConsent, StudyConsent
from fedcore_studies.federation.site.agent.job_verdict import _AdmittedJob
from fedcore_studies.federation.site.durable_agent import DurableAgent
from fedcore_studies.federation.site.policy import SitePolicy
from fedcore_studies.federation.site.records import JobRecord, SiteRecord
from fedcore_studies.federation.site.steward import Steward
from tests.studies.federation.site.agent.histories import play
from tests.studies.federation.site.agent.model import Job
from tests.studies.federation.site.agent.world import World

# The function, a part of its source, what replaces that, and a history that reveals the hole.
HOLES = {
    "a second hub uses an approval": (JobRecord.study_id.fget, "self.hub.key, ", "", 32),
    "another namespace does": (JobRecord.study_id.fget, ", self.offer.namespace", "", 5),
    "every hub may use every dataset": (SitePolicy.offered_to, "hub.datasets is None", "True", 1),
    "a removed hub stays trusted": (SiteRecord.find_void_until, "get(hub_key", "get(None", 3),
    "an approval outlasts its counts": (SiteRecord.find_void_until, "self.last_loss", "0", 56),
    "withdrawn keys stay trusted": (consent.find_accepted_keys, '"withdrew"', '""', 9),
    "replaced keys stay trusted": (
        StudyConsent._questions_about_study,
        "verdict.new_partners",
        "False",
        9,
    ),
    "a job is changed for free": (JobRecord.is_charged.fget, "self.offer.spec_sha256 in ", "", 3),
    "jobs are not counted": (JobConsent.find_excess, "jobs > terms.jobs", "False", 58),
    "each job has the whole epsilon": (JobConsent.find_excess, "self.study.epsilon + ", "", 56),
    "a study never ends": (StudyTerms.ends_at.fget, "days=1", "days=99", 15),
    "a review covers other code": (consent.runs_same_code, "job.project, ", "", 65),
    "subsets are not compared": (_AdmittedJob._check_people, "smallest is None", "True", 3),
    "the clock renews a study": (reconcile._notice_expiries, "approval.number", "None", 15),
    "a full disk loses a withdrawal": (Steward._stop, "self.store.leave_pending", "", 26),
    "work starts before its charge": (
        DurableAgent._pause,
        "observed, problem",
        "observed, None",
        2,
    ),
    "an archived job starts afresh": (DurableAgent._look_up_history, "if unknown", "if False", 1),
}


@pytest.mark.integration
@pytest.mark.parametrize(
    "seeds",
    [
        *(range(first, first + 15) for first in range(0, 60, 15)),
        *(
            pytest.param(range(first, 10_000, 10), marks=pytest.mark.long)
            for first in range(60, 70)
        ),
    ],
    ids=str,
)
def test_the_agent_agrees_with_the_model(seeds):
    assert sum(play(seed)["answered"] for seed in seeds) > len(seeds)


def test_a_restored_store_starts_no_worker_on_a_deleted_copy():
    world = World()
    job = Job()
    world.offer(job)
    world.approve(job)
    backup = world.database.path.read_bytes()

    world.steward.decline(world.record(job).study_id, "Steward")
    world.settle()
    assert not world.copies

    world.database.path.write_bytes(backup)
    world.settle()
    world.approve(job)
    assert world.runs(job)
    assert world.record(job).data.frozen in world.copies


def open_hole(monkeypatch, function, old, new):
    source = dedent(inspect.getsource(function)).removeprefix("@property\n")
    assert old in source
    names = dict(vars(sys.modules[function.__module__]))
    exec("from __future__ import annotations\n" + source.replace(old, new), names)
    monkeypatch.setattr(function, "__code__", names[function.__name__].__code__)


@pytest.mark.integration
@pytest.mark.parametrize("name", HOLES)
def test_a_hole_is_found(monkeypatch, name):
    *hole, seed = HOLES[name]
    play(seed)
    open_hole(monkeypatch, *hole)
    with pytest.raises(
        AssertionError, match=r"^no consent|^no allowance|^no stored charge|^nobody was asked"
    ):
        play(seed)
