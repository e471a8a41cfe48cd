"""What a site makes of the jobs that are offered to it."""

import json
from pathlib import Path

import pytest

from fedcore.engine.welcome import make_welcome
from fedcore.federation.offers import CohortTerms, Offer, Partner
from fedcore.federation.site.decision import SiteDecision, admit, decide
from fedcore.federation.site.policy import HubAddress, SitePolicy
from fedcore.federation.site.records import Approval, Decisions, JobRecord
from fedcore.federation.site.terms import describe_terms
from fedcore.federation.site.worker_policy import narrow
from fedcore.spec import Spec

CODE = "c" * 64
TERMS = {
    "entrypoint": "a:b",
    "parameters": {"rate": "any"},
    "rounds": 10,
    "epochs": 2,
    "algorithm": "fedavg",
}
OFFER = Offer(uid="u1", name="study-7", coordinator_key="k", indexes=(0,), **TERMS)
HUB = HubAddress(
    url="https://fl.example.org", key="ed25519:PUAXw+hDiVqStwqnTRt+vJyYLM8uxJaMwM1V8Sr0Zgw="
)


def approval_of(offer, code=CODE, dataset="default"):
    return Approval(by="Data Steward", at=100.0, offer=offer, code_sha256=code, dataset=dataset)


YES = approval_of(OFFER)


def judge(rules, offer, installed, approval, started=0.0, deviated=0.0):
    job = JobRecord(
        id="",
        hub=HUB,
        offer=offer,
        code_sha256=installed,
        held="its worker has refused",
        held_at=deviated,
    )
    try:
        return decide(admit(rules, job), job, Decisions(approval=approval), started=started)
    except ValueError as error:
        return SiteDecision("refused", str(error))


def policy(**rule):
    rule = {
        "name": "study-*",
        "entrypoint": "a:b",
        "parameters": {"rate": "any"},
        "limits": {"epochs": 5, "rounds": 20},
        **rule,
    }
    return SitePolicy.model_validate({"jobs": [rule]}, strict=False)


@pytest.mark.parametrize(
    ("approval_rule", "approval", "times", "expected"),
    [
        ("none", None, {}, ("approved", "")),
        ("once", None, {}, ("waiting", "nobody")),
        ("once", YES, {}, ("approved", "")),
        (
            "once",
            approval_of(OFFER.model_copy(update={"purpose": "x"})),
            {},
            ("waiting", "its terms differ"),
        ),
        ("once", approval_of(OFFER, dataset="x"), {}, ("waiting", "for the dataset x")),
        ("once", approval_of(OFFER, "x"), {}, ("waiting", "code has changed")),
        ("once", YES, {"started": 101.0}, ("approved", "")),
        ("each", YES, {"started": 101.0}, ("waiting", "before the last start")),
        ("each", YES, {"started": 99.0}, ("approved", "")),
        ("once", YES, {"deviated": 101.0}, ("waiting", "its worker has refused")),
        ("once", YES, {"deviated": 99.0}, ("approved", "")),
        ("none", None, {"deviated": 101.0}, ("waiting", "its worker has refused")),
        ("none", YES, {"deviated": 99.0}, ("approved", "")),
    ],
)
def test_approvals(approval_rule, approval, times, expected):
    decision = judge(policy(approval=approval_rule), OFFER, CODE, approval, **times)
    assert decision.state == expected[0]
    assert expected[1] in decision.why


@pytest.mark.parametrize(
    ("change", "installed", "why"),
    [
        ({"name": "other"}, CODE, "no rule of the policy allows the installed a:b"),
        ({"entrypoint": "a:c"}, CODE, "the entrypoint is a:c"),
        ({"parameters": {"dump": "1"}}, CODE, 'parameter dump is "1"'),
        ({"epochs": 6}, CODE, "6 epochs"),
        ({"rounds": 21}, CODE, "round 21"),
        ({}, "", "a:b is not installed"),
    ],
)
def test_no_approval_helps_against_the_policy(change, installed, why):
    offer = OFFER.model_copy(update=change)
    decision = judge(policy(), offer, installed, approval_of(offer, installed))
    assert decision.state == "refused"
    assert why in decision.why


def narrowed(offer, **rule):
    """Return the policy of the workers, as they read it."""
    rules = policy(**rule)
    job = JobRecord(id="", hub=HUB, offer=offer, code_sha256=CODE)
    text = narrow(rules, rules.admit_offer(rules.jobs[0], offer), job, Path()).model_dump_json(
        by_alias=True, exclude_none=True
    )
    return SitePolicy.model_validate_json(text, strict=False)


def test_workers_may_do_exactly_what_was_offered():
    def state(code=CODE, **change):
        return judge(
            narrowed(OFFER, methods={"f": {}}), OFFER.model_copy(update=change), code, YES
        ).state

    assert (state(), state("d" * 64), state(methods=("f",), disclosure="aggregate")) == (
        "approved",
        "refused",
        "refused",
    )
    for change in (
        {"epochs": 2.5},
        {"rounds": 11},
        {"parameters": {"rate": "1"}},
        {"parameters": {}},
        {"entrypoint": "a:c"},
        {"name": "study-8"},
    ):
        assert state(**change) == "refused"


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ({}, {"seed": 1}),
        ({}, {"aggregation": {"clipNorm": 1}}),
        ({}, {"evaluation": {"baselines": True}}),
        ({}, {"transport": {"upload": "int8"}}),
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
    rules.admit_welcome(
        rules.jobs[0], make_welcome(specs[0].model_copy(update={"rounds": 2}), "run")
    )
    with pytest.raises(
        ValueError, match=r"is not the one that was offered|needs the disclosure level"
    ):
        rules.admit_welcome(rules.jobs[0], make_welcome(specs[1], "run"))


