"""The tables that a `fedcore_studies.Study` returns. tests/examples/test_trial_in_r.py runs R."""

import pandas as pd
import pytest

from fedcore_studies.analyses.base.result import AnalysisResult, ResultTable
from fedcore_studies.jobs.study.results import StudyFit


# pandas 2 gives this warning only in its preview of pandas 3.
@pytest.mark.filterwarnings("ignore:Dtype inference on a pandas object:FutureWarning")
def test_text_has_the_dtype_that_reticulate_converts(tmp_path):
    table = ResultTable(title="Coefficients", head=["term", "coefficient"], rows=[["age", 0.5]])
    fit = StudyFit(tmp_path, AnalysisResult(title="", methods="", tables={"coefficients": table}))

    with pd.option_context("future.infer_string", True):  # the default since pandas 3
        frame, coefficients = fit.to_pandas(), fit.params

    assert frame.dtypes.tolist() == [object, float]
    assert frame.columns.dtype == object
    assert coefficients.index.dtype == object
