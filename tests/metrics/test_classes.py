"""Metrics by class: Dice, `by_class`, and a site's threshold for rare classes."""

from functools import partial

import numpy as np
import pytest

from fedcore import metrics
from fedcore.client.metrics import read_evaluation
from fedcore.metrics.classes import class_results, withhold_rare_classes
from fedcore.metrics.gain_interval import keeping_samples, paired_difference
from fedcore.metrics.pooling import ClientMetrics, combine, find_problem
from fedcore.metrics.statistic import Statistic
from fedcore.protocol.interval_types import ConfidenceInterval, NoInterval
from fedcore.protocol.messages import UpdateReport
from fedcore.tasks import Evaluated
from support.segmented_sites import admitted_cases, dice_of, draw_federation, pool

NAN, INF = np.nan, np.inf


def plain_dice(case, number):
    true, predicted = case.true[number], case.predicted[number]
    return 2 * (true & predicted).sum() / (true.sum() + predicted.sum())


@pytest.mark.parametrize("masked", [False, True])
@pytest.mark.parametrize("seed", range(6))
def test_dice_equals_a_loop_over_the_admitted_cases(seed, masked):
    federation = draw_federation(seed)
    pooled = pool(federation, partial(dice_of, federation), masked=masked)
    means = []
    for number, result in enumerate(pooled.classes["metric"]):
        cases = admitted_cases(federation, number, masked=masked)
        assert result.name == federation.names[number]
        assert result.patients == len({case.patient for case in cases})
        assert result.columns["cases"] == len(cases)
        if cases:
            means.append(np.mean([plain_dice(case, number) for case in cases]))
        assert result.value == (pytest.approx(means[-1]) if cases else None)
    assert pooled.values["metric"] == pytest.approx(np.mean(means))


def test_misses_and_false_alarms_are_counted_also_at_a_site_without_positives():
    ill = metrics.dice([[1, 1], [1, 0], [0, 0]], [[1, 1], [0, 0], [0, 0]], labels={1: "tumor"})
    healthy = metrics.dice([[0, 0]] * 4, [[0, 1]] * 3 + [[0, 0]], labels={1: "tumor"})
    assert healthy.value() is None
    [tumor] = class_results(ill + healthy)
    assert tumor.value == 0.5
    assert tumor.columns == {"cases": 2, "not found": 1, "cases without it": 5, "false alarms": 3}


def test_each_channel_is_a_class():
    true = np.zeros((3, 2, 20, 20))
    true[:, 0, 2:14, 2:14] = true[:, 1, 7:9, 7:9] = 1
    finds_only_the_first = true * np.array([1, 0])[:, None, None]
    assert metrics.dice(true, finds_only_the_first, channels=["whole", "core"]).value() == 0.5


@pytest.mark.parametrize(
    "options", [{"labels": {1: "a"}}, {"channels": ["a"]}], ids=["labels", "channels"]
)
def test_ignored_pixels_do_not_count_and_nan_fails(options):
    true = np.array([[[[1, 1], [-100, 0]]]])
    assert metrics.dice(true, np.array([[[[1, 1], [1, 0]]]]), **options).value() == 1
    assert not metrics.dice(true, np.full(true.shape, NAN), **options).is_valid


MAP = np.array([[[0, 1], [2, 2]]])
BOTH = {1: "a", 2: "b"}
CHANNELS = np.ones((1, 2, 2, 2))