@pytest.mark.parametrize(
    ("indexes", "key"), [((), "new"), ((1,), "new"), ((7,), "new"), ((5,), "key-1")]
)
def test_partners_that_cannot_be_in_a_sum_do_not_inflate_it(indexes, key):
    offer = secure_offer(
        sites=(*secure_offer().cohort.sites, Partner(name="extra", indexes=indexes, public_key=key))
    )
    assert judge(policy(), offer, CODE, None)[:2] == (
        "refused",
        "not every partner has its own slots and key",
    )


@pytest.mark.parametrize(
    "name", ["masking.max_epochs", "masking.min_epochs", "masking.per_round", "replicas"]
)
def test_the_terms_that_members_sign_are_those_that_the_approval_shows(name):
    offer = secure_offer().model_copy(update={"settings": {name: "3"}})
    assert judge(policy(), offer, CODE, None)[:2] == (
        "refused",
        f"its terms contradict each other in {name}",
    )


@pytest.mark.parametrize("min_epochs", [0, 1])
def test_the_approval_warns_if_partners_may_hardly_train(min_epochs):
    assert (
        "unequal work" in dict(describe_terms(secure_offer(min_epochs=min_epochs), policy(), None))
    ) == (min_epochs == 0)


@pytest.mark.parametrize(("workload", "epochs"), [("fixed", 1), ("aimd", 4)])
def test_an_honest_offer_agrees_with_what_its_members_sign(workload, epochs):
    workers = {
        "replicas": 3,
        "sites": [{"name": name, "indexes": str(index)} for index, name in enumerate("abc")],
    }
    job = {
        "rounds": 2,
        "task": {"script": {"path": "a.py"}},
        "workers": workers,
        "workload": {"policy": workload, "maxEpochs": 4},
    }
    spec = Spec.model_validate_json(json.dumps(job))
    offer = Offer.of(spec, spec.workers.sites[0], uid="0", name="study-7", coordinator_key="")
    (rule,) = narrowed(offer, entrypoint="a.py", parameters=offer.parameters).jobs
    assert rule.check(offer, CODE) == []
    assert rule.pin(make_welcome(spec, "run")).planned_epochs == spec.planned_epochs == 2 * epochs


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


@pytest.mark.parametrize(
    "change",
    [{"smallest": 3}, {"min_epochs": 0.1}, {"workers": 8}, {"sites": ()}],
    ids=lambda one: next(iter(one)),
)
def test_an_approval_pins_the_partners_and_the_smallest_sum(change):
    approval = approval_of(secure_offer())
    assert judge(policy(), secure_offer(), CODE, approval).state == "approved"
    assert judge(policy(), secure_offer(**change), CODE, approval).state == "waiting"


def test_workers_demand_the_partners_and_the_smallest_sum_that_were_approved():
    offer, other = secure_offer(), secure_offer(workers=8)
    rule, changed = (narrowed(one).jobs[0] for one in (offer, other))
    assert (rule.minimum_cohort, rule.limits.min_epochs) == (4, 1)
    assert list(offer.cohort.roster.values()) == [
        "key-0",
        "key-1",
        "key-2",
        "key-3",
        "nobody",
        "organizer",
        "organizer",
    ]
    assert rule.roster != changed.roster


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
        ({}, OFFER.model_copy(update={"masked": True}), "its hub does not name the other sites"),
    ],
)
def test_a_policy_limits_the_cohort(rule, offer, why):
    assert judge(policy(**rule), offer, CODE, None)[:2] == ("refused", why)


def test_a_site_that_demands_masks_takes_part_in_no_other_job():
    rules = policy(secureAggregation="required", approval="none")
    assert judge(rules, OFFER, CODE, None).why == "it would not use secure aggregation"
    masked = secure_offer()
    assert judge(rules, masked, CODE, None).state == "approved"
    assert masked.spec_sha256 != OFFER.spec_sha256
    assert narrowed(masked).jobs[0].secure_aggregation == "required", "what was offered is demanded"


@pytest.mark.parametrize("took_part", [True, False])
def test_a_site_whose_worker_has_missed_the_end_writes_its_report(stepped_site, took_part):
    offer = OFFER.model_copy(update={"entrypoint": "json:loads"})
    rules = policy(entrypoint=offer.entrypoint, approval="none" if took_part else "once")
    stepped_site.set_policy(**rules.model_dump(by_alias=True, exclude_unset=True))
    stepped_site.offer(offer)
    stepped_site.offers = (offer.model_copy(update={"phase": "Succeeded"}),)
    stepped_site.restart()
    reports = [
        json.loads(path.read_text()) for path in stepped_site.state_dir.glob("*/report.json")
    ]
    assert [(one["result"], one["model"]) for one in reports] == [
        ("the job has ended: Succeeded", None)
    ] * took_part
