"""The intervals cover the truth if patients have several rows, and some lesions are missed."""

import pytest

from bench.evaluation.patient_intervals import measure_patient_intervals


@pytest.mark.long
@pytest.mark.parametrize("patients", [10, 30, 100])
def test_the_intervals_that_are_shown_cover_the_truth(patients):
    results = measure_patient_intervals([patients], studies=200)
    coverage = results[f"coverage_{patients}"]
    assert coverage.pop("roc_auc_without_patients") < 70
    assert min(coverage.values()) >= 90
    if patients >= 30:
        assert min(results[f"shown_{patients}"].values()) == 100
