"""What `sum_across_sites` returns in a job, whatever is killed, and what is refused."""

import base64
import math
from collections import Counter, defaultdict

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

import fedcore
from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.privacy.secure_aggregation.member import Member
from fedcore.privacy.secure_aggregation.metrics import hide_integer
from fedcore.protocol.sums import add_packed, pack_values, parse_totals
from fedcore.runs.caveats import list_caveats
from fedcore.runs.summary import RunSummary
from fedcore.sums import feature
from fedcore.sums.feature import SumsAcrossSites
from fedcore.tasks.errors import TaskRefusedError
from support.markers import long_except
from tests.reference.jobs import Faults
from tests.sums.conftest import MASKED

pytestmark = pytest.mark.integration

BOTH = pytest.mark.parametrize("masks", [{}, MASKED], ids=["plain", "masked"])
TOTALS = [[6, 30], 0.6 * 36]


def make_two_sums(context):
    """The second depends on the first."""
    number = context.index + 1
    counts = fedcore.sum_across_sites("classes", np.array([number, 10]))
    return [counts.tolist(), fedcore.sum_across_sites("second", 0.1 * number * int(counts.sum()))]


def assert_all_have(record, workers=3):
    assert record.message == ""
    assert len(record.results) == workers
    for results in record.results.values():
        for counts, second in results:
            assert (counts, second) == (TOTALS[0], pytest.approx(TOTALS[1], 1e-15))


def has_sent_values(record):
    return any("values" in request or "sum" in request for request in record.requests)


@given(
    st.lists(st.floats(-1e50, 1e50).filter(lambda value: not 0 < abs(value) < 1e-42), max_size=9)
)
def test_floats_are_added_exactly(values):
    terms = [pack_values([value, -1.0, -value]) for value in values]
    totals = list(map(float, add_packed(terms, 3)))
    assert totals == [math.fsum(values), -len(values), -math.fsum(values)]


def test_alone_it_returns_its_argument():
    assert fedcore.sum_across_sites("name", values := [np.nan]) is values


@BOTH
def test_the_keys_of_a_dict_never_leave(run, masks):
    def prepare(context):
        counts = {"asthma": 30, "porphyria": 1} if context.index == 1 else {"asthma": 31}
        fedcore.sum_across_sites("classes", counts)

    record = run(prepare, **masks)
    assert "porphyria" not in repr([record.requests, record.events, record.summary])
    assert "fixed list" in record.message


@pytest.mark.parametrize("values", [{"a": 1}, Counter("ab"), (1, {"a": 1})])
def test_labeled_values_are_refused_even_alone(values):
    with pytest.raises(TaskRefusedError, match="fixed list"):
        fedcore.sum_across_sites("classes", values)


@BOTH
def test_a_request_does_not_show_which_worker_has_floats(run, masks):
    record = run(lambda c: fedcore.sum_across_sites("x", [0.5] if c.index else [1]), **masks)
    assert len({repr(request["layout"]) for request in record.requests}) == 1


@BOTH
def test_the_total_is_the_same_kind_of_object(run, masks):
    def prepare(context):
        flags = np.array([[True], [False]])
        mixed = [0.75] if context.index else [1]
        empty = np.zeros((0, 2), np.float32)
        numbers = range(12)  # as text, 10 would come before 2
        values = flags, np.float32(0.5), 2**60 + 1, mixed, empty, *numbers
        return fedcore.sum_across_sites("all", values)

    for [(flags, single, large, mixed, empty, *numbers)] in run(prepare, **masks).results.values():
        assert (flags.tolist(), flags.dtype) == ([[3], [0]], np.int64)
        assert (single, type(single)) == (1.5, np.float32)
        assert (large, mixed.tolist()) == (3 * 2**60 + 3, [2.5])
        assert (empty.shape, empty.dtype) == ((0, 2), np.float32)
        assert numbers == list(range(0, 36, 3))


def test_masks_hide_each_workers_values(run):
    record = run(lambda context: fedcore.sum_across_sites("x", context.index + 1), **MASKED)
    answers = [request["sum"] for request in record.requests if "sum" in request]
    masked = [base64.b64decode(text) for one in answers for text in one["statistics"].values()]
    assert not any("values" in request for request in record.requests)
    assert len(masked) == 3
    assert not {pack_values([number]) for number in (1, 2, 3)} & set(masked)


