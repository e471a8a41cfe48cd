"""Diagnostics, subsets, predictions and evaluations of regressions.
tests/examples/test_against_r.py compares many more with R.
"""

import json
from dataclasses import replace
from xml.etree import ElementTree as ET

import numpy as np
import polars as pl
import pytest
from lifelines.utils import concordance_index
from polars.testing import assert_frame_equal
from sklearn.metrics import brier_score_loss, log_loss, roc_auc_score

from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.analyses.regression import strategy
from fedcore.analyses.regression.evaluation import RegressionEvaluator
from fedcore.analyses.regression.features import predict
from fedcore.analyses.regression.site import RegressionTask
from fedcore.analyses.regression.sums_after_fit import blank_sums, plan_rounds
from fedcore.privacy.secure_aggregation.encoding import UploadFormat
from fedcore.protocol.messages import FixedPointEncoding
from fedcore.strategy import StrategyError, run_in_process
from fedcore.tasks import Context, DatasetRules, DeclinedError
from fedcore.tasks.errors import InvalidParameterError, TaskRefusedError
from tests.analyses.regression.against_r.cases import SAMPLE, draw_case
from tests.analyses.regression.against_r.comparison import FIGURES, compare, fit_case

ROWS = draw_case(0).pooled.drop_nulls().with_columns(site=pl.col("id") % 3)
AT_FIRST = pl.col("site") == 0
COX = {"model": "cox", "formula": "Surv(days, sick) ~ x + ward"}
LOGISTIC = {"model": "logistic", "formula": 'sick ~ x + ward + I(sex == "m")'}


def fit(table=ROWS, own=None, folder=None, **parameters):
    """With a folder, the sites have policies."""
    tasks = [
        RegressionTask(
            part,
            Context(
                0,
                1,
                0,
                parameters,
                dataset=folder
                and DatasetRules(person="id", secret_file=folder / f"secrets/{index}"),
            ),
        )
        for index, part in enumerate(table.partition_by("site"))
    ]
    return run_in_process(strategy, tasks, parameters=own, task_parameters=parameters)


def read(run, name):
    return pl.read_csv(run.files[f"{name}.csv"])


def predictions(run, table=ROWS, **options):
    return predict(
        json.loads(run.weights["description"].tobytes()),
        run.weights["coefficients"],
        table,
        **options,
    )


def evaluate(weights, table=ROWS, rules=None, **parameters):
    return RegressionEvaluator(table, Context(0, 0, 0, parameters, dataset=rules)).evaluate(weights)


def recode(column, old, new):
    return ROWS.with_columns(
        pl.when(AT_FIRST).then(pl.col(column).replace(old, new)).otherwise(column)
    )


@pytest.mark.slow
@pytest.mark.parametrize("seed", SAMPLE)
def test_a_sample_of_random_formulas_equals_r(seed):
    case = draw_case(seed)
    compare(case, *fit_case(case), json.loads(FIGURES.read_text())[str(seed)])


def test_another_spelling_is_refused_unless_the_formula_names_it():
    table = recode("status", "died", "Died")
    with pytest.raises(DeclinedError, match='another spelling of "died" in the column status'):
        fit(table, model="logistic", formula='status == "died" ~ x')
    merged = fit(table, model="logistic", formula='status %in% c("died", "Died") ~ x')
    assert (
        merged.files["coefficients.csv"]
        == fit(model="logistic", formula='status == "died" ~ x').files["coefficients.csv"]
    )
    assert "warnings.csv" not in merged.files


@pytest.mark.parametrize(
    ("code", "parameters", "warning"),
    [
        (
            "dead",
            {"formula": 'status == "died" ~ x'},
            'status == "died" is never true at 1 of 3 sites',
        ),
        (
            "dead",
            {"formula": 'sick ~ I(x > 0 | status == "died")'},
            'status == "died" is never true at 1 of 3 sites',
        ),
        (
            "dead",
            {"formula": "sick ~ x", "subset": 'status != "died"'},
            'status != "died" is always true at 1 of 3 sites',
        ),
        ("Died", {"formula": "sick ~ status"}, "status has the categories 'Died' and 'died'"),
    ],
)
def test_a_site_with_other_codes_causes_a_warning(code, parameters, warning):
    run = fit(recode("status", "died", code), model="logistic", **parameters)
    assert warning in run.message
    assert warning in read(run, "warnings").item()


def test_a_cox_model_says_that_it_is_stratified():
    run = fit(model="cox", formula="Surv(days, sick) ~ x + strata(sex)")
    assert "stratified by site and sex" in run.message
    assert all(b"site and sex" in content for content in run.files.values())


