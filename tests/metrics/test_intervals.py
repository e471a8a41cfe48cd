"""Intervals from sums equal the references' on the records.

``python -m bench intervals`` measures their coverage.
"""

from functools import partial

import numpy as np
import pytest
from scipy import stats
from scipy.special import expit, logit
from sklearn import metrics as reference
from statsmodels.discrete.discrete_model import Logit

from fedcore import metrics
from fedcore.client.metrics import read_evaluation
from fedcore.metrics import gain_interval as bootstrap
from fedcore.metrics.coarse import coarsen
from fedcore.metrics.gain_interval import keeping_samples, paired_difference
from fedcore.metrics.pooling import ClientMetrics, combine, without_histograms
from fedcore.protocol.events import SiteEvaluated
from fedcore.protocol.interval_types import NoInterval
from fedcore.protocol.messages import UpdateReport
from fedcore.reporting.results_by_site import comparison_tables
from fedcore.tasks import Evaluated, Trained
from tests.reference.harness import run_job
from tests.reference.jobs import Faults, Scenario

Z = stats.norm.ppf([0.025, 0.975])
NAMES = ("accuracy", "roc_auc", "brier_score", "calibration_slope", "calibration_intercept")


def draw(seed, size=None):
    random = np.random.default_rng(seed)
    true = random.normal(
        random.uniform(-1.5, 1), random.uniform(0.7, 2), size or random.integers(80, 800)
    )
    return random.binomial(1, expit(true)), true * random.uniform(0.4, 3) + random.normal(0, 0.5)


def in_parts(metric, *arrays, **options):
    return sum(
        metric(*part, **options)
        for part in zip(*(np.split(array, [1, 30]) for array in arrays), strict=True)
    )


def ends(interval):
    return [interval.low, interval.high]


def test_delong_with_ties_equals_proc():
    """In R: i <- 0:59; s <- (i * 7) %% 13; r <- pROC::roc(s + (i * 5) %% 11 > 12, s); c(auc(r),
    var(r)).
    """
    area, variance, scores = 0.9459134615384616, 0.0007866901845797, np.arange(60.0) * 7 % 13
    found = in_parts(
        metrics.roc_auc, scores + np.arange(60) * 5 % 11 > 12, scores, from_logits=True
    ).interval()
    assert ends(found) == pytest.approx(
        expit(logit(area) + Z * variance**0.5 / (area * (1 - area))), abs=1e-12
    )


@pytest.mark.parametrize("seed", range(8))
def test_proportions_and_means_equal_scipy(seed):
    y, logits = draw(seed)
    for metric, hits in (
        (metrics.accuracy, y == (logits > 0)),
        (metrics.recall, logits[y == 1] > 0),
        (metrics.precision, y[logits > 0]),
    ):
        expected = stats.binomtest(hits.sum(), len(hits)).proportion_ci(method="wilson")
        assert ends(in_parts(metric, y, logits, from_logits=True).interval()) == pytest.approx(
            list(expected)
        )
    values = logits[: 10 + 9 * seed]
    expected = list(stats.ttest_1samp(values, 0).confidence_interval())
    assert ends(in_parts(metrics.mean, values).interval()) == pytest.approx(
        expected, abs=3e-4 * stats.sem(values)
    )
    assert in_parts(metrics.brier_score, y, logits, from_logits=True).value() == pytest.approx(
        reference.brier_score_loss(y, expit(logits))
    )


def test_the_interval_of_r2_does_not_depend_on_the_origin():
    targets, errors = np.random.default_rng(0).normal(size=(2, 100))
    near, far = (
        ends(in_parts(metrics.r2, targets + origin, targets + origin + errors / 2).interval())
        for origin in (0, 1e9)
    )
    assert near == pytest.approx(far, abs=1e-6)


@pytest.mark.parametrize("seed", range(25))
def test_calibration_slope_and_intercept_equal_statsmodels(seed):
    y, logits = draw(seed)
    models = {
        metrics.calibration_slope: Logit(y, np.vander(logits, 2)),
        metrics.calibration_intercept: Logit(y, y * 0 + 1, offset=logits),
    }
    for metric, model in models.items():
        fit, statistic = model.fit(disp=False), in_parts(metric, y, logits, from_logits=True)
        assert [statistic.value(), *ends(statistic.interval())] == pytest.approx(
            [fit.params[0], *fit.conf_int()[0]], abs=0.001
        )
        for bins in (2, 4, 16, 128):
            coarse = coarsen(statistic, bins)
            assert len(coarse.entries) <= 3 * bins + 2
            assert coarse.value() in [None, pytest.approx(fit.params[0], abs=fit.bse[0] / 2)]


@pytest.mark.parametrize(
    ("y", "logits"),
    [
        ([0, 1] * 9, [0.3] * 18),
        ([0, 0, 1, 1], [-2.0, -1, 1, 2]),
        ([0, 0, 1, 1], [-2.0, 1, 1, 2]),
        ([1, 1], [0.0, 1]),
        ([], []),
    ],
    ids=["constant", "separated", "almost separated", "one class", "empty"],
)
def test_an_undefined_slope_has_no_value(y, logits):
    assert metrics.calibration_slope(y, logits, from_logits=True).value() is None


