"""Only the organizer has a regression's covariance and its sums of products."""

import re

import numpy as np
import pandas as pd
import pytest

from fedcore.protocol.run_files import MODEL
from fedcore.reporting.strategy_files import result_files
from fedcore_studies.analyses.prediction.export import export_model
from fedcore_studies.analyses.study_report.results import read_result
from fedcore_studies.jobs.study.results import StudyFit
from support.received import run_and_record

ROWS = 120
RANDOM = np.random.default_rng(0)
TABLE = pd.DataFrame(
    {
        "days": RANDOM.exponential(100, ROWS),
        "died": RANDOM.integers(2, size=ROWS),
        "chol": RANDOM.normal(220, 40, ROWS),
        # Only the first person is both surgical and rural.
        "surgical": [1, 0, 0] * 40,
        "rural": [1, 1, 0] + [0, 1, 0] * 39,
    }
)
TERMS = "surgical * chol + rural"
LINEAR = {"model": "linear", "formula": f"days ~ {TERMS}"}


def run(folder, parameters):
    """Return the organizer's fit, and what the sites have received."""
    codebook = {"variables": {name: {} for name in TABLE}}
    received = run_and_record(folder, "regression", [TABLE[:60], TABLE[60:]], codebook, parameters)
    return StudyFit(received.run_dir, read_result(received.run_dir)), received


def test_one_fit_gives_the_organizer_the_value_of_a_person(tmp_path):
    fit, _ = run(tmp_path, LINEAR)
    terms = fit.params.index
    inverse = np.linalg.inv(fit.cov_params())
    products = pd.DataFrame(inverse * ROWS / inverse[0, 0], terms, terms)
    assert products.loc["surgical:chol", "rural"] == pytest.approx(TABLE.chol[0])


@pytest.mark.integration
@pytest.mark.parametrize(
    "parameters",
    [
        LINEAR,
        {"model": "logistic", "formula": f"died ~ {TERMS}", "standardErrors": "robust"},
        {"model": "cox", "formula": f"Surv(days, died) ~ {TERMS}", "times": "50"},
    ],
    ids=lambda parameters: parameters["model"],
)
def test_nothing_that_is_shared_has_a_covariance_or_a_sum_of_products(tmp_path, parameters):
    fit, received = run(tmp_path, parameters)
    export_model(fit.run_dir / MODEL, tmp_path / "export")

    # Collect all numbers in the requests, the model, the results, the export, and the files that
    # reports are made from.
    paths = [*result_files(fit.run_dir), *(tmp_path / "export").glob("*.*")]
    tensors = [tensor for download in received.downloads for tensor in download.values()]
    texts = [*received.files.values(), *(path.read_bytes() for path in paths)]
    texts += [tensor.tobytes() for tensor in tensors if tensor.dtype == np.uint8]
    written = re.findall(rb"-?\d+\.\d+(?:e-?\d+)?", b" ".join(texts))
    numbers = np.concatenate([list(map(float, written)), *map(np.ravel, tensors)])

    def find(values):
        return [value for value in values if np.isclose(numbers, value, 1e-9, 0).any()]

    products = TABLE.surgical * TABLE.chol
    assert find(fit.bse) == list(fit.bse)
    assert find(fit.cov_params().to_numpy().ravel()) == []
    assert find([products.sum(), products.mean(), TABLE.chol[0]]) == []


def test_a_penalized_fit_has_no_covariance(tmp_path):
    fit, _ = run(tmp_path, LINEAR | {"ridge": "1"})
    with pytest.raises(KeyError, match="ridge"):
        fit.cov_params()