def read_numbers_at_risk(svg):
    """Return the times on the axis of a survival plot, and for each group the numbers
    below them.
    """
    lines = {}
    for text in ET.fromstring(svg):
        if text.get("text-anchor") == "middle":
            lines.setdefault(text.get("y"), []).append(text.text)
    _axis_label, times, *groups = lines.values()
    return [float(time) for time in times], [[int(number) for number in group] for group in groups]


@pytest.mark.parametrize("seed", range(12))
def test_the_numbers_at_risk_count_those_who_are_followed_at_least_until_that_time(seed):
    random = np.random.default_rng(seed)
    # Whole or tenth days give many ties, at 0 and at the ends of bins too. Follow-up ends before or
    # after maxTime.
    ticks_per_day = random.choice([1, 10])
    days = random.integers(0, random.choice([25, 60]), 200) / ticks_per_day
    table = pl.DataFrame(
        {
            "days": days,
            "died": random.integers(0, 2, 200),
            "arm": random.choice(["a", "b"], 200),
            "site": [0, 1] * 100,
        }
    )
    width = random.choice([1, 3, 5, 7]) / ticks_per_day
    run = fit(
        table,
        model="kaplan-meier",
        formula="Surv(days, died) ~ arm",
        binWidth=str(width),
        maxTime=str(40 / ticks_per_day),
    )

    def count_followed(arm, times):
        return [sum(day >= time for day in table.filter(arm=arm)["days"]) for time in times]

    times, shown = read_numbers_at_risk(run.files["survival_curves.svg"])
    assert len(times) > 2
    assert shown == [count_followed("a", times), count_followed("b", times)]
    curve = read(run, "survival").filter(group="arm[b]")
    assert curve["at_risk_at_end"].to_list() == count_followed("b", curve["time"])


def test_overdispersion_causes_a_warning_unless_the_errors_are_robust():
    assert (
        "Warning"
        not in fit(model="poisson", formula="visits ~ x + age + ward + offset(log(years))").message
    )
    assert "overdispersed" in fit(model="poisson", formula="days ~ x").message
    assert (
        "Warning" not in fit(model="poisson", formula="days ~ x", standardErrors="robust").message
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "outcome"), [("linear", "level"), ("poisson", "visits"), ("cox", "Surv(days, sick)")]
)
def test_heterogeneity_compares_the_sites_that_can_estimate_a_coefficient(model, outcome):
    table, job = (
        recode("ward", "burns", "medical"),
        {"model": model, "formula": f"{outcome} ~ x + ward"},
    )
    own = [
        read(fit(part, **job), "coefficients").with_columns(site=part["site"][0])
        for part in table.partition_by("site")
    ]
    # The first site lacks the reference.
    comparable = pl.concat(own).filter(~AT_FIRST | (pl.col("term") == "x"))
    for term, sites, q, *_ in read(fit(table, heterogeneity="true", **job), "heterogeneity").rows():
        estimates, errors = (
            comparable.filter(term=term).select("coefficient", "std_error").to_numpy().T
        )
        assert sites == len(estimates)
        assert q == pytest.approx(
            (((estimates - np.average(estimates, weights=errors**-2)) / errors) ** 2).sum(),
            abs=1e-8,
        )


@pytest.mark.slow
@pytest.mark.parametrize("job", [COX, LOGISTIC, LOGISTIC | {"model": "poisson"}])
@pytest.mark.parametrize(
    "spared", [AT_FIRST, AT_FIRST & (pl.col("ward") == "medical")], ids=["no events", "separation"]
)
def test_heterogeneity_leaves_out_a_site_without_estimates(job, spared):
    run = fit(ROWS.with_columns(pl.col("sick") * ~spared), heterogeneity="true", **job)
    assert set(read(run, "heterogeneity")["sites"]) == {2}
    assert "leaves out 1 site" in run.message


@pytest.mark.slow
@pytest.mark.parametrize("job", [COX, LOGISTIC | {"model": "poisson"}])
def test_sites_with_policies_give_the_same_diagnostics(job, tmp_path):
    job = job | {"standardErrors": "clustered", "heterogeneity": "true"}
    plain, guarded = fit(person="id", **job), fit(folder=tmp_path, **job)
    assert set(plain.files) == set(guarded.files)
    for name in {name.removesuffix(".csv") for name in plain.files} - {"fit", "forest_plot.svg"}:
        np.testing.assert_allclose(
            *(read(run, name).select(pl.col(pl.Float64)) for run in (plain, guarded)), atol=1e-8
        )


