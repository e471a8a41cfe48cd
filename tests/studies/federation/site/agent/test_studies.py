"""One approval covers a study, and nothing beyond it."""

from dataclasses import replace

import pytest

from fedcore.spec.analyses import BUILT_IN_ANALYSES
from fedcore_studies.federation.site.agent import lifecycle
from fedcore_studies.federation.site.agent.reconcile import reconcile
from tests.studies.federation.site.agent.model import Job, Terms
from tests.studies.federation.site.agent.world import CAUSE, DAY, World, id_of, offer_of

FIRST = Job()
WAITING = ("waiting", "it is waiting for approval at the site")
HELD = ("waiting", "the site has paused the study until its steward resumes it")
CHECKING = (
    "waiting",
    "the site has approved the study, and is checking this request; if that lasts, ask its "
    "steward, since only the site sees a failed check",
)


def approved(job=FIRST, **choices):
    world = World()
    world.offer(job)
    if job.kind == "code":
        world.review(job)
    assert not world.runs(job)
    world.approve(job, **choices)
    assert world.runs(job)
    world.notices.clear()
    return world


def manage(world, action):
    world.steward.manage(world.record(FIRST).study_id, action, "Steward")
    world.settle()


def test_one_notice_one_approval_and_one_copy_serve_all_jobs():
    jobs = [Job(uid) for uid in range(5)]
    world = World()
    world.offer(*jobs)
    assert not world.copies
    world.approve(jobs[2])
    assert all(map(world.runs, jobs))
    assert world.notices == ["The study heart needs an approval."]
    assert [tuple(copy.codebook.variables) for copy in world.copies] == [("ill", "age")]


def test_a_pass_changes_neither_its_state_nor_its_observation():
    world = approved()
    world.jobs["new"] = Job(1)
    observed = replace(world.observe(), decisions=world.agent.decisions)
    before = repr((world.state, observed))
    plan = reconcile(world.state, observed, world.now)
    assert plan.state != world.state
    assert repr((world.state, observed)) == before
    assert reconcile(world.state, observed, world.now) == plan


PRIVATE = Job(kind="code", epsilon=2, terms=Terms(epsilon=3))


@pytest.mark.parametrize(
    ("first", "change", "difference"),
    [
        (FIRST, {"dataset": "labs"}, "dataset: labs instead of stays"),
        (
            Job(terms=Terms(kinds=("regression",))),
            {"kind": "code"},
            "kinds: code instead of regression",
        ),
        (FIRST, {"detailed": True}, "disclosure: detailed instead of aggregate"),
        (FIRST, {"masks": False}, "secureAggregation: no instead of yes"),
        (FIRST, {"sites": "abce"}, "sites: e instead of a, b, c, d"),
        (FIRST, {"sites": "abc"}, "sites: a, b, c instead of a, b, c, d"),
        (FIRST, {"rounds": 60}, "rounds: 60 instead of 50"),
        (Job(terms=Terms(jobs=1)), {}, "jobs: 2 instead of 1"),
        (Job(terms=Terms(last_day=0)), {}, "until: today instead of 2030-01-01"),
        (PRIVATE, {}, "privacy.epsilon: 4.0 instead of 3.0"),
        (Job(kind="code"), {"rate": 7}, "arguments.--rate: 7 instead of 0..5"),
        (Job(kind="code"), {"slots": 2}, "workersPerSite: 2 instead of 1"),
    ],
)
def test_a_job_beyond_a_term_is_refused_and_the_steward_sees_why(first, change, difference):
    world = approved(first)
    world.restart()
    world.now += DAY
    job = replace(first, uid=1, **change)
    world.offer(job)
    assert not world.runs(job)
    assert world.record(job).data is None
    assert str(world.record(job).verdict.differences[0]) == difference
    assert "The job job-1 exceeds the terms of the study heart." in world.notices
    with pytest.raises(ValueError, match="not waiting for approval"):
        world.approve(job)


@pytest.mark.parametrize(
    ("lies", "term"),
    [
        ({"evaluate_only": True, "masked": False, "cohort": None}, "validationSites"),
        ({"parameters": offer_of(FIRST).parameters | {"heterogeneity": "true"}}, "resultsBySite"),
        ({"settings": {"baselines": "true"}}, "comparison"),
        ({"metrics": ("calibration",)}, "metrics"),
    ],
)
def test_a_running_job_that_is_changed_to_expose_the_site_stops(lies, term):
    world = approved()
    world.lies = lies
    world.settle()
    assert not world.runs(FIRST)
    assert [difference.term for difference in world.record(FIRST).verdict.differences] == [term]


