"""Pooled metrics equal scikit-learn's on the predictions of all sites together."""

import math

import numpy as np
import pytest
from scipy.special import expit, log_softmax, softmax
from sklearn import metrics as reference
from sklearn.calibration import calibration_curve

from fedcore import metrics
from fedcore.metrics import MetricInputError, Statistic
from fedcore.metrics.classes import class_results
from fedcore.metrics.pooling import ClientMetrics, combine, find_problem
from fedcore.protocol.messages import UpdateReport
from fedcore.reporting.interval_formatting import describe_intervals
from support import scored_task
from tests.reference.harness import run_job
from tests.reference.jobs import Faults, Scenario

SITES = range(len(scored_task.SITES))
TOLERANCES = {
    "roc_auc": 0.001,
    "average_precision": 0.005,
    **dict.fromkeys(("accuracy", "precision", "recall", "f1"), 0),
}


def pooled(make, **options):
    return [
        np.concatenate(arrays)
        for arrays in zip(*(make(index, **options) for index in SITES), strict=True)
    ]


def assert_equal_to_scikit_learn(values, details, **options):
    labels, logits = pooled(scored_task.predictions, **options)
    predicted, probabilities = logits > 0, expit(logits.astype(np.float64))
    shifted = np.repeat([1e6 * (index > 1) for index in SITES], scored_task.SITES)
    regression = (
        labels - shifted,
        np.concatenate(
            [scored_task.predictions(i, **options)[1] - 1e6 * (i > 1) for i in SITES]
        ).astype(float),
    )
    observed, expected_share = calibration_curve(
        labels, probabilities, n_bins=10, strategy="uniform"
    )
    counts = np.histogram(probabilities, 10, (0, 1))[0]
    words, scores = pooled(scored_task.tokens)
    known = words >= 0
    expected = {
        "accuracy": reference.accuracy_score(labels, predicted),
        **{
            name: getattr(reference, f"{name}_score")(labels, predicted)
            for name in ("precision", "recall", "f1")
        },
        "roc_auc": reference.roc_auc_score(labels, logits),
        "average_precision": reference.average_precision_score(labels, logits),
        "calibration": np.average(abs(observed - expected_share), weights=counts[counts > 0]),
        "rmse": reference.root_mean_squared_error(*regression),
        "r2": reference.r2_score(*regression),
        "dice": np.mean(
            [
                reference.f1_score(a.ravel(), b.ravel())
                for a, b in zip(*pooled(scored_task.masks), strict=True)
                if a.any()
            ]
        ),
        "perplexity": math.exp(
            -log_softmax(scores[known], axis=1)[np.arange(known.sum()), words[known]].mean()
        ),
    }
    assert values == {
        name: pytest.approx(value, rel=0, abs=TOLERANCES.get(name, 1e-11))
        for name, value in expected.items()
    }
    assert (
        details["confusion_matrix"]["matrix"]
        == reference.confusion_matrix(labels, predicted).tolist()
    )
    assert details["calibration"]["y"] == pytest.approx(observed, abs=1e-4)
    assert reference.auc(details["roc_auc"]["x"], details["roc_auc"]["y"]) == pytest.approx(
        expected["roc_auc"], abs=0.005
    )


@pytest.mark.long
@pytest.mark.parametrize(
    ("batch_size", "seed", "scale"), [(3, 1, 8.0), (64, 2, 1.0), (10_000, 3, 0.1), (100, 4, 12.0)]
)
def test_any_batches_and_scores(batch_size, seed, scale):
    sites = [scored_task.statistics(index, batch_size, seed=seed, scale=scale) for index in SITES]
    result = combine(
        ClientMetrics(1, {}, statistics={name: one.to_text() for name, one in site.items()})
        for site in sites
    ).pool()
    assert_equal_to_scikit_learn(result.values, result.details, seed=seed, scale=scale)


@pytest.mark.long
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"security.secureAggregation.mode": "required"},
        {"simulation.clients": 4, "workers.replicas": 2},
    ],
    ids=str,
)
def test_a_job_pools_them(options, tmp_path):
    spec = {
        "rounds": 1,
        "task.entrypoint": "support.scored_task:ScoredTask",
        "workers.replicas": 4,
        "quorum.percent": 100,
        **options,
    }
    events = run_job(Scenario(0, spec, Faults()), tmp_path).events
    initial, final = (event for event in events if event["event"] == "evaluated")
    for event in (initial, final):
        assert_equal_to_scikit_learn(event["metrics"], event["details"])
        assert event["pooled"] == sorted(event["metrics"])
        assert event.get("clients") == options.get("simulation.clients")
    own = [event["metrics"] for event in events if event["event"] == "site_evaluated"]
    # Too few positives at two sites.
    assert ["roc_auc" in values for values in own] == (
        [] if options else [True, False, True, False]
    )


