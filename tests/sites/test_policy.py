"""A site's policy: what its worker refuses, keeps and writes down, whatever the coordinator asks."""

import json
from pathlib import Path

import pytest

from fedcore.client.activity import Abilities
from fedcore.client.errors import WorkerExitError
from fedcore.client.options import WorkerOptions
from fedcore.protocol.messages import Base, BaselineOrder, ModelScore, TaskKind, TaskOrder, UpdateReport, Welcome, WorkOrder
from fedcore.sites.approved_files import read_approved_files
from fedcore.sites.offers import Offer
from fedcore.sites.policy import PolicyGuard, read_policy

REPORT = UpdateReport(base="b", samples=1234, metrics={"accuracy": 0.9, "age": 71.0}, eval_samples=40, train_loss=0.5)
RULE = "name: study-*, entrypoint: 'fedcore.tasks.mnist:task', limits: {epochs: 5, rounds: 20}"


@pytest.fixture
def guard(tmp_path):
    """Return what enforces a policy: further fields of its entry for the job, and of the file."""

    def guard(rule="", text="", **options):
        (tmp_path / "policy.yaml").write_text(f"{{jobs: [{{{RULE}, {rule}}}], {text}}}")
        given = {"policy": tmp_path / "policy.yaml", "job": "study-1", "entrypoint": "fedcore.tasks.mnist:task", **options}
        return PolicyGuard(WorkerOptions(coordinator="http://localhost:1", **given))

    return guard


def welcome(**parameters):
    return Welcome(session="s", run_id="r", index=0, replicas=2, seed=0, heartbeat_seconds=1, parameters=parameters)


def order(epochs, number=1):
    return TaskOrder(kind=TaskKind.TRAIN, round=number, work=WorkOrder(epochs=epochs, deadline_seconds=60))


def refused(check, *arguments, **more):
    with pytest.raises(WorkerExitError) as error:
        check(*arguments, **more)
    assert error.value.status.exit_code == 2
    assert error.value.status.fixed_message == "the policy of its site does not allow what the job asks for", (
        "the coordinator is told no more"
    )
    return error.value.status.detail


def test_without_a_policy_everything_is_allowed():
    free = PolicyGuard(WorkerOptions(coordinator="http://localhost:1", entrypoint="a:b"))
    free.check_job(welcome(anything="1"))
    free.check_order(order(1000, 100_000))
    assert free.release(REPORT, memoryview(b"abc"), round=1) == REPORT
    assert free.limit_abilities(Abilities(7, 3)) == Abilities(7, 3)


def test_what_a_policy_does_not_name_is_refused(guard):
    assert "does not name the job other" in refused(guard, job="other")
    assert "the entrypoint is a:b" in refused(guard, entrypoint="a:b")
    assert 'parameter any is "1"' in refused(guard().check_job, welcome(any="1"))
    assert guard().release(REPORT).metrics == {}


def test_parameters_that_were_not_approved_are_refused(guard):
    strict = guard("parameters: {learningRate: 0.1, layers: [2, 3], note: any}")
    strict.check_job(welcome(learningRate="0.1", layers="3", note="whatever"))
    guard("parameters: {learningRate: 0.10}").check_job(welcome(learningRate="0.10"))  # as in the job file, where it is a text
    assert 'parameter learningRate is "0.2"' in refused(strict.check_job, welcome(learningRate="0.2"))
    assert 'parameter dump is "yes"' in refused(strict.check_job, welcome(dump="yes"))
    assert 'parameter note is "x"' in refused(guard("parameters: {note: [any]}").check_job, welcome(note="x"))


def test_more_work_than_approved_is_refused(guard):
    strict = guard()
    strict.check_order(order(5, 20))
    strict.check_order(TaskOrder(kind=TaskKind.WAIT))
    assert "5.5 epochs" in refused(strict.check_order, order(5.5))
    assert "round 21" in refused(strict.check_order, order(1, 21))


def test_code_with_another_checksum_is_refused(tmp_path):
    (tmp_path / "own").mkdir()
    (tmp_path / "own/__init__.py").write_text("a = 1")
    checksum = read_approved_files("own:task", tmp_path).sha256
    rule = f"name: study, entrypoint: 'own:task', limits: {{epochs: 1, rounds: 1}}, codeSha256: '{checksum}'"
    (tmp_path / "policy.yaml").write_text(f"jobs: [{{{rule}}}]")
    given = {"policy": tmp_path / "policy.yaml", "job": "study", "entrypoint": "own:task", "job_dir": tmp_path}
    options = WorkerOptions(coordinator="http://localhost:1", **given)
    PolicyGuard(options)
    (tmp_path / "own/helper.py").write_text("b = 2")
    assert "has the checksum" in refused(PolicyGuard, options)