@pytest.mark.parametrize(
    ("lies", "term"),
    [
        ({"epochs": 0.92}, "epochs"),
        ({"settings": {"local_steps": "9"}, "steps": 9}, "steps"),
        ({"settings": {"seed": "1"}}, "seed"),
        ({"settings": {"methods": '["train"]'}}, "resultsBySite"),
        ({"initial_weights": ""}, "initialWeightsSha256"),
    ],
)
def test_reviewed_code_does_not_run_with_other_settings(lies, term):
    job = Job(kind="code")
    world = approved(job)
    world.lies = lies
    world.settle()
    assert not world.runs(job)
    assert [difference.term for difference in world.record(job).verdict.differences] == [term]


def test_a_further_pretrained_model_needs_an_amendment():
    world = approved()
    study = offer_of(FIRST).study.model_copy(update={"pretrained_models": ("clinic/notes",)})
    world.lies = {"study": study}
    world.settle()
    assert not world.runs(FIRST)
    assert {each.term for each in world.record(FIRST).verdict.differences} == {"pretrainedModels"}


def test_workers_join_only_full_sums_even_among_many_sites():
    world = approved(Job(sites="abcdef", terms=Terms(sites="abcdef")))
    [workers] = world.plan.workers.values()
    assert workers.policy.datasets["stays"].members == "all"


def test_partners_with_different_terms_see_different_fingerprints():
    assert offer_of(FIRST).fingerprint == offer_of(Job(1, column="chol")).fingerprint
    assert offer_of(FIRST).fingerprint != offer_of(Job(terms=Terms(by_site=True))).fingerprint


def test_an_amendment_is_shown_as_a_difference_and_keeps_the_count():
    world = approved(Job(terms=Terms(jobs=1)))
    jobs = [Job(uid, terms=Terms(jobs=2)) for uid in (1, 2)]
    world.offer(*jobs)
    assert list(map(str, world.record(jobs[0]).verdict.differences)) == ["jobs: 2 instead of 1"]
    world.approve(jobs[0])
    assert list(map(world.runs, [FIRST, *jobs])) == [True, True, False]


def test_new_code_needs_a_review_and_a_listed_argument_does_not():
    world = approved(Job(kind="code"))
    tuned = Job(1, kind="code", rate=3)
    rewritten = Job(2, kind="code", code=1)
    world.offer(tuned, rewritten)
    assert world.runs(tuned)
    assert world.record(tuned).trial is None
    assert not world.runs(rewritten)
    assert world.notices == ["The code of the study heart needs a review."]
    world.review(rewritten)
    assert world.runs(rewritten)


@pytest.mark.parametrize(
    "args", ["--rate 1", "--rate 1 --quiet --rat 9", "--rate=nan --quiet", "--rate '1 --quiet"]
)
def test_a_review_covers_no_other_arguments(args):
    world = approved(Job(kind="code"))
    world.lies = {"parameters": {"args": args}}
    world.settle()
    assert not world.plan.workers


def test_a_policy_can_require_two_people():
    job = Job(kind="code")
    world = World(separate_reviewer=True)
    world.offer(job)
    world.review(job, "Steward")
    world.approve(job)
    assert world.record(job).needs == ("review",)
    world.review(job)
    assert world.runs(job)


def test_a_steward_can_choose_to_be_asked_before_each_job():
    world = approved(ask_each=True)
    world.offer(Job(1), Job(2))
    world.approve(Job(1))
    assert [world.runs(Job(uid)) for uid in (1, 2)] == [True, False]


def test_a_cause_leaves_only_after_the_approval():
    job = Job(people=5)
    world = World()
    world.offer(job)
    world.steward.request_trial(world.record(job).id)
    world.settle()
    assert world.record(job).trial.cause == CAUSE
    assert world.told(job) == WAITING
    world.approve(job)
    assert world.told(job) == ("refused", CAUSE)


def test_every_fifth_refusal_pauses_the_study():
    world = approved()
    jobs = [Job(uid, people=uid) for uid in range(1, 8)]
    world.offer(*jobs)
    assert list(map(world.told, jobs)) == [("refused", CAUSE)] * 5 + [HELD] * 2
    assert not world.runs(FIRST)
    manage(world, "resumed")
    assert world.runs(FIRST)
    world.offer(Job(8))
    assert "jobs: 9 instead of 8" in world.record(Job(8)).why


