"""A site's policy: which jobs it admits, and with which dataset. test_gate.py has its effect on a
running worker.
"""

import json
from pathlib import Path

import numpy as np
import pytest

from fedcore.aggregation.tensors.request import RequestFile
from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.client.options import WorkerOptions
from fedcore.protocol.auth.keys import Challenger
from fedcore.protocol.messages import Order, PrivacyPlan, Welcome
from fedcore.spec.analyses import BUILT_IN_ANALYSES
from fedcore.tasks import DatasetRules
from fedcore_studies.federation.offers import Offer
from fedcore_studies.federation.site.admission import admit_offer
from fedcore_studies.federation.site.policy import SitePolicy
from fedcore_studies.federation.site.worker_policy import WorkerPolicy, narrow
from tests.studies.federation.site.organizer import SECURE

PLAN = PrivacyPlan(epsilon=1, delta=1e-5, clip=1, rounds=1, epochs=1)
TWO = "a: {path: a.csv}, b: {path: /data/b.csv}"
FIRST_HUB = f"url: 'https://first', key: '{Challenger('first').public}'"
SECOND_HUB = f"url: 'https://second', key: '{Challenger('second').public}'"


@pytest.fixture
def read(tmp_path):
    def read(text, kind=SitePolicy):
        (tmp_path / "policy.yaml").write_text(text)
        return kind.read(tmp_path / "policy.yaml")

    return read


@pytest.fixture
def worker_policy(read):
    def worker_policy(datasets="", approved=""):
        text = f"datasets: {{{datasets}}}\napproved: {{{approved}}}\nlimits: {{rounds: 20}}"
        return read(text, WorkerPolicy)

    return worker_policy


def welcome(**terms):
    terms = {"replicas": 2, "parameters": {}, "seed": 0} | terms
    return Welcome(session="s", run_id="r", index=0, heartbeat_seconds=1, **terms)


def offer(**terms):
    terms = {"entrypoint": "a:b", "rounds": 3, "epochs": 2, "algorithm": "fedavg"} | terms
    return Offer(uid="u1", name="study", coordinator_key="", indexes=(0,), **terms)


def apply(policy, **terms):
    """Return the options with which a worker runs a job with these terms."""
    options = WorkerOptions(
        coordinator="http://localhost:1", entrypoint="a:b", data_dir="elsewhere", site_dir="site"
    )
    return policy.apply(policy.admit("a:b", welcome(**terms)), options)


@pytest.mark.parametrize(
    ("datasets", "approved", "allowed", "refused", "why"),
    [
        ("", "", {}, {"parameters": {"a": "1"}}, "parameter a is not"),
        (
            "",
            "parameters: {a: 0.10}",
            {"parameters": {"a": "0.10"}},
            {"parameters": {"a": "0.1"}},
            "parameter a is not",
        ),
        ("", "parameters: {a: 1}", {"parameters": {"a": "1"}}, {}, "parameter a is not"),
        ("a: {evaluateOnly: true}", "", {"evaluator": 0}, {}, "allows only evaluation"),
        (
            "a: {allow: detailed}",
            "methods: [f]",
            {"methods": ["f"]},
            {"methods": ["g"]},
            "it may call g",
        ),
        (
            "",
            "methods: [f]",
            {"methods": ["f"], "disclosure": "aggregate"},
            {"methods": ["f"]},
            "level detailed, but only aggregate",
        ),
        (
            "",
            "",
            {"privacy": PLAN},
            {"disclosure": "detailed"},
            "level detailed, but only aggregate",
        ),
        (
            "a: {allow: noisy}",
            "",
            {"privacy": PLAN},
            {},
            "dataset a: the job needs the disclosure level aggregate, but only noisy",
        ),
        (
            "a: {privacy: {epsilon: 1}}",
            "",
            {"privacy": PLAN},
            {"privacy": PLAN, "evaluator": 0},
            "but only noisy",
        ),
        (
            "a: {privacy: {epsilon: 1}}",
            "",
            {"privacy": PLAN},
            {"privacy": PLAN.to_wire() | {"unit": "patient"}},
            "is for each record",
        ),
        ("", "", {}, {"dataset": "a"}, "it asks for the dataset a"),
        (TWO, "", {"dataset": "b"}, {}, "it names no dataset"),
    ],
)
def test_refuses_jobs_that_the_policy_forbids(
    worker_policy, datasets, approved, allowed, refused, why
):
    policy = worker_policy(datasets, approved)
    policy.admit("a:b", welcome(**allowed))
    with pytest.raises(ValueError, match=why):
        policy.admit("a:b", welcome(**refused))


