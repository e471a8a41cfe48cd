"""A site's policy: which jobs it admits, and with which dataset. test_gate.py has its effect on a
running worker.
"""

from pathlib import Path

import numpy as np
import pytest

from fedcore.aggregation.tensors.request import RequestFile
from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.client.options import WorkerOptions
from fedcore.federation.site.policy import read_policy
from fedcore.protocol.messages import PrivacyPlan, TaskOrder, Welcome
from fedcore.tasks import DatasetRules

PLAN = PrivacyPlan(epsilon=1, delta=1e-5, clip=1, rounds=1, epochs=1)
TWO = "a: {path: a.csv}, b: {path: /data/b.csv}"


@pytest.fixture
def admit(tmp_path):
    """Return what a policy with these datasets and further fields of its rule grants a job with
    these terms.
    """

    def admit(datasets="", rule="", entrypoint="a:b", **terms):
        jobs = (
            f"[{{name: study, entrypoint: '{entrypoint}', limits: {{epochs: 5, rounds: 20}}, "
            f"{rule}}}]"
        )
        (tmp_path / "policy.yaml").write_text(f"{{datasets: {{{datasets}}}, jobs: {jobs}}}")
        policy, terms = (
            read_policy(tmp_path / "policy.yaml"),
            {"replicas": 2, "parameters": {}} | terms,
        )
        return policy.admit_welcome(
            policy.jobs[0],
            Welcome(session="s", run_id="r", index=0, seed=0, heartbeat_seconds=1, **terms),
        )

    return admit


def options(**given):
    return WorkerOptions(coordinator="http://localhost:1", entrypoint="a:b", **given)


