"""Noisy validation metrics."""

import numpy as np
import pytest
from pydantic import ValidationError
from sklearn.metrics import roc_auc_score

from fedcore.metrics.pooling import combine
from fedcore.privacy import metrics
from fedcore.privacy.metrics import as_evaluation, noisy_metrics
from fedcore.spec import Spec
from support.noise import RecordedNoise

RANGES = {"accuracy": (0.0, 1.0), "loss": (-1.0, 5.0)}


@pytest.fixture(autouse=True)
def noise(monkeypatch):
    monkeypatch.setattr(metrics, "add_noise", RecordedNoise())
    return metrics.add_noise


def test_values_are_clipped_and_missing_ones_left_out():
    values = {
        "accuracy": np.tile([1, 0, 1, np.nan], 100),
        "loss": np.tile([np.inf, 9, -3, 1], 100),
        "age": np.ones(400),
    }
    assert noisy_metrics(values, None, RANGES, 0.0) == pytest.approx(
        {"accuracy": 2 / 3, "loss": 2.5}, abs=1e-4
    )


def test_a_patient_with_300_rows_counts_once_and_moves_the_sums_by_at_most_the_clip(noise):
    patients, values = np.array([0, 1, *[2] * 300]), np.array([0, np.nan, *[1e9] * 300])
    noisy_metrics(dict.fromkeys(RANGES, values[:2]), patients[:2], RANGES, 0.0)
    without = noise.total
    assert noisy_metrics(dict.fromkeys(RANGES, values), patients, RANGES, 0.0) == pytest.approx(
        {"accuracy": 0.5, "loss": 2.5}, abs=0.002
    )  # the lattice
    assert np.linalg.norm(noise.total - without) == noise.clip


def test_the_noise_is_as_large_as_charged():
    found = [
        noisy_metrics({"accuracy": np.tile([0, 1], 500)}, None, RANGES, 10.0)["accuracy"]
        for _ in range(1000)
    ]
    assert (np.mean(found), np.std(found)) == (
        pytest.approx(0.5, abs=0.001),
        pytest.approx(0.5 * 10 * 2 / 1000, rel=0.06),
    )


@pytest.mark.integration
@pytest.mark.parametrize("value", [-1.0, 5.0])
def test_the_mean_over_many_workers_is_unbiased_at_the_ends_of_the_range(value, monkeypatch):
    random = np.random.default_rng(0)
    monkeypatch.setattr(
        metrics,
        "add_noise",
        lambda sums, clip, noise: sums + random.normal(0, clip * noise, sums.shape),
    )
    found = [
        noisy_metrics({"loss": np.full(130, value)}, None, RANGES, 8.0).get("loss", np.nan)
        for _ in range(10_000)
    ]
    # Clipping would add 0.2, and a plain ratio 0.05.
    assert np.nanmean(found) == pytest.approx(value, abs=0.02)


def test_a_metric_that_would_be_mostly_noise_is_withheld():
    assert noisy_metrics({"accuracy": np.ones(10)}, None, RANGES, 10.0) == {}


@pytest.mark.parametrize(
    ("privacy", "said"),
    [
        ({"metrics": [{"name": "loss", "min": 5, "max": 5}]}, "5 is not above min"),
        ({"metrics": [{"name": "loss", "max": 5}] * 2}, "a name appears twice"),
        (
            {"metrics": [{"name": "loss", "max": 5}], "unit": "client"},
            "only the coordinator adds noise",
        ),
        ({"revealMetrics": True}, "use privacy.metrics instead"),
    ],
)
def test_metrics_that_cannot_be_protected_are_refused(privacy, said):
    with pytest.raises(ValidationError, match=said):
        Spec.model_validate(
            {
                "task": {"entrypoint": "a:b"},
                "rounds": 1,
                "workers": {"replicas": 1},
                "privacy": {"epsilon": 1, **privacy},
            }
        )


def scored(records, seed=0):
    generator = np.random.default_rng(seed)
    labels = generator.random(records) < 0.3
    return np.column_stack([labels, generator.normal(size=records) + 1.2 * labels - 1])


@pytest.mark.parametrize(
    "added",
    [[[1, 0.5]] * 300, [[1, np.inf], [0, -np.inf], [1, np.nan], [7, 0]] * 75],
    ids=["one bin", "odd values"],
)
def test_a_patient_moves_the_histogram_of_the_auc_by_at_most_the_clip(noise, added):
    pairs, patients, ranges = (
        np.vstack([scored(2), added]),
        np.array([0, 1, *[2] * 300]),
        {"roc_auc": (0, 1), "loss": (0, 1)},
    )
    noisy_metrics({"roc_auc": pairs[:2]}, patients[:2], ranges, 0.0)
    without = noise.total
    noisy_metrics(
        {"roc_auc": pairs, "loss": np.append([np.nan] * 2, np.ones(300))}, patients, ranges, 0.0
    )
    assert 0.8 * noise.clip < np.linalg.norm(noise.total - without) <= noise.clip * (1 + 1e-12)


def test_noisy_histograms_are_pooled_and_withheld_where_they_are_mostly_noise():
    sites = [scored(records, seed) for seed, records in enumerate((40, 20_000, 9_000))]
    evaluations = [
        as_evaluation(len(pairs), noisy_metrics({"roc_auc": pairs}, None, {"roc_auc": (0, 1)}, 5.0))
        for pairs in sites
    ]
    assert ["roc_auc" in one.metrics for one in evaluations] == [False, True, True]
    exact, pooled = roc_auc_score(*np.vstack(sites).T), combine(evaluations).pool()
    assert pooled.pooled == ["roc_auc"]
    assert 1e-9 < abs(pooled.values["roc_auc"] - exact) < 0.03