@pytest.mark.parametrize(
    ("datasets", "why"),
    [
        ("a: {path: data}, b: {path: other/../data/b.csv}", "the datasets b and a share"),
        ("a: {path: data}, b: {}", "the dataset b needs a path"),
        ("a: {person: id, columns: [id]}", "id identifies a person"),
        ("a: {privacy: {epsilon: 1}, allow: aggregate}", "a privacy budget bounds nothing"),
        ("a: {person: id, privacy: {epsilon: 1}}", "set privacy.unit"),
        ("../a: {}", "should match pattern"),
    ],
)
def test_datasets_whose_rules_could_be_evaded_make_the_policy_invalid(read, datasets, why):
    with pytest.raises(ValueError, match=why):
        read(f"datasets: {{{datasets}}}")


@pytest.mark.parametrize(
    "text",
    [
        "audits: a",
        "reveal: {metric: [a]}",
        "approved: {methods: [f]}",
        "limits: {epochs: 0}",
        "datasets: {a: {privacy: required}}",
        "hubs: [{url: 'https://a', key: ssh-rsa}]",
        "- a",
        "{",
    ],
)
def test_a_policy_that_cannot_be_enforced_is_refused_as_a_whole(read, text):
    with pytest.raises(ValueError, match=r"policy.yaml:1: "):
        read(text)


def test_all_errors_of_a_policy_have_their_line(read):
    errors = r"policy.yaml:2: audit: duplicate .*policy.yaml:5: limits.epochs: .*greater than 0"
    with pytest.raises(ValueError, match=errors):
        read("audit: a\naudit: b\nlimits:\n  rounds: 1\n  epochs: 0\n")


# -- offers ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("second", "why"),
    [
        (SECOND_HUB, "https://second must list its datasets"),
        (f"{SECOND_HUB}, datasets: [c]", "lists c, which is not under datasets"),
        (f"{FIRST_HUB}, datasets: [b]", "two hubs have the same key"),
    ],
)
def test_each_of_several_hubs_needs_a_clear_scope(read, second, why):
    with pytest.raises(ValueError, match=why):
        read(f"datasets: {{{TWO}}}\nhubs: [{{{FIRST_HUB}, datasets: [a]}}, {{{second}}}]")


@pytest.mark.parametrize(
    ("scope", "asked"), [("", "b"), ("datasets: [b]", "b"), ("datasets: [b]", None)]
)
def test_a_hub_gets_a_dataset_in_its_scope(read, scope, asked):
    policy = read(f"datasets: {{{TWO}}}\nhubs: [{{{FIRST_HUB}, {scope}}}]")
    assert admit_offer(policy, policy.hubs[0], offer(dataset=asked)).name == "b"


@pytest.mark.parametrize("scope", ["[a]", "[]"])
def test_a_dataset_outside_the_scope_is_refused_as_if_it_did_not_exist(read, scope):
    def refusal(datasets):
        policy = read(f"datasets: {{{datasets}}}\nhubs: [{{{FIRST_HUB}, datasets: {scope}}}]")
        with pytest.raises(ValueError, match="it asks for the dataset b") as raised:
            admit_offer(policy, policy.hubs[0], offer(dataset="b"))
        return str(raised.value)

    assert refusal(TWO) == refusal("a: {path: a.csv}")


@pytest.mark.parametrize(
    ("terms", "why"),
    [
        ({"rounds": 4}, "round 4, at most 3"),
        ({"epochs": 2.5}, "2.5 epochs in one round, at most 2"),
        ({"epochs": 1.5}, "1.5 epochs in one round, at least 2"),
    ],
)
def test_an_offer_beyond_the_limits_is_refused(read, terms, why):
    policy = read("limits: {rounds: 3, epochs: 2, minEpochs: 2}")
    admit_offer(policy, None, offer())
    with pytest.raises(ValueError, match=why):
        admit_offer(policy, None, offer(**terms))


@pytest.mark.parametrize(
    ("terms", "why"),
    [
        ({"dataset": "b"}, "it asks for the dataset b"),
        ({"disclosure": "detailed"}, "level detailed, but only aggregate"),
        ({"seed": 1}, "its seed is not the one that was offered"),
        ({"parameters": {"a": "1"}}, "parameter a is not"),
    ],
)
def test_a_worker_is_held_to_the_offer_although_the_policy_allows_more(read, terms, why):
    policy = read("datasets: {a: {path: a.csv, allow: detailed}, b: {path: b.csv}}")
    offered = offer(dataset="a", settings={"seed": "0"})
    narrowed = narrow(policy, admit_offer(policy, None, offered), offered, policy.reveal)
    assert (narrowed.limits.rounds, narrowed.limits.epochs) == (3, 2)
    narrowed.admit("a:b", welcome())
    with pytest.raises(ValueError, match=why):
        narrowed.admit("a:b", welcome(**terms))


