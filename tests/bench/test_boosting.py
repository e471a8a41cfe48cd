"""The benchmark of boosting, at its full size."""

import pytest


@pytest.mark.linux
@pytest.mark.long
@pytest.mark.studies
def test_fifty_trees_of_a_job_with_processes_equal_those_of_xgboost():
    from bench.analyses.boosting import measure_boosting  # XGBoost is installed only on Linux

    figures = measure_boosting("binary", 20_000, 50)
    assert figures["binned_largest_difference"] < 1e-4
    assert figures["same_bytes_with_secure_aggregation"]
    assert figures["raw_test_score"]["federated"] == pytest.approx(
        figures["raw_test_score"]["xgboost_pooled"], abs=0.005
    )