@pytest.mark.parametrize(
    ("reveal", "metrics", "loss", "samples"),
    [
        ("metrics: [accuracy]", {"accuracy": 0.9}, None, 1234),
        ("metrics: [accuracy, loss]", {"accuracy": 0.9}, 0.5, 1234),
        ("metrics: [accuracy, loss], minEvalSamples: 41", {}, 0.5, 1234),
        ("roundSamplesTo: 100", {}, None, 1200),
    ],
)
def test_only_what_may_leave_the_site_does(guard, reveal, metrics, loss, samples):
    released = guard(text=f"reveal: {{{reveal}}}").release(REPORT)
    assert (released.metrics, released.train_loss, released.samples) == (metrics, loss, samples)


def test_rounded_numbers_of_samples_fit_together(guard):
    limit = guard(text="reveal: {roundSamplesTo: 100}").limit_abilities
    assert [limit(Abilities(number, 0)).samples for number in (1, 149, 150, 1249)] == [100, 100, 200, 1200]


def test_with_too_few_samples_a_site_takes_no_part(guard):
    strict = guard("data: {path: own, minSamples: 500}")
    assert strict.limit_abilities(Abilities(500)).samples == 500
    assert "499 samples, at least 500" in refused(strict.limit_abilities, Abilities(499))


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
    with pytest.raises(WorkerExitError, match=r"--policy: .*policy.yaml:1: "):
        PolicyGuard(WorkerOptions(coordinator="http://localhost:1", entrypoint="a:b", job="a", policy=tmp_path / "policy.yaml"))


def test_all_errors_of_a_policy_have_their_line(tmp_path):
    text = "audit: a\naudit: b\njobs:\n- name: a\n  entrypoint: a:b\n  limits:\n    rounds: 1\n    epochs: 0\n"
    (tmp_path / "policy.yaml").write_text(text)
    with pytest.raises(ValueError, match=r"policy.yaml:2: audit: duplicate .*policy.yaml:8: jobs\[0\].limits.epochs: .*greater than 0"):
        read_policy(tmp_path / "policy.yaml")


def test_paths_start_at_the_policy(tmp_path):
    (tmp_path / "policy.yaml").write_text(f"{{audit: a.jsonl, jobs: [{{{RULE}, data: {{path: own}}}}, {{{RULE}, data: {{path: /data}}}}]}}")
    policy = read_policy(tmp_path / "policy.yaml")
    assert (policy.audit, [rule.data.path for rule in policy.jobs]) == (tmp_path / "a.jsonl", [tmp_path / "own", Path("/data")])


def test_the_audit_log_has_what_was_sent_and_refused(guard, tmp_path):
    strict = guard("parameters: {a: 1}", "audit: audit.jsonl", index=3)
    strict.check_job(welcome(a="1"))
    refused(strict.check_order, order(6))
    strict.record("sent", body=memoryview(b"abc"), round=1)
    lines = [json.loads(line) for line in (tmp_path / "audit.jsonl").read_text().splitlines()]
    assert [line["event"] for line in lines] == ["registered", "refused", "sent"]
    assert {(line["job"], line["index"]) for line in lines} == {("study-1", 3)}
    assert lines[1]["problem"] == "6 epochs in one round, at most 5 are allowed"
    assert lines[2]["sha256"] == "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"


@pytest.mark.parametrize(("given", "used"), [(None, 2), (1, 1), (3, 2)])
def test_an_option_cannot_loosen_the_clipping_of_the_policy(guard, given, used):
    options = WorkerOptions(coordinator="http://localhost:1", entrypoint="a:b", clip_norm=given)
    assert guard("clipNorm: 2").options(options).clip_norm == used


def test_a_worker_checks_the_question_of_a_statistics_job_itself(guard):
    strict = guard("statistics: {columns: [age], person: id}", "reveal: {minCount: 20}")
    options = strict.options(WorkerOptions(coordinator="http://localhost:1", entrypoint="a:b", columns=("name",), min_count=1))
    assert (options.columns, options.person, options.min_count) == (("age",), "id", 20)
    allowed = welcome(columns="age: number").model_copy(update={"methods": ["sums"]})
    strict.check_job(allowed)
    assert "column name may not be" in refused(strict.check_job, allowed.model_copy(update={"parameters": {"columns": "name: [Ann]"}}))
    assert "statistics need a strategy" in refused(strict.check_job, welcome(columns="age: number"))
    assert "three or more sites need" in refused(strict.check_job, allowed.model_copy(update={"replicas": 3}))


def test_statistics_may_only_be_summed(guard):
    strict = guard("statistics: {columns: [age], person: id}")
    strict.check_reductions({"sum"})
    assert "may only be summed, not reduced with mean" in refused(strict.check_reductions, {"sum", "mean"})
    guard().check_reductions({"mean"})