# -- workers ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "text",
    [
        f"hubs: [{{{FIRST_HUB}}}]",
        "codeReviewers: [Reviewer]",
        "launcher: {command: [srun], folder: shared}",
        "notify: [mail]",
        "maxJobs: 1",
        "approved: {codeSha256: abc}",
        "approved: {replicas: 3}",
    ],
)
def test_a_worker_refuses_a_field_that_it_cannot_enforce(read, text):
    with pytest.raises(ValueError, match="applies only to fedcore site run"):
        read(f"limits: {{rounds: 1}}\n{text}", WorkerPolicy)


def test_the_policy_of_a_worker_must_bound_the_rounds(read):
    with pytest.raises(ValueError, match=r"needs limits\.rounds"):
        read("limits: {epochs: 1}", WorkerPolicy)


def test_a_task_gets_the_path_and_the_rules_of_its_dataset(worker_policy, tmp_path):
    assert apply(worker_policy(TWO), dataset="a").data_dir == tmp_path / "a.csv"
    assert apply(worker_policy(TWO), dataset="b").data_dir == Path("/data/b.csv")
    dataset = "a: {person: id, columns: [age], allow: detailed, minCount: 20, minCategoryCount: 5}"
    applied = apply(worker_policy(dataset))
    assert applied.dataset == DatasetRules(
        "id", ("age",), "aggregate", 20, 5, 0.33, Path("site/secrets/a"), 20
    )
    assert applied.data_dir == Path("elsewhere")


def test_a_policy_sets_each_safeguard_of_a_worker(worker_policy, tmp_path):
    budget = "{epsilon: 8, delta: 1.0e-6, unit: patient, ledger: spent}"
    dataset = f"a: {{roster: keys, minimumCohort: 4, members: all, clipNorm: 2, privacy: {budget}}}"
    applied = apply(
        worker_policy(dataset, "slots: 3"), privacy=PLAN.to_wire() | {"unit": "patient"}
    )
    assert applied.model_dump(include=WorkerOptions.FROM_POLICY) == {
        "secure_aggregation": True,
        "roster": tmp_path / "keys",
        "minimum_cohort": 4,
        "members": "all",
        "clip_norm": 2,
        "privacy_ledger": tmp_path / "spent",
        "epsilon_ceiling": 8,
        "ceiling_delta": 1e-6,
        "ceiling_unit": "patient",
        "privacy_slots": 3,
    }


def test_the_budget_of_a_worker_needs_a_ledger(worker_policy):
    with pytest.raises(ValueError, match=r"needs privacy\.ledger"):
        apply(worker_policy("a: {privacy: {epsilon: 8}}"), privacy=PLAN)


def test_a_worker_checks_a_statistics_job_itself(worker_policy):
    def admit(*names, thresholds="site", **terms):
        def parameters(order):
            codebook = json.dumps({"variables": {name: {} for name in order}})
            return {"codebook": codebook, "thresholds": thresholds}

        approved = f"parameters: {json.dumps(parameters(reversed(names)))}"
        policy = worker_policy("a: {pooledThresholds: true, person: id}", approved)
        announced = welcome(parameters=parameters(names), methods=["sums"], **terms)
        return policy, policy.admit(BUILT_IN_ANALYSES["statistics"].task, announced)

    order = Order(kind="train", round=1, work={"epochs": 1, "deadline_seconds": 1})
    request = RequestFile.for_training(WeightsFile.encode({"a": np.zeros(1)}), {})
    policy, grant = admit("age", "dose")
    assert "reduced with mean" in next(policy.check_request(grant, order, request, 8))
    with pytest.raises(ValueError, match="column id identifies a person"):
        admit("id")
    with pytest.raises(ValueError, match="pooled thresholds need secure aggregation"):
        admit("age", thresholds="pooled")
    policy, grant = admit("age", thresholds="pooled", **SECURE)
    assert "reduced with mean" in next(policy.check_request(grant, order, request, 8))
    options = policy.apply(grant, WorkerOptions(coordinator="http://localhost", entrypoint="a:b"))
    assert (options.secure_aggregation, options.members) == (True, "all")
    with pytest.raises(ValueError, match="three or more sites need"):
        admit("age", "dose", replicas=3)