@pytest.mark.parametrize(
    ("true", "predicted", "options", "message"),
    [
        (MAP, MAP, {}, "either labels"),
        (MAP, MAP, {"labels": {1: "a"}, "channels": ["a"]}, "either labels"),
        (MAP, MAP, {"labels": ["a", "b"]}, "must map whole numbers"),
        (MAP, MAP, {"labels": {1: "a", 2: "a"}}, "same name"),
        (MAP, MAP, {"labels": {1: 1}}, "must be a string"),
        (MAP, MAP, {"labels": {}}, "name 1 to 256"),
        (MAP, MAP, {"labels": {1: "a"}}, "true mask has the label 2"),
        (255 * MAP.clip(0, 1), MAP, {"labels": {1: "a"}}, "true mask has the label 255"),
        (MAP.clip(0, 1), 10.0 * MAP - 5, {"labels": {1: "a"}}, "from_logits"),
        (MAP, MAP, {"channels": "ab"}, "must be a list"),
        (MAP, MAP, {"channels": ["a", "b"]}, "0 or 1"),
        (MAP, [*MAP, *MAP], {"labels": {1: "a"}}, "1 true masks and 2"),
        (MAP, MAP / 3, {"labels": {1: "a", 2: "b"}}, "from_logits"),
        (MAP, MAP / 3, {"labels": {1: "a", 2: "b"}, "from_logits": False}, "one score"),
        (MAP, CHANNELS, {"labels": {1: "a", 2: "b"}}, "from 0 to 1"),
        (CHANNELS, CHANNELS / 3, {"channels": ["a", "b"]}, "from_logits"),
        (CHANNELS, CHANNELS, {"channels": ["a"]}, "first axis"),
        (MAP, MAP, {"labels": BOTH, "patients": [1, 2]}, "2 IDs"),
        (MAP, MAP, {"labels": BOTH, "patients": [None]}, "missing"),
        (MAP, MAP, {"labels": BOTH, "patients": "a"}, "one string"),
    ],
)
def test_dice_guesses_nothing(true, predicted, options, message):
    with pytest.raises(metrics.MetricInputError, match=message):
        metrics.dice(true, predicted, **options)


def test_a_label_is_left_out_only_on_request():
    assert metrics.dice(MAP, MAP.clip(0, 1) * 2, labels={1: None, 2: "b"}).value() == 0.8


def test_sites_that_number_their_classes_differently_are_not_added():
    first = metrics.dice(MAP, MAP, labels={1: "a", 2: "b"})
    assert (first + metrics.dice(MAP, MAP, labels={2: "b", 1: "a"})).value() == 1
    with pytest.raises(metrics.MetricInputError, match="cannot add"):
        first + metrics.dice(MAP, MAP, labels={2: "a", 1: "b"})