def test_a_subset_that_nearly_equals_an_earlier_one_needs_the_steward_also_in_a_later_study():
    world = approved()
    world.steward.decline(world.record(FIRST).study_id, "Steward")
    far = Job(1, people=90, terms=Terms(name="lung"))
    near = replace(far, uid=2, people=103)
    world.offer(far, near)
    world.approve(far)
    assert world.runs(far)
    assert world.told(near) == CHECKING
    with pytest.raises(ValueError, match="by only 3 people"):
        world.approve(near)
    world.approve(near, force=True)
    assert world.runs(near)


def test_a_refresh_applies_to_later_jobs_and_the_end_deletes_all_copies():
    world = approved()
    [old] = world.copies
    manage(world, "refreshed")
    world.offer(Job(1))
    assert world.record(FIRST).data.frozen == old
    assert world.record(Job(1)).data.frozen != old
    world.now += 3 * DAY
    world.settle()
    assert not world.copies


def test_a_hub_cannot_tell_a_dataset_that_is_not_offered_from_a_missing_one():
    world = World()
    hidden = Job(0, hub="second", dataset="stays")
    missing = Job(1, hub="second", dataset="genes")
    world.offer(hidden, missing)
    assert world.told(hidden) == world.told(missing)
    assert world.told(hidden)[0] == "refused"


def test_a_site_with_other_analyses_refuses_and_says_so():
    world = approved()
    world.lies = {"analysis_protocol": 99, "hub_version": "9.0"}
    world.settle()
    assert not world.runs(FIRST)
    assert "the site needs FedCore 9.0" in world.told(FIRST)[1]


def test_a_hub_cannot_call_an_arbitrary_function_of_fedcore():
    world = World()
    world.lies = {"entrypoint": "fedcore.version:build_version", "analysis_protocol": None}
    world.offer(FIRST)
    assert world.told(FIRST) == ("refused", "it brings no code, and its entrypoint is not built in")


def test_each_hub_has_its_own_quotas(monkeypatch):
    monkeypatch.setattr(lifecycle, "MAX_OPEN_OFFERS", 2)
    monkeypatch.setattr(lifecycle, "MAX_CHANGES_PER_DAY", 4)
    world = World()
    world.offer(*map(Job, range(5)))
    assert len(world.state.jobs) == 2
    for uid in range(5, 15):
        world.jobs.clear()
        world.offer(Job(uid))
    assert len(world.audit) == 4
    world.offer(Job(hub="second"))
    assert len(world.state.jobs) == 1
    world.now += DAY
    world.settle()
    assert len(world.state.jobs) == 2


def test_a_tenant_cannot_use_up_the_changes_of_another(monkeypatch):
    monkeypatch.setattr(lifecycle, "MAX_CHANGES_PER_DAY", 2)
    world = World()
    world.offer(*(Job(uid, namespace="busy") for uid in range(1, 5)), FIRST)
    assert [job.offer.namespace for job in world.state.jobs] == ["busy", "busy", ""]


def test_nothing_starts_or_is_told_while_the_state_cannot_be_stored():
    world = approved()
    world.fail("before")
    world.offer(Job(1), Job(2, people=5))
    assert not any(workers.may_start for workers in world.plan.workers.values())
    assert (
        world.told(Job(1)) == world.told(Job(2)) == ("paused", "its state directory cannot be used")
    )


def test_a_hub_cannot_erase_the_latest_jobs_beyond_the_terms(monkeypatch):
    monkeypatch.setattr(lifecycle, "KEPT_EXCESSES", 2)
    world = approved()
    world.offer(*(Job(uid, rounds=60) for uid in (1, 2, 3)))
    world.jobs.clear()
    world.settle()
    assert [job.offer.uid for job in world.state.jobs if job.verdict.differences] == ["2", "3"]


def test_an_old_job_that_would_undo_an_amendment_shows_the_difference():
    world = approved()
    narrower = Job(1, terms=Terms(jobs=2))
    world.offer(narrower)
    world.approve(narrower)
    assert not world.record(FIRST).verdict.differences
    world.steward.decline(world.record(FIRST).study_id, "Steward")
    world.settle()
    assert list(map(str, world.record(FIRST).verdict.differences)) == ["jobs: 8 instead of 2"]


def cohort(**changes):
    return {"cohort": offer_of(FIRST).cohort.model_copy(update=changes)}


def statistics(**parameters):
    return {"entrypoint": BUILT_IN_ANALYSES["statistics"].task, "parameters": parameters}


def with_parameters(**changes):
    return {"parameters": offer_of(FIRST).parameters | changes}