@pytest.mark.parametrize(
    ("datasets", "rule", "allowed", "refused", "why"),
    [
        ("", "", {}, {"parameters": {"any": "1"}}, 'parameter any is "1"'),
        (
            "",
            "parameters: {a: 0.10}",
            {"parameters": {"a": "0.10"}},
            {"parameters": {"a": "0.1"}},
            'parameter a is "0.1"',
        ),
        (
            "",
            "parameters: {a: any, b: [any, 3]}",
            {"parameters": {"a": "x", "b": "3"}},
            {"parameters": {"b": "x"}},
            'parameter b is "x"',
        ),
        (
            "",
            "parameters: {a: 1, b: any}",
            {"parameters": {"a": "1"}},
            {},
            "parameter a is missing",
        ),
        ("", "evaluateOnly: true", {"evaluator": 0}, {}, "allows only evaluation"),
        (
            "a: {allow: detailed}",
            "methods: {f: {}}",
            {"methods": ["f"]},
            {"methods": ["g"]},
            "it may call g",
        ),
        (
            "",
            "methods: {f: {}}",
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
        (TWO, "dataset: a", {}, {"dataset": "b"}, "it asks for the dataset b, but may use only a"),
    ],
)
def test_what_a_policy_does_not_allow_is_refused(admit, datasets, rule, allowed, refused, why):
    admit(datasets, rule, **allowed)
    with pytest.raises(ValueError, match=why):
        admit(datasets, rule, **refused)


@pytest.mark.parametrize(
    ("datasets", "rule", "why"),
    [
        ("a: {path: data}, b: {path: other/../data/b.csv}", "", "the datasets b and a share"),
        ("a: {path: data}, b: {}", "", "the dataset b needs a path"),
        (TWO, "approval: none", "so it must name its dataset"),
        (TWO, "dataset: c", "names the dataset c"),
        ("a: {person: id, columns: [id]}", "", "id identifies a person"),
        ("a: {privacy: {epsilon: 1}, allow: aggregate}", "", "a privacy budget bounds nothing"),
        ("a: {person: id, privacy: {epsilon: 1}}", "", "set privacy.unit"),
        ("../a: {}", "", "should match pattern"),
    ],
)
def test_datasets_whose_rules_could_be_evaded_make_the_policy_invalid(admit, datasets, rule, why):
    with pytest.raises(ValueError, match=why):
        admit(datasets, rule)


@pytest.mark.parametrize(
    "text",
    [
        "audits: a",
        "reveal: {metric: [a]}",
        "jobs: [{name: a, entrypoint: 'a:b'}]",
        "jobs: [{name: a, entrypoint: 'a:b', limits: {epochs: 0, rounds: 1}}]",
        "jobs: [{name: a, entrypoint: 'a:b', limits: {epochs: 1, rounds: 1}, privacy: required}]",
        "hubs: [{url: 'https://a', key: ssh-rsa}]",
        "- a",
        "{",
    ],
)
def test_a_policy_that_cannot_be_enforced_is_refused_as_a_whole(tmp_path, text):
    (tmp_path / "policy.yaml").write_text(text)
    with pytest.raises(ValueError, match=r"policy.yaml:1: "):
        read_policy(tmp_path / "policy.yaml")


def test_all_errors_of_a_policy_have_their_line(tmp_path):
    text = (
        "audit: a\naudit: b\njobs:\n- name: a\n  entrypoint: a:b\n  limits:\n    rounds: 1\n"
        "    epochs: 0\n"
    )
    (tmp_path / "policy.yaml").write_text(text)
    with pytest.raises(
        ValueError,
        match=(
            r"policy.yaml:2: audit: duplicate .*policy.yaml:8: jobs\[0\].limits.epochs: .*greater "
            r"than 0"
        ),
    ):
        read_policy(tmp_path / "policy.yaml")


def test_a_task_gets_the_path_and_the_rules_of_its_dataset(admit, tmp_path):
    given = options(data_dir="elsewhere", site_dir="site")
    assert [admit(TWO, dataset=name).apply(given).data_dir for name in "ab"] == [
        tmp_path / "a.csv",
        Path("/data/b.csv"),
    ]
    applied = admit(
        "a: {person: id, columns: [age], allow: detailed, minCount: 20, minCategoryCount: 5}"
    ).apply(given)
    assert applied.dataset == DatasetRules(
        "id", ("age",), "aggregate", 20, 5, 0.33, Path("site/secrets/a")
    )
    assert applied.data_dir == Path("elsewhere")


def test_the_ledger_belongs_to_the_dataset(admit, tmp_path):
    grant = admit("a: {privacy: {epsilon: 8}}", privacy=PLAN)
    applied = grant.apply(options(site_dir="site"))
    assert (applied.privacy_ledger, applied.epsilon_ceiling) == (Path("site/a.ledger"), 8)
    with pytest.raises(ValueError, match=r"needs privacy\.ledger, or --site-dir"):
        grant.apply(options())
    assert (
        admit("a: {privacy: {epsilon: 8, ledger: own}}", privacy=PLAN)
        .apply(options())
        .privacy_ledger
        == tmp_path / "own"
    )


@pytest.mark.parametrize(("given", "used"), [(None, 2), (1, 1), (3, 2)])
def test_an_option_cannot_loosen_the_clipping_of_the_policy(admit, given, used):
    assert admit(rule="clipNorm: 2").apply(options(clip_norm=given)).clip_norm == used


def test_a_worker_checks_a_statistics_job_itself(admit):
    def ask(columns, **terms):
        policy = (
            "a: {columns: [age], person: id}",
            "parameters: {columns: any}",
            "fedcore.analyses.statistics.task:task",
        )
        return admit(*policy, parameters={"columns": columns}, methods=["sums"], **terms)

    order, model = (
        TaskOrder(kind="train", round=1, work={"epochs": 1, "deadline_seconds": 1}),
        WeightsFile.encode({"a": np.zeros(1)}),
    )
    assert (
        "reduced with mean"
        in ask("age: number").check_request(order, RequestFile.for_training(model, {}), 8)[0]
    )
    with pytest.raises(
        ValueError, match=r"column name is not offered.* column id identifies a person"
    ):
        ask("{name: [Ann], id: number}")
    with pytest.raises(ValueError, match="three or more sites need"):
        ask("age: number", replicas=3)