@pytest.mark.parametrize(
    ("statistic", "reason"),
    [
        (metrics.accuracy(np.ones((20, 4), int), np.ones((20, 4), int)), NoInterval.DEPENDENT),
        (metrics.ratio(3, 20), NoInterval.ONLY_VALUE),
        (metrics.mean([0.1] * 20), NoInterval.TOO_FEW),
        (metrics.mean(np.arange(20) * 1e60), NoInterval.TOO_FEW),
        (metrics.roc_auc([0, 1] * 10, [0.1, 0.9] * 10, from_logits=False), NoInterval.TOO_FEW),
        (metrics.f1([0, 1, 2], [0, 1, 1], num_classes=3), NoInterval.MACRO_AVERAGE),
    ],
)
def test_a_value_without_a_valid_interval_says_why(statistic, reason):
    evaluation = read_evaluation(Evaluated(20, {"score": statistic}))
    assert evaluation.find_intervals(evaluation.metrics) == {"score": reason}


def test_the_interval_of_a_site_that_keeps_its_histogram_is_not_that_of_a_mean_of_sites():
    statistic = metrics.roc_auc(*draw(0, 100), from_logits=True)
    report = without_histograms(
        UpdateReport(
            base="", **read_evaluation(Evaluated(100, {"auc": statistic})).evaluation_fields()
        )
    )
    site = ClientMetrics.of_evaluation(UpdateReport.model_validate(report.to_wire()))
    assert combine([site]).find_intervals(["auc"]) == {"auc": statistic.interval()}
    assert combine([site, site]).find_intervals(["auc"]) == {"auc": NoInterval.MEAN_OF_SITES}
    assert site.find_intervals(["auc"], noisy=True) == {"auc": NoInterval.NOISY}


@pytest.mark.parametrize(
    "name", ["accuracy", "f1", "roc_auc", "average_precision", "brier_score", "rmse", "r2"]
)
def test_the_bootstrap_equals_resampling_the_records(name, monkeypatch):
    monkeypatch.setattr(bootstrap, "RESAMPLES", 50)
    metric = partial(
        getattr(metrics, name), **{} if name in {"rmse", "r2"} else {"from_logits": True}
    )
    y, first = draw(1, 90)
    second, random = first + draw(2, 90)[1], np.random.default_rng(0)
    with keeping_samples():
        ours, theirs, reordered = (
            in_parts(metric, y, first),
            metric(y, second),
            metric(y[::-1], second[::-1]),
        )
    resamples = [random.integers(90, size=90) for _ in range(50)]
    differences = [
        metric(y[rows], first[rows]).value() - metric(y[rows], second[rows]).value()
        for rows in resamples
    ]
    assert ends(paired_difference(ours, theirs)) == pytest.approx(
        np.quantile(differences, [0.025, 0.975])
    )
    assert (
        paired_difference(ours, reordered)
        == paired_difference(ours, metric(y, second))
        == NoInterval.UNPAIRED
    )
    assert paired_difference(ours, ours) == NoInterval.TOO_FEW


def test_the_interval_of_a_gain_is_reversed_if_lower_is_better():
    event = partial(SiteEvaluated, version=1, site="a", samples=50)
    differences = {"loss": {"low": -0.3, "high": 0.1, "method": "paired bootstrap"}}
    alone = event(model="alone", trained_on="a", metrics={"loss": 0.5}, differences=differences)
    (table,) = comparison_tables(
        [event(model="federated", metrics={"loss": 0.4}), alone], None, None
    )
    assert table.rows[0][-1] == "+0.100 (-0.100 to 0.300)"


class Scored:
    def __init__(self, context):
        self.data = draw(context.index, 100)
        self.independent = context.parameters.get("repeats") != str(context.index)

    def samples(self):
        return 100

    eval_samples = samples

    def initial_weights(self, seed):
        return {"w": np.zeros(1)}

    def train(self, weights, work):
        return Trained({"w": weights["w"] + 1}, 100)

    def evaluate(self, weights):
        return Evaluated(
            100,
            {name: getattr(metrics, name)(*self.data, from_logits=True) for name in NAMES},
            independent=self.independent,
        )


@pytest.mark.long
@pytest.mark.parametrize("repeats", ["", "1"])
@pytest.mark.parametrize(
    "options", [{"security.secureAggregation.mode": "required"}, {"simulation.clients": 3}], ids=str
)
def test_a_restarted_job_has_the_intervals_of_the_pooled_records_unless_one_site_repeats_people(
    options, repeats, tmp_path
):
    job = {
        "rounds": 1,
        "task.entrypoint": f"{__name__}:Scored",
        "task.parameters": {"repeats": repeats},
        "workers.replicas": 3,
    }
    summary = run_job(
        Scenario(0, job | options, Faults(coordinator_crashes={10})), tmp_path
    ).summary
    assert summary["coordinator_restarts"] == 1
    for name in NAMES:
        expected = getattr(metrics, name)(
            *np.hstack([draw(index, 100) for index in range(3)]), from_logits=True
        ).interval()
        assert summary["metrics_intervals"][name] == (
            NoInterval.DEPENDENT if repeats else pytest.approx(expected.model_dump())
        )