@pytest.mark.parametrize("fault", ["worker_crashes", "coordinator_crashes", "lost_replies"])
@pytest.mark.parametrize("number", long_except(range(75), [2, 7, 13, 25]))
@BOTH
def test_a_kill_at_any_point_changes_nothing(run, monkeypatch, masks, fault, number):
    members = defaultdict(set)
    mask_metrics = Member.mask_metrics

    def note_members(member, metrics, holders, *more):
        members[member.cohort.context.base].add(tuple(holders.get("total", ())))
        return mask_metrics(member, metrics, holders, *more)

    monkeypatch.setattr(Member, "mask_metrics", note_members)
    record = run(make_two_sums, faults=Faults(**{fault: {number}}), **masks)
    assert_all_have(record)
    assert all(len(lists) == 1 for lists in members.values())
    everyone = ["worker-0", "worker-1", "worker-2"]
    assert record.summary["sums"] == {"classes": everyone, "second": everyone}


@pytest.mark.parametrize(
    "options",
    [
        {"faults": Faults(first_rounds=1)},
        {"faults": Faults(first_rounds=1), "coordinator.checkpoint.url": "s3://bucket/run"},
        {"transport.compression": True, **MASKED},
        {"aggregation.serverOptimizer": "fedadam"},
        {"strategy.entrypoint": "fedcore.strategy:FedAvg"},
        {"strategy.entrypoint": "fedcore.strategy:FedAvg", "transport.compression": True},
        {"quorum.percent": 50},
    ],
)
def test_the_model_has_the_totals(run, options):
    record = run(make_two_sums, **options)
    assert_all_have(record)
    totals = parse_totals(WeightsFile(bytearray(record.file.read_bytes())).layout.totals)
    assert list(totals["classes"].values) == TOTALS[0]
    assert sum(event["event"] == "sum_made" for event in record.events) == 2


@BOTH
def test_an_evaluator_gets_the_totals_and_adds_nothing(run, masks):
    assert_all_have(run(make_two_sums, 4, **{"workers.evaluators": 1}, **masks), 4)


@pytest.mark.parametrize("role", [{}, {"workers.evaluators": 2, "rounds": None}])
def test_a_model_is_validated_and_continued_elsewhere_with_its_own_totals(run, role):
    trained = run(make_two_sums)
    record = run(make_two_sums, 2, start_file=trained.file, **role, **{"quorum.percent": None})
    assert_all_have(record, 2)
    assert not has_sent_values(record)
    origins = [f"worker-{index} (start file)" for index in range(3)]
    assert record.summary["sums"] == {"classes": origins, "second": origins}


def test_a_model_without_the_total_cannot_be_validated(run):
    trained = run(lambda _: None)
    assert (trained.requests, b"totals" in trained.file.read_bytes()) == ([], False)
    role = {"workers.evaluators": 2, "rounds": None, "quorum.percent": None}
    record = run(make_two_sums, 2, start_file=trained.file, **role)
    assert "made without the sum 'classes'" in record.message


@pytest.mark.parametrize(
    ("call", "problem"),
    [
        (lambda: fedcore.sum_across_sites("classes", [1, 2, 3]), "[3]"),
        (lambda: fedcore.sum_across_sites("labels", [1, 2]), "'labels'"),
        (lambda: None, "no further sum"),
    ],
)
@BOTH
def test_another_call_fails_the_job_and_names_both_workers(run, masks, call, problem):
    record = run(lambda context: call() if context.index == 1 else make_two_sums(context), **masks)
    assert problem in record.message
    assert "worker-1" in record.message
    assert record.message.count("worker-") == 2
    assert not has_sent_values(record)


@pytest.mark.parametrize(
    ("value", "problem"),
    [
        (np.array([1.0, np.nan]), "NaN"),
        (np.array([1e60, 1]), "infinite or above"),
        (np.zeros(10_001), "at most 10000 values"),
        (["a", "b"], "real numbers"),
        ((), "1 to 256 arrays"),
    ],
)
def test_invalid_values_of_one_worker_fail_the_job(run, value, problem):
    def prepare(context):
        fedcore.sum_across_sites("x", value if context.index == 1 else np.ones(2))

    record = run(prepare, **{"quorum.percent": 50})
    assert problem in record.message
    assert not has_sent_values(record)


@pytest.mark.parametrize("value", [np.float16(30_000), np.float32([-2e38])])
def test_a_total_that_would_overflow_fails_the_job(run, value):
    assert "too large for its dtype" in run(lambda _: fedcore.sum_across_sites("x", value)).message


def test_a_total_of_integers_that_would_overflow_fails_the_job(run):
    assert "too large for int64" in run(lambda _: fedcore.sum_across_sites("x", 2**62)).message