def test_a_table_does_not_count_twice(guard, tmp_path):
    guard("statistics: {columns: [age], person: id}")
    (rule,) = read_policy(tmp_path / "policy.yaml").jobs
    terms = {"entrypoint": rule.entrypoint, "parameters": {"columns": "age: number"}, "rounds": 2, "epochs": 1, "algorithm": "strategy"}
    offer = Offer(uid="0", name="study-1", coordinator_key="", indexes=(0,), methods=("sums",), **terms)
    assert rule.check(offer, "") == []
    assert "would count more than once" in rule.check(offer.model_copy(update={"indexes": (0, 1)}), "")[0]


STATISTICS = {"f1": "f1/2/3:5", "roc_auc": "roc_auc/2/0:3,9:1", "calibration": "calibration/0/0:1", "age": "ratio/0/0:71,1:1"}
NAMES = "metrics: [f1, roc_auc, calibration]"


@pytest.mark.parametrize(
    ("reveal", "masked", "sent"),
    [
        (NAMES, False, {"f1"}),
        (NAMES, True, {"f1", "roc_auc", "calibration"}),
        (f"{NAMES}, histograms: true", False, {"f1", "roc_auc", "calibration"}),
        (f"{NAMES}, histograms: true, roundSamplesTo: 10", False, set()),
        (f"{NAMES}, minEvalSamples: 41", True, set()),
        ("histograms: true", True, set()),
    ],
)
def test_a_histogram_of_scores_leaves_only_masked_or_with_permission(guard, reveal, masked, sent):
    report = REPORT.model_copy(update={"statistics": STATISTICS, "train_metrics": {"f1": 0.5, "age": 71.0}})
    released = guard(text=f"reveal: {{{reveal}}}").release(report, masked=masked)
    assert released.statistics.keys() == sent
    assert "age" not in released.train_metrics


def test_a_worker_that_distrusts_the_coordinator_keeps_them_without_a_policy():
    options = WorkerOptions(coordinator="http://localhost:1", entrypoint="a:b", secure_aggregation=True)
    report = REPORT.model_copy(update={"statistics": STATISTICS, "scores": (ModelScore(model="alone", samples=40),)})
    released = PolicyGuard(options).release(report)
    assert (released.statistics.keys(), released.scores) == ({"f1", "age"}, ())


@pytest.mark.parametrize(("reveal", "sent"), [("metrics: [f1]", []), ("metrics: [f1], comparison: true", [{"f1": 0.5}])])
def test_the_comparison_needs_its_own_permission(guard, reveal, sent):
    report = UpdateReport(base="b", scores=[ModelScore(model="alone", samples=40, metrics={"f1": 0.5, "age": 71.0})])
    assert [score.metrics for score in guard(text=f"reveal: {{{reveal}}}").release(report, masked=True).scores] == sent


def test_a_validation_site_does_not_train(guard):
    guard("evaluateOnly: true").check_job(welcome().model_copy(update={"evaluator": 0}))
    assert "allows only evaluation" in refused(guard("evaluateOnly: true").check_job, welcome())


def test_training_alone_has_the_limits_of_the_job(guard):
    baseline = BaselineOrder(start=Base(id="", version=0, href="", bytes=0), rounds=21, epochs=1)
    assert "at most 20" in refused(guard().check_order, TaskOrder(kind=TaskKind.FINISH, baseline=baseline))


def test_a_policy_always_sets_the_thresholds_of_regressions(guard):
    options = WorkerOptions(coordinator="http://localhost:1", entrypoint="a:b", regression=(1, 9))
    assert guard("clipNorm: 2").options(options).regression == (3, 0.33)
    assert guard("clipNorm: 2", "reveal: {minCategoryCount: 5, maxParameterRatio: 0.1}").options(options).regression == (5, 0.1)


def test_a_strategy_may_call_only_the_listed_methods(guard):
    job = welcome().model_copy(update={"methods": ["train", "moments"]})
    assert "it may call moments()" in refused(guard().check_job, job)
    guard("methods: {moments: {}}").check_job(job)


def test_the_calls_of_a_method_are_limited_across_restarts(guard, tmp_path):
    def start():
        started = guard("methods: {moments: {calls: 2, replyBytes: 100}}", state_dir=tmp_path)
        started.check_job(welcome())
        return started

    assert "a reply of 101 bytes" in refused(start().check_call, "moments", 1, memoryview(b"a"), 101)
    for request in (b"a", b"b", b"a"):  # a restarted coordinator repeats a request
        start().check_call("moments", 1, memoryview(request), 100)
    assert "at most 2 are allowed" in refused(start().check_call, "moments", 1, memoryview(b"c"), 100)
    start().check_call("train", 1, memoryview(b"c"), 10**9)
