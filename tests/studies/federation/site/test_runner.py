"""What a site makes of the jobs that are offered to it."""

# ruff: noqa: F811 - the fixture `site` is imported

import json

import pytest

from fedcore.engine.welcome import make_welcome
from fedcore.protocol.auth.keys import public_text, read_site_key
from fedcore.spec import Spec, StudySpec
from fedcore_studies.federation.offers import CohortTerms, Offer, Partner
from fedcore_studies.federation.site.admission import admit_offer
from fedcore_studies.federation.site.policy import Reveal, SitePolicy
from fedcore_studies.federation.site.worker_policy import WorkerPolicy, narrow
from tests.studies.federation.site.test_consent import BASE, regression, site  # noqa: F401 - a fixture

OFFER = BASE.model_copy(update={"parameters": {"rate": "any"}, "rounds": 10, "epochs": 2.0})


def policy(limits=(), **safeguards):
    content = {"datasets": {"stays": safeguards}, "limits": dict(limits)}
    return SitePolicy.model_validate(content, strict=False)


def refusal(rules, offer):
    """Return why a policy refuses an offer, or an empty string."""
    try:
        admit_offer(rules, None, offer)
    except ValueError as error:
        return str(error)
    return ""


def narrowed(offer):
    """Return the policy of the workers, as they read it."""
    rules = narrow(policy(), admit_offer(policy(), None, offer), offer, Reveal())
    text = rules.model_dump_json(by_alias=True, exclude_none=True)
    return WorkerPolicy.model_validate_json(text, strict=False)


@pytest.mark.parametrize(
    "changed",
    [regression(study=StudySpec(purpose="x")), regression("ill ~ Weight"), regression(epochs=2)],
    ids=["purpose", "parameters", "epochs"],
)
def test_a_job_that_asks_for_something_else_is_stopped_and_asked_about_again(site, changed):
    site.offer(regression())
    assert site.approve().state == "approved"
    job = site.offer(changed)
    assert (job.state, site.signals) == ("waiting", [job.id])
    assert "its terms differ" in job.why


def test_an_approval_is_for_one_dataset(site):
    site.offer(regression())
    site.approve()
    site.set_policy(datasets={"visits": {"path": "stays.csv"}})
    assert site.look().why == "it was approved for the dataset stays"


@pytest.mark.parametrize(
    ("limits", "why"), [({"epochs": 0.5}, "1 epoch"), ({"rounds": 2}, "round 3")]
)
def test_no_approval_helps_against_the_policy(site, limits, why):
    site.offer(regression())
    site.approve()
    site.set_policy(**site.rules, limits=limits)
    job = site.look()
    assert (job.state, site.signals) == ("refused", [job.id])
    assert why in job.why


def test_workers_may_do_only_the_work_that_was_offered():
    rules = narrowed(OFFER)
    assert not refusal(rules, OFFER)
    for change in {"epochs": 2.5}, {"rounds": 11}:
        assert refusal(rules, OFFER.model_copy(update=change))


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ({}, {"seed": 1}),
        ({}, {"task": {"entrypoint": "a:b", "parameters": {"rate": "1"}}}),
        ({"task": {"entrypoint": "a:b", "parameters": {"rate": "1"}}}, {}),
        ({}, {"strategy": {"entrypoint": "a:c", "methods": ("train", "f")}}),
        ({}, {"aggregation": {"clipNorm": 1}}),
        ({}, {"evaluation": {"baselines": True}}),
        ({}, {"transport": {"compression": True}}),
        ({}, {"task": {"entrypoint": "a:b", "disclosure": "detailed"}}),
        ({"privacy": {"epsilon": 1}}, {"privacy": {"epsilon": 2}}),
        ({"privacy": {"epsilon": 1}}, {}),
    ],
    ids=str,
)
def test_other_terms_need_a_new_approval_and_a_worker_refuses_them(before, after):
    specs = [
        Spec.model_validate(
            {"rounds": 3, "task": {"entrypoint": "a:b"}, "workers": {"replicas": 2}} | one
        )
        for one in (before, after)
    ]
    offer, changed = (
        Offer.of(spec, None, uid="0", name="study-7", coordinator_key="") for spec in specs
    )
    assert offer.spec_sha256 != changed.spec_sha256
    rules = narrowed(offer)
    rules.admit("a:b", make_welcome(specs[0].model_copy(update={"rounds": 2}), "run"))
    with pytest.raises(
        ValueError, match=r"is not the one that was offered|not the approved one|disclosure level"
    ):
        rules.admit("a:b", make_welcome(specs[1], "run"))


@pytest.mark.parametrize(
    ("indexes", "key"), [((), "new"), ((1,), "new"), ((7,), "new"), ((5,), "key-1")]
)
def test_partners_that_cannot_be_in_a_sum_do_not_inflate_it(indexes, key):
    offer = secure_offer(
        sites=(*secure_offer().cohort.sites, Partner(name="extra", indexes=indexes, public_key=key))
    )
    assert refusal(policy(), offer) == "not every partner has its own slots and key"


@pytest.mark.parametrize(
    "name", ["masking.max_epochs", "masking.min_epochs", "masking.per_round", "replicas"]
)
def test_the_terms_that_members_sign_are_those_that_the_approval_shows(name):
    offer = secure_offer().model_copy(update={"settings": {name: "3"}})
    assert refusal(policy(), offer) == f"its terms contradict each other in {name}"