@pytest.mark.parametrize("from_logits", [True, False])
@pytest.mark.parametrize("classes", [2, 5])
def test_a_score_for_each_class(classes, from_logits):
    generator = np.random.default_rng(classes)
    labels = generator.integers(0, classes, 900)
    logits = generator.normal(size=(900, classes)) + 1.2 * np.eye(classes)[labels]
    probabilities, predicted = softmax(logits, axis=1), logits.argmax(1)
    average, ranked = ("binary", probabilities[:, 1]) if classes == 2 else ("macro", probabilities)
    expected = {
        **{
            name: getattr(reference, f"{name}_score")(labels, predicted, average=average)
            for name in ("precision", "recall", "f1")
        },
        "roc_auc": reference.roc_auc_score(labels, ranked, multi_class="ovr"),
        "average_precision": reference.average_precision_score(labels, ranked),
    }
    scores, by_class = (
        logits if from_logits else probabilities,
        np.array_split(np.argsort(labels), 7),
    )
    for name, value in expected.items():
        statistic = sum(
            getattr(metrics, name)(labels[rows], scores[rows], from_logits=from_logits)
            for rows in by_class
        )
        assert statistic.value() == pytest.approx(value, abs=TOLERANCES[name] or 1e-15), name


def test_a_class_that_is_never_predicted_counts_as_zero_and_an_absent_one_not_at_all():
    labels, predicted = [0, 1, 2, 2], [0, 1, 1, 1]
    expected = reference.precision_score(labels, predicted, average="macro", zero_division=0)
    assert metrics.precision(labels, predicted, num_classes=4).value() == pytest.approx(expected)


def test_classes_along_either_axis_and_ignored_labels():
    labels, scores = scored_task.tokens(0)
    expected = (scores.argmax(2) == labels)[labels >= 0].mean()
    assert (
        metrics.accuracy(labels, scores).value()
        == metrics.accuracy(labels, scores.transpose(0, 2, 1)).value()
        == expected
    )


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda: metrics.roc_auc([0, 1], [0.2, 0.7]), "pass from_logits"),
        (lambda: metrics.accuracy([0, 1], [0.2, 0.7]), "pass from_logits"),
        (
            lambda: metrics.f1([0, 1], [-1.0, 2.0], from_logits=False),
            "probabilities must be from 0 to 1",
        ),
        (lambda: metrics.f1([-1, 1], [1, 1]), "whole numbers from 0"),
        (lambda: metrics.f1([0, 2], [1, 1]), "pass num_classes"),
        (lambda: metrics.roc_auc([1, 2], [0.1, 0.2], from_logits=True), "from 0 to 1"),
        (
            lambda: metrics.accuracy(np.eye(3), np.eye(3), from_logits=False),
            "one-hot or multilabel",
        ),
        (lambda: metrics.accuracy(["a"], ["a"]), "need numbers"),
        (lambda: metrics.rmse([1.0, 2.0], [1.0, 2.0, 3.0]), "do not match"),
        (lambda: metrics.r2(np.eye(3), np.eye(3)), "one output"),
        (lambda: metrics.f1([0], [0]) + metrics.f1([0], [0], num_classes=3), "cannot add"),
    ],
)
def test_ambiguous_input_is_refused(call, message):
    with pytest.raises(MetricInputError, match=message):
        call()


@pytest.mark.parametrize(
    ("shape", "axis"),
    [((2,), 1), ((100,), 1), ((4, 40), 1), ((4, 40), -1), ((2, 8, 8), 1), ((2, 8, 8), -1)],
)
@pytest.mark.parametrize("dtype", [int, bool, np.float32])
def test_one_hot_targets_are_refused(shape, axis, dtype):
    labels = np.random.default_rng(0).integers(3, size=shape)
    truth, wrong = (np.moveaxis(np.eye(3)[one], -1, axis) for one in (labels, (labels + 1) % 3))
    with pytest.raises(MetricInputError, match="one-hot"):
        metrics.accuracy(truth.astype(int), wrong.astype(dtype), from_logits=False)
    if len(shape) > 1:
        with pytest.raises(MetricInputError, match="one-hot"):
            metrics.dice(truth, wrong.astype(dtype), labels={1: "tumor"})


@pytest.mark.parametrize(
    "mask",
    [
        pytest.param(np.eye(16, dtype=int)[None], id="a thin line"),
        pytest.param(np.array([[0, 1, 0, 0]]), id="one tag in one text"),
    ],
)
def test_labels_that_are_one_hot_by_chance_are_taken(mask):
    assert metrics.accuracy(mask, mask).value() == 1