def test_a_name_is_used_once(run):
    assert "made twice" in run(lambda context: [make_two_sums(context) for _ in "ab"]).message


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ({"privacy.epsilon": 3}, "differential privacy"),
        ({"privacy.epsilon": 3, "privacy.unit": "client"}, "differential privacy|simulated"),
        ({"simulation.clients": 6}, "simulated clients"),
    ],
)
def test_other_kinds_of_job_are_refused_before_a_value_leaves(run, options, problem):
    if "privacy.unit" in options:
        options = {**options, "simulation.clients": 6}
    record = run(make_two_sums, **options)
    assert any(text in record.message for text in problem.split("|"))
    assert not has_sent_values(record)


def test_a_worker_that_was_told_another_total_does_not_train(run, monkeypatch):
    on_sum = SumsAcrossSites.on_sum

    def lie_to_one(feature, worker, request):
        reply = on_sum(feature, worker, request)
        if worker.index == 1 and reply.total:
            return reply.model_copy(update={"total": reply.total.replace("[3]", "[0]")})
        return reply

    monkeypatch.setattr(SumsAcrossSites, "on_sum", lie_to_one)
    record = run(lambda _: fedcore.sum_across_sites("weight", 1), **MASKED)
    assert record.results[1] == [0]
    assert not any(event["event"] == "update" for event in record.events)
    reasons = [event["reason"] for event in record.events if event["event"] == "worker_left"]
    assert "other sums across sites" in reasons[0]


def test_no_sum_opens_among_workers_whose_earlier_totals_differ(run, monkeypatch):
    on_sum = SumsAcrossSites.on_sum

    def lie_to_one(feature, worker, request):
        reply = on_sum(feature, worker, request)
        if worker.index == 1 and reply.total:
            return reply.model_copy(update={"total": reply.total.replace("[6,30]", "[6,9999]")})
        return reply

    monkeypatch.setattr(SumsAcrossSites, "on_sum", lie_to_one)
    record = run(make_two_sums, **MASKED)
    assert "'second' is invalid: its masks do not cancel" in record.message
    assert [event["name"] for event in record.events if event["event"] == "sum_made"] == ["classes"]


def test_masks_that_do_not_cancel_give_no_total():
    masked = hide_integer(pack_values([1.5, 2]), [bytes(32)], [])
    with pytest.raises(ValueError, match="do not cancel"):
        add_packed([base64.b64decode(masked), pack_values([1, 1])], 2)


@BOTH
def test_a_site_that_is_revoked_between_two_sums_fails_the_job(run, monkeypatch, masks):
    revoked = set()
    monkeypatch.setattr(feature, "suspended_slots", lambda _spec: revoked)

    def prepare(context):
        fedcore.sum_across_sites("mean", 1)
        revoked.add(4)
        if context.index not in revoked:
            fedcore.sum_across_sites("variance", 1)

    # A site that is really revoked would stop, and not go on without the second sum.
    monkeypatch.setattr(SumsAcrossSites, "_compare_with_others", lambda *_: None)
    record = run(prepare, 5, **masks, **{"quorum.percent": 80})
    assert "'mean' and 'variance' would differ by worker-4" in record.message
    assert list(record.summary["sums"]) == ["mean"]


def test_a_masked_array_is_refused(run):
    values = np.ma.masked_equal([1, 999], 999)
    assert "filled(0)" in run(lambda _: fedcore.sum_across_sites("x", values)).message


def describe_inherited(record):
    caveats = list_caveats(RunSummary.from_json(record.summary))
    return dict(caveats).get("inherited_sums", "")


def test_a_job_that_trains_names_the_sums_of_its_start_file(run):
    first = run(make_two_sums)
    assert not describe_inherited(first)
    assert "classes, second" in describe_inherited(run(make_two_sums, start_file=first.file))
    assert not describe_inherited(run(lambda _: None, start_file=first.file))
    role = {"workers.evaluators": 3, "rounds": None, "quorum.percent": None}
    assert not describe_inherited(run(make_two_sums, start_file=first.file, **role))


def test_a_job_may_make_only_so_many_sums(run):
    record = run(lambda _: [fedcore.sum_across_sites(f"sum-{number}", 1) for number in range(33)])
    assert "a job may make at most 32 sums" in record.message


def test_a_sum_can_be_renewed_week_after_week(run, monkeypatch):
    monkeypatch.setattr(feature, "MAX_SUMS", 2)
    start_file = None
    for week in range(1, 5):

        def prepare(_context, week=week):
            names = (f"classes-{week}", "scaler")
            return [fedcore.sum_across_sites(name, week) for name in names]

        record = run(prepare, start_file=start_file)
        assert record.results[0] == [[3 * week, 3]]
        assert "classes" not in describe_inherited(record)
        start_file = record.file
    assert "scaler" in describe_inherited(record)
    totals = parse_totals(WeightsFile(bytearray(start_file.read_bytes())).layout.totals)
    assert totals.keys() == {"classes-4", "scaler"}
