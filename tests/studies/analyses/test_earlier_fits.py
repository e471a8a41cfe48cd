"""What a job takes over from an earlier fit, and who reads its file."""

import json

import pytest

from fedcore.spec.loading.files import load_job, read_job
from fedcore.tasks.errors import InvalidParameterError
from fedcore_studies.analyses.statistics.analysis import TableOne
from fedcore_studies.analyses.validation.analysis import Validation
from support.analyses import analyze
from tests.cli.test_evaluate import trained
from tests.studies.analyses.regression.fitting import fit_tables
from tests.studies.analyses.regression.test_terms import draw_sites


def fit_treatment(**options):
    return fit_tables(draw_sites(), model="logistic", formula="arm ~ age", **options)


@pytest.mark.parametrize(
    ("options", "reason"),
    [({"weights": "w"}, "without weights"), ({"subset": "age > 50"}, "only where age > 50")],
)
def test_a_propensity_for_another_population_is_refused(options, reason):
    propensity = fit_treatment(**options).fit.model_dump_json()
    with pytest.raises(InvalidParameterError, match=reason):
        analyze(TableOne, draw_sites(), by="arm", propensity=propensity)


def test_a_validation_keeps_the_subset_and_warns_of_weights():
    fitted = fit_treatment(subset="age > 50", weights="w")
    result = analyze(Validation, draw_sites(), fit=fitted.fit.model_dump_json())
    assert result.account.used == fitted.account.used
    assert "where age > 50" in result.methods
    assert "unweighted" in result.warnings[-1]


def test_only_a_submission_reads_the_file_that_a_parameter_names(tmp_path):
    (tmp_path / "private.json").write_text("content")
    job = trained({"analysis": "regression"}).model_dump(
        mode="json", by_alias=True, exclude_none=True
    )
    job["spec"]["task"]["parameters"] = {"propensity": "private.json"}
    path = tmp_path / "job.yaml"
    path.write_text(json.dumps(job))
    assert read_job(path).data["spec"]["task"]["parameters"]["propensity"] == "content"
    assert load_job(path).spec.task.parameters["propensity"] == "private.json"