@pytest.mark.parametrize("min_epochs", [0, 1])
def test_the_approval_warns_if_partners_may_hardly_train(site, min_epochs):
    job = site.offer(secure_regression(site, min_epochs=min_epochs))
    assert ("unequal work" in dict(job.verdict.terms)) == (min_epochs == 0)


@pytest.mark.parametrize(("workload", "epochs"), [("fixed", 1), ("balanced", 4)])
def test_an_honest_offer_agrees_with_what_its_members_sign(workload, epochs):
    workers = {
        "replicas": 3,
        "sites": [{"name": name, "indexes": str(index)} for index, name in enumerate("abc")],
    }
    job = {
        "rounds": 2,
        "task": {"script": {"path": "a.py"}},
        "workers": workers,
        "workload": {"policy": workload, "epochs": epochs},
    }
    spec = Spec.model_validate_json(json.dumps(job))
    offer = Offer.of(spec, spec.workers.sites[0], uid="0", name="study-7", coordinator_key="")
    pinned = narrowed(offer).pin("a.py", make_welcome(spec, "run"))
    assert pinned.planned_epochs == spec.planned_epochs == 2 * epochs


def test_a_script_that_only_evaluates_is_told_of_one_round():
    job = {
        "task": {"script": {"path": "a.py"}, "initialWeights": "initial.safetensors"},
        "workers": {"replicas": 1, "evaluators": 1, "sites": [{"name": "a", "indexes": "0"}]},
    }
    spec = Spec.model_validate_json(json.dumps(job))
    offer = Offer.of(spec, spec.workers.sites[0], uid="0", name="study-7", coordinator_key="")
    assert offer.rounds == 0
    pinned = narrowed(offer).pin("a.py", make_welcome(spec, "run"))
    assert pinned.work_terms.planned_epochs == spec.planned_epochs == 1


def test_an_approval_covers_a_new_field_of_an_offer():
    class Extended(Offer):
        added: int

    assert len({Extended(**OFFER.model_dump(), added=value).spec_sha256 for value in (0, 1)}) == 2


def secure_offer(**changes):
    sites = [
        Partner(
            name=f"site-{index}", indexes=(index,), public_key=f"key-{index}" if index < 4 else None
        )
        for index in range(5)
    ]
    cohort = CohortTerms(workers=7, sites=sites, smallest=4, min_epochs=1).model_copy(
        update=changes
    )
    return OFFER.model_copy(update={"masked": True, "cohort": cohort})


def secure_regression(site, **changes):
    """Return such an offer for a stepped site, which is the first partner."""
    key = public_text(read_site_key(site.folder / "clinic.key"))
    cohort = secure_offer(**changes).cohort
    partners = (Partner(name="clinic", indexes=(0,), public_key=key), *cohort.sites[1:])
    return regression(masked=True, cohort=cohort.model_copy(update={"sites": partners}))


@pytest.mark.parametrize(
    "change",
    [
        {"smallest": 3},
        {"min_epochs": 0.1},
        {"workers": 8},
        {"sites": secure_offer().cohort.sites[:4]},
    ],
    ids=lambda one: next(iter(one)),
)
def test_an_approval_pins_the_partners_and_the_smallest_sum(site, change):
    site.offer(secure_regression(site))
    assert site.approve().state == "approved"
    assert site.offer(secure_regression(site, **change)).state == "waiting"


def test_workers_demand_the_partners_and_the_smallest_sum_that_were_approved(site):
    site.offer(secure_regression(site))
    rules = WorkerPolicy.read(site.state_dir / site.approve().id / "policy.json")
    dataset = rules.datasets["stays"]
    assert (dataset.minimum_cohort, rules.limits.min_epochs) == (4, 1)
    _, *partners = json.loads(dataset.roster.read_text()).values()
    assert partners == ["key-1", "key-2", "key-3", "nobody", "organizer", "organizer"]


@pytest.mark.parametrize(
    ("rule", "offer", "why"),
    [
        (
            {"minimumCohort": 5},
            secure_offer(),
            "a sum may have only 4 organizations, at least 5 are required",
        ),
        (
            {"limits": {"epochs": 5, "minEpochs": 2, "rounds": 20}},
            secure_offer(),
            "1 epoch in one round, at least 2 are required",
        ),
        ({"members": "all"}, OFFER, "it would not use secure aggregation"),
        (
            {},
            OFFER.model_copy(update={"masked": True}),
            "its terms contradict each other in secure aggregation",
        ),
    ],
)
def test_a_policy_limits_the_cohort(rule, offer, why):
    assert refusal(policy(**rule), offer) == why


def test_a_site_that_demands_masks_takes_part_in_no_other_job():
    rules = policy(secureAggregation="required")
    assert refusal(rules, OFFER) == "it would not use secure aggregation"
    masked = secure_offer()
    assert not refusal(rules, masked)
    assert masked.spec_sha256 != OFFER.spec_sha256
    assert narrowed(masked).datasets["stays"].secure_aggregation == "required"


@pytest.mark.parametrize("took_part", [True, False])
def test_a_site_whose_worker_has_missed_the_end_writes_its_report(site, took_part):
    site.offer(regression())
    if took_part:
        site.approve()
    site.offers = (regression(phase="Succeeded"),)
    site.restart()
    reports = [json.loads(path.read_text()) for path in site.state_dir.glob("*/report.json")]
    assert [(one["result"], one["model"]) for one in reports] == [
        ("the job has ended: Succeeded", None)
    ] * took_part