@pytest.mark.parametrize(
    ("lies", "why"),
    [
        (
            {
                "entrypoint": "fedcore_studies.analyses.curves:SurvivalCurves.task.__call__",
                "analysis_protocol": None,
            },
            "brings no code",
        ),
        (
            {
                "entrypoint": "fedcore_studies.analyses.boosting.task:BoostingTask",
                "analysis_protocol": None,
            },
            "brings no code",
        ),
        (cohort(min_epochs=0.1), "resultsBySite"),
        ({"evaluate_only": True}, "contradict each other"),
        ({"settings": {"local_steps": "9"}}, "contradict each other"),
        ({"settings": {"equal_weights": "true"}}, "resultsBySite"),
        (statistics(codebook='{"variables": {"\\ud800": {}}}'), "Invalid JSON"),
        (statistics(codebook="[" * 4000), "Invalid JSON"),
        (statistics(), "the study has none"),
        (statistics(codebook='{"variables": {"chol": {}}}'), "not the codebook of its study"),
        (with_parameters(formula="ill ~ chol"), "chol"),
        (with_parameters(sites="b a c d"), "does not list its sites"),
        (with_parameters(sites="a b c"), "does not list its sites"),
        (with_parameters(table="part.csv"), "one cohort"),
    ],
)
def test_an_offer_that_no_honest_hub_makes_is_refused_and_can_be_stored(lies, why):
    world = approved()
    world.lies = lies
    world.settle()
    assert not world.runs(FIRST)
    assert why in world.record(FIRST).why
    world.restart()


def test_the_limit_on_workers_applies_to_partners_too():
    world = approved()
    *others, last = offer_of(FIRST).cohort.sites
    world.lies = cohort(workers=5, sites=(*others, last.model_copy(update={"indexes": (3, 4)})))
    world.settle()
    assert "workers: 5 instead of 4" in world.record(FIRST).why


@pytest.mark.parametrize("looser", [{"members": "quorum"}, {"codebook": None}])
def test_a_stricter_amendment_reaches_a_job_that_is_under_way(looser):
    job = Job(kind="code", terms=Terms(by_site=True))
    study = offer_of(job).study
    changes = looser if "codebook" in looser else {"terms": study.terms.model_copy(update=looser)}
    loose = {"study": study.model_copy(update=changes)}
    world = World()
    world.offer(job)
    world.review(job)
    for lies in loose, {}:
        world.lies = lies
        world.settle()
        world.approve(job)
        assert world.runs(job)
    world.lies = loose
    world.settle()
    assert world.record(job).verdict.differences[0].term in looser


def test_a_hub_cannot_move_a_job_out_of_its_study():
    world = approved()
    study_id = world.record(FIRST).study_id
    world.lies = {"namespace": "elsewhere"}
    world.settle()
    assert world.steward.job(id_of(FIRST)).study_id == study_id


def test_a_job_that_changes_back_and_forth_does_not_grow():
    world = approved()
    for rounds in (40, 50, 40, 50):
        world.offer(Job(rounds=rounds))
    assert [offer.rounds for offer in world.record(FIRST).runs] == [40, 50]


@pytest.mark.parametrize("is_site_running", [True, False])
def test_an_old_page_for_one_job_cannot_undo_a_withdrawal(is_site_running):
    first = Job(masks=False, terms=Terms(masks=False, by_site=True))
    world = approved(first, ask_each=True)
    world.offer(replace(first, uid=1))
    shown = world.record(replace(first, uid=1))
    world.steward.decline(shown.study_id, "Steward")
    if is_site_running:
        world.settle()
    with pytest.raises(ValueError, match="has changed since"):
        world.steward.approve(shown.id, shown.version, "Steward")


@pytest.mark.parametrize("is_site_running", [True, False])
def test_an_old_page_cannot_undo_the_withdrawal_from_its_job(is_site_running):
    world = approved(ask_each=True)
    world.offer(Job(1))
    shown = world.record(Job(1))
    world.steward.decline(shown.id, "Privacy Officer")
    if is_site_running:
        world.settle()
    with pytest.raises(ValueError, match="has changed since"):
        world.steward.approve(shown.id, shown.version, "Steward")


def test_an_amendment_lifts_no_hold_that_its_page_did_not_show():
    world = approved()
    amendment = Job(9, terms=Terms(jobs=20))
    world.offer(amendment)
    shown = world.record(amendment)
    world.offer(*(Job(uid, people=uid) for uid in range(1, 6)))
    with pytest.raises(ValueError, match="has changed since"):
        world.steward.approve(shown.id, shown.version, "Steward")


def test_a_refusal_counts_again_on_refreshed_data():
    world = approved()
    world.offer(Job(1, people=5))
    manage(world, "refreshed")
    [study] = world.state.studies.values()
    assert study.refusals == 2