@pytest.mark.parametrize("patients", [None, np.arange(60) // 2])
def test_an_interval_says_whether_it_assumes_independent_rows(patients):
    values = np.arange(60) % 3 > 0
    by_class = metrics.by_class(values[:, None] / 2, ["a"], patients=patients)
    intervals = [
        metrics.accuracy(values, np.ones(60, bool), patients=patients).interval(),
        by_class.interval(),
        class_results(by_class)[0].interval,
    ]
    for interval in intervals:
        label = describe_intervals([("metric", interval)])
        assert label.startswith("95% confidence intervals")
        assert ("assuming independent rows" in label) == (patients is None)


def test_undefined_values():
    assert metrics.roc_auc([0, 0], [0.1, 0.2], from_logits=True).value() is None
    assert metrics.r2([0.1, 0.1, 0.1], [0.0, 1.0, 2.0]).value() is None
    assert metrics.mean([]).value() is None
    diverged = metrics.accuracy([0], [np.nan], from_logits=True)
    assert (metrics.accuracy([0], [0]) + diverged + metrics.accuracy([0], [0])).value() is None
    assert not diverged.is_valid
    assert metrics.roc_auc([0, 1], [0.0, 1.0], from_logits=False).value() == 1


@pytest.mark.parametrize("scale", [1.0, -1.0, 1000.0])
def test_the_auc_of_a_clinical_score_far_beyond_any_logit(scale):
    score, died = scale * np.r_[80:200, 140:260], np.repeat([0, 1], 120)
    pooled = sum(
        metrics.roc_auc(died[site::3], score[site::3], from_logits=True) for site in range(3)
    )
    assert pooled.value() == pytest.approx(reference.roc_auc_score(died, score), abs=0.001)


def test_scores_of_any_size_keep_their_order():
    scores = [-np.inf, -1e200, -1e20, -1e5, -70.0, 0.0, 70.0, 1e5, 1e20, 1e200, np.inf]
    for cut in range(1, len(scores)):
        statistic = metrics.roc_auc(np.arange(len(scores)) >= cut, scores, from_logits=True)
        assert (statistic.is_valid, statistic.value()) == (True, 1)


def test_r2_of_values_far_from_zero():
    truth = 1.7e9 + np.arange(10.0)
    assert (
        metrics.r2(truth[:3], truth[:3] + 1) + metrics.r2(truth[3:], truth[3:] + 1)
    ).value() == pytest.approx(1 - 10 / 82.5, rel=1e-14)


def test_a_metric_is_a_mean_of_sites_unless_all_send_its_statistic():
    first = ClientMetrics(1, {"rmse": 3.0}, statistics={"rmse": metrics.rmse([0], [3]).to_text()})
    second = ClientMetrics(
        3, {"rmse": 0.0}, statistics={"rmse": metrics.rmse([0] * 3, [0] * 3).to_text()}
    )
    assert combine([first, second]).pool()[:2] == ({"rmse": 1.5}, ["rmse"])
    assert combine([first, second._replace(statistics={})]).pool()[:2] == ({"rmse": 0.75}, [])
    assert combine(
        [first, second._replace(statistics={"rmse": metrics.mean([0]).to_text()})]
    ).pool()[:2] == ({"rmse": 0.75}, [])


@pytest.mark.parametrize(
    "text",
    [
        "",
        "median/0/",
        "f1/1/",
        "f1/2/11:1",
        "f1/2/-1:1",
        "f1/2/0:-1",
        f"f1/2/0:{2**41}",
        "f1/2/0",
        "ratio/2/",
        "failed/0/",
    ],
)
def test_invalid_statistics_are_rejected(text):
    assert find_problem(UpdateReport(base="", statistics={"x": text}))


def test_a_report_has_room_for_four_histograms():
    assert not find_problem(UpdateReport(base="", statistics=dict.fromkeys("abcd", "roc_auc/2/")))
    assert "fewer histograms" in find_problem(
        UpdateReport(base="", statistics=dict.fromkeys("abcde", "roc_auc/2/"))
    )


@pytest.mark.parametrize(
    "text",
    [
        "rmse/0/0:-1,1:1",
        "perplexity/0/0:9999,1:1",
        "r2/0/0:1",
        "calibration/0/0:1,3:-1",
        "roc_auc/3/",
    ],
)
def test_nonsense_from_a_worker_has_no_value(text):
    statistic = Statistic.from_text(text)
    statistic.detail()
    assert statistic.value() is None


@pytest.mark.parametrize("name", scored_task.OF_SCORES)
def test_a_message_does_not_reveal_the_order_of_the_records(name):
    labels, logits = np.array([1, 0, 1, 0]), np.array([3.0, -2.0, -1.0, 0.5])
    records = [
        getattr(metrics, name)(labels[[row]], logits[[row]], from_logits=True) for row in range(4)
    ]
    assert sum(records).to_text() == sum(reversed(records)).to_text()