@pytest.mark.parametrize(
    ("samples", "patients", "miscounted"),
    [(12, None, []), (24, None, ["dice"]), (3, None, ["dice"]), (3, np.arange(12) // 4, [])],
    ids=["all", "the last batch", "rows of an image", "slices of known patients"],
)
def test_a_metric_whose_cases_are_not_the_samples_is_withheld(samples, patients, miscounted):
    statistic = metrics.by_class(np.ones((12, 1)), ["a"], patients=patients)
    evaluated = Evaluated(samples, {"dice": statistic, "loss": metrics.mean([1.0])})
    result = read_evaluation(evaluated)
    assert {*result.metrics, *result.statistics, *result.failed} == {"dice", "loss"} - {*miscounted}


def test_infinite_values_are_counted_and_choose_no_model():
    values = [[2, NAN, INF], [4, 10, INF], [INF, NAN, NAN]]
    statistic = metrics.by_class(values, ["a", "b", "c"])
    pooled = ClientMetrics(3, {}, statistics={"hd95": statistic.to_text()}).pool()
    rows = [(row.value, row.infinite, row.columns["cases"]) for row in pooled.classes["hd95"]]
    assert rows == [(3, 1, 3), (10, 0, 1), (None, 2, 2)]
    assert (pooled.values, pooled.inexact) == ({"hd95": 6.5}, ["hd95"])


def test_a_site_sends_no_bare_mean_that_leaves_out_infinite_values():
    statistic = metrics.by_class([[2.0]] * 19 + [[INF]], ["liver"])
    evaluation = read_evaluation(Evaluated(20, {"hd95": statistic}))
    assert evaluation.metrics == evaluation.without_rare_classes(10).metrics == {}
    assert evaluation.pool().values == {"hd95": 2}


def test_thirteen_organs_with_three_measures_are_three_metrics():
    organs = [f"organ {number}" for number in range(13)]
    values = np.random.default_rng(0).random((20, 13))
    measures = {name: metrics.by_class(values, organs) for name in ("dice", "hd95", "nsd")}
    fields = read_evaluation(Evaluated(20, measures)).evaluation_fields()
    assert (len(fields["metrics"]), find_problem(UpdateReport(base="", **fields))) == (3, "")


def test_the_order_of_cases_and_batches_changes_no_entry():
    random = np.random.default_rng(0)
    values, patients = random.lognormal(size=(40, 2)), random.integers(9, size=40)
    whole = metrics.by_class(values, ["ab", "c"], patients=patients)
    batches = np.array_split(random.permutation(40), 7)
    parts = [
        metrics.by_class(values[rows], ["ab", "c"], patients=patients[rows]) for rows in batches
    ]
    assert sum(parts).to_text() == whole.to_text()
    assert Statistic.from_text(whole.to_text()) == whole


@pytest.mark.parametrize("name", ["a;b/c", "%3B", "100%25", "Lungenödem: 1,2"])
def test_any_printable_name_survives_a_message(name):
    assert Statistic.from_text(metrics.by_class([[1]], [name]).to_text()).names == (name,)


def test_classes_with_other_names_or_in_another_order_are_not_added():
    with pytest.raises(metrics.MetricInputError, match="cannot add"):
        metrics.by_class([[1, 2]], ["a", "b"]) + metrics.by_class([[1, 2]], ["b", "a"])


@pytest.mark.parametrize("text", ["dice/1/", "dice/2;a/", "dice/1;\n/", "f1/2;a;b/", "dice/0/"])
def test_a_message_needs_a_printable_name_for_each_class(text):
    with pytest.raises(ValueError, match="classes"):
        Statistic.from_text(text)


@pytest.mark.parametrize("finds", ["nothing", "the truth", "everything"])
def test_a_withheld_class_looks_like_an_absent_one(finds):
    def released(rare_rows):
        true = np.zeros((30, 2, 4), int)
        true[:, 0, :2] = true[:rare_rows, 1] = 1
        predicted = {"nothing": 0 * true, "the truth": true, "everything": 0 * true + 1}[finds]
        # The first patient has twelve rows.
        patients = np.maximum(np.arange(30), 11)
        statistic = metrics.dice(true, predicted, channels=["liver", "rare"], patients=patients)
        return read_evaluation(Evaluated(30, {"dice": statistic})).without_rare_classes(10)

    assert released(12) == released(0)
    liver, rare = combine([released(12)]).pool().classes["dice"]
    assert (liver.partial, rare.partial) == (False, True)
    assert rare.columns["false alarms"] == (30 if finds == "everything" else 0)


def test_false_alarms_with_a_value_do_not_release_a_class_of_one_patient():
    def released(first_score, *, has_class):
        scores = [[first_score]] + [[0.0]] * 19
        present = [[has_class]] + [[False]] * 19
        statistic = metrics.by_class(scores, ["rare"], present=present)
        assert statistic.value() == pytest.approx(first_score / 20)
        return read_evaluation(Evaluated(20, {"dice": statistic})).without_rare_classes(10)

    assert released(0.8, has_class=True) == released(0, has_class=False)


def test_rows_of_unknown_patients_release_no_class():
    statistic = metrics.by_class(np.ones((30, 1)), ["liver"])
    evaluation = read_evaluation(Evaluated(30, {"dice": statistic}, independent=False))
    assert evaluation.without_rare_classes(2).metrics == {}
    assert evaluation.pool().classes["dice"][0].interval == NoInterval.DEPENDENT


def test_a_gain_has_an_interval_only_for_whole_statistics_of_independent_cases():
    values = np.random.default_rng(0).uniform(0.5, 0.9, (30, 2))
    values[1:, 1] = NAN

    def gain(min_people, **options):
        with keeping_samples():
            pair = [metrics.by_class(values * scale, ["a", "b"], **options) for scale in (1, 0.9)]
        return paired_difference(*(withhold_rare_classes(one, min_people) for one in pair))

    interval = gain(1)
    assert isinstance(interval, ConfidenceInterval)
    assert interval.low < 0.1 * np.nanmean(values, axis=0).mean() < interval.high
    assert gain(2) == NoInterval.UNPAIRED
    assert gain(1, patients=np.arange(30) // 2) == NoInterval.DEPENDENT