def test_diagnostics_that_need_several_rounds_are_the_same(monkeypatch):
    job = COX | {"standardErrors": "robust", "heterogeneity": "true"}
    together = fit(**job)
    monkeypatch.setattr("fedcore.analyses.regression.sums_after_fit._MAX_VALUES", 0)
    apart = fit(**job)
    assert (apart.files, apart.rounds) == (together.files, together.rounds + 3)


@pytest.mark.parametrize(("size", "rounds"), [(80, 1), (100, 2), (150, 4)])
def test_secure_aggregation_adds_all_diagnostics_exactly(size, rounds):
    plan = plan_rounds(["score_products", "time_trend", "time_curvature", "own_fit"], size)
    assert len(plan) == rounds
    for names in plan:
        reply = WeightsFile.encode(
            {key: blank for name in names for key, blank in blank_sums(name, size).items()}
        )
        assert UploadFormat(reply.layout, FixedPointEncoding()).scales == 0


@pytest.mark.parametrize(
    ("parameters", "message"),
    [
        ({"standardErrors": "clustered"}, "set person in the task's parameters"),
        (
            {
                "standardErrors": "clustered",
                "person": "id",
                "table": recode("id", ROWS.filter(AT_FIRST)["id"][0], None),
            },
            "a person in every",
        ),
        ({"person": "name"}, 'no person column "name"'),
        ({"standardErrors": "robust", "own": {"ridge": "1"}}, "remove ridge"),
        ({"subset": "age"}, "must be true or false"),
        ({"subset": "age > 200"}, "no complete row is in the subset"),
        ({"subset": "age = 2"}, "found '='"),
        ({"formula": "sick ~ admitted"}, "admitted is a date"),
        ({"formula": "sick ~ I(admitted > 2020)"}, "misuses a date"),
        ({"formula": "sick ~ stage %in% c(2, 9)"}, "only be used inside I"),
        ({"formula": 'sick == "yes" ~ x'}, "mixes text and numbers"),
        ({"formula": "sick ~ x:age + x:ward"}, "x:ward is ambiguous without the term x"),
    ],
)
def test_an_option_that_cannot_take_effect_is_refused(parameters, message):
    with pytest.raises((DeclinedError, InvalidParameterError, StrategyError), match=message):
        fit(**LOGISTIC | parameters)


def test_a_subset_can_leave_out_rows_in_which_the_formula_is_undefined():
    job = {"model": "linear", "formula": "level ~ log(x)"}
    run = fit(subset="x > 0", **job)
    assert (
        run.files["coefficients.csv"]
        == fit(ROWS.filter(pl.col("x") > 0), **job).files["coefficients.csv"]
    )
    assert ("complete rows outside the subset", str((ROWS["x"] <= 0).sum())) in read(
        run, "fit"
    ).rows()


def test_an_evaluation_has_the_metrics_of_the_predictions(tmp_path):
    run, table = (
        fit(ROWS.filter(~AT_FIRST), **LOGISTIC),
        ROWS.filter(AT_FIRST & (pl.col("ward") != "burns")),
    )
    for rules in None, DatasetRules(secret_file=tmp_path / "secrets/stays"):
        found = evaluate(run.weights, table, rules, **LOGISTIC).metrics
        for name, score, tolerance in (
            ("loss", log_loss, 1e-9),
            ("brier_score", brier_score_loss, 1e-9),
            ("roc_auc", roc_auc_score, 2e-3),
        ):
            assert found[name] == pytest.approx(
                score(table["sick"], predictions(run, table)), abs=tolerance
            )
    assert not evaluate(run.weights, person="id", **LOGISTIC).independent


@pytest.mark.parametrize("model", ["linear", "poisson"])
def test_an_evaluation_includes_the_offset(model):
    run = fit(**(job := {"model": model, "formula": "visits ~ x + offset(log(years))"}))
    assert evaluate(run.weights, **job).metrics["rmse"] == pytest.approx(
        ((ROWS["visits"] - predictions(run)) ** 2).mean() ** 0.5
    )


@pytest.mark.parametrize("terms", ["x + ward", "ward"])
def test_the_concordance_equals_lifelines(terms, tmp_path):
    run = fit(**(job := COX | {"formula": f"Surv(days, sick) ~ {terms}"}))
    found = evaluate(
        run.weights, rules=DatasetRules(secret_file=tmp_path / "secrets/stays"), **job
    ).metrics["concordance"]
    assert found == pytest.approx(
        concordance_index(ROWS["days"], -predictions(run).round(12), ROWS["sick"])
    )


def test_a_table_that_does_not_fit_the_model_is_refused():
    run, table = fit(**LOGISTIC), recode("ward", "burns", "eyes")
    for wrong, message in (
        (table, 'ward.*"eyes"'),
        (ROWS.drop("x"), "no column x"),
        (recode("sex", "m", "M"), "another spelling"),
    ):
        with pytest.raises(ValueError, match=message):
            predictions(run, wrong)
        with pytest.raises(TaskRefusedError, match=message) as refusal:
            evaluate(run.weights, wrong, **LOGISTIC)
        assert "eyes" not in refusal.value.message
    with pytest.raises(TaskRefusedError, match='no row has a text value that sex == "m" names'):
        evaluate(run.weights, recode("sex", "m", "male").filter(AT_FIRST), **LOGISTIC)
    is_known = table["ward"] != "eyes"
    assert np.isfinite(predictions(run, table, allow_unknown=True)).tolist() == is_known.to_list()
    found = evaluate(run.weights, table, unknownCategories="missing", **LOGISTIC)
    assert found.metrics == evaluate(run.weights, table.filter(is_known), **LOGISTIC).metrics


@pytest.mark.parametrize(
    "job", [LOGISTIC | {"formula": "code == 2 ~ x"}, COX | {"formula": "Surv(days, code == 2) ~ x"}]
)
def test_no_option_lets_other_codes_of_the_outcome_count_as_non_events(job):
    table = ROWS.with_columns(code=pl.col("sick") + 1)
    with pytest.raises(TaskRefusedError, match="code == 2 is the same in all rows"):
        evaluate(
            fit(table, **job).weights,
            table.with_columns(code="sick"),
            unknownCategories="missing",
            **job,
        )


def test_a_site_evaluates_only_the_approved_formula_within_its_thresholds(tmp_path):
    weights, rules = fit(**LOGISTIC).weights, DatasetRules(secret_file=tmp_path / "secrets/stays")
    forged = weights["description"].tobytes().replace(b'["column", "x"]', b'["column", "age"]')
    assert b"age" in forged
    found = evaluate(
        weights | {"description": np.frombuffer(forged, np.uint8)}, ROWS, rules, **LOGISTIC
    )
    assert found.metrics == evaluate(weights, ROWS, rules, **LOGISTIC).metrics
    for model, own, message in [
        (fit(**COX).weights, rules, "not those of a regression with the job's"),
        (weights | {"coefficients": weights["coefficients"] * 1e5}, rules, "too steep"),
        (weights, replace(rules, min_count=1000), "minCount"),
        (weights, replace(rules, columns=("sick",)), "not offered"),
    ]:
        with pytest.raises(TaskRefusedError, match=message):
            evaluate(model, ROWS, own, **LOGISTIC)


@pytest.mark.slow
@pytest.mark.parametrize("has_policy", [False, True])
@pytest.mark.parametrize(
    "job",
    [
        LOGISTIC | {"standardErrors": "clustered", "heterogeneity": "true"},
        {"model": "linear", "formula": "days ~ x * ward", "standardErrors": "robust"},
        {"model": "poisson", "formula": "sick ~ x + ward"},
        COX | {"standardErrors": "clustered"},
        {"model": "cox", "formula": "Surv(I((days > 100) + 1), sick) ~ x + strata(sex)"},
    ],
    ids=["logistic", "linear", "poisson", "cox", "cox-with-many-ties"],
)
def test_the_size_of_the_blocks_of_rows_changes_only_the_rounding(
    job, has_policy, monkeypatch, tmp_path
):
    whole = fit(folder=tmp_path if has_policy else None, person="id", **job)
    monkeypatch.setattr("fedcore.analyses.regression.blocks.BLOCK_ROWS", 7)
    in_blocks = fit(folder=tmp_path if has_policy else None, person="id", **job)
    for name in "coefficients", "covariance":
        np.testing.assert_allclose(
            in_blocks.weights[name],
            whole.weights[name],
            rtol=1e-12,
            atol=1e-12 * np.abs(whole.weights[name]).max(),
        )
    assert in_blocks.files.keys() == whole.files.keys()
    for name in {"heterogeneity.csv", "proportional_hazards.csv"} & whole.files.keys():
        assert_frame_equal(
            pl.read_csv(in_blocks.files[name]), pl.read_csv(whole.files[name]), rel_tol=1e-8
        )
