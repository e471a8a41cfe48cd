"""Diagnostics, subsets, predictions and evaluations of regressions.
tests/examples/test_against_r.py compares many more with R.
"""

import json

import numpy as np
import polars as pl
import pytest
from lifelines.utils import concordance_index
from polars.testing import assert_frame_equal
from sklearn.metrics import brier_score_loss, roc_auc_score

from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.privacy.secure_aggregation.encoding import UploadFormat
from fedcore.protocol.messages import FixedPointEncoding
from fedcore.strategy import StrategyError
from fedcore.tasks import DatasetRules, DeclinedError
from fedcore.tasks.errors import InvalidParameterError, TaskRefusedError
from fedcore_studies.analyses.cohort.mapping import map_table
from fedcore_studies.analyses.curves import SurvivalCurves
from fedcore_studies.analyses.regression.diagnostics import blank_sums, plan_rounds
from fedcore_studies.analyses.regression.prediction import predict
from fedcore_studies.analyses.validation.analysis import Validation
from support.analyses import analyze
from tests.studies.analyses.regression.against_r.cases import SAMPLE, draw_case
from tests.studies.analyses.regression.against_r.comparison import FIGURES, compare, fit_case
from tests.studies.analyses.regression.fitting import draft, fit_tables, read_estimates, read_result

pytestmark = pytest.mark.integration

ROWS = draw_case(0).pooled.drop_nulls().with_columns(site=pl.col("id") % 3)
AT_FIRST = pl.col("site") == 0
COX = {"model": "cox", "formula": "Surv(days, sick) ~ x + ward"}
LOGISTIC = {"model": "logistic", "formula": 'sick ~ x + ward + I(sex == "m")'}


def fit(table=ROWS, **parameters):
    return fit_tables(table.partition_by("site"), **parameters)


def warnings(result):
    return "\n".join(result.warnings)


def predictions(result, table=ROWS):
    description = json.loads(result.model["description"].tobytes())
    mapped = map_table(table, draft([table], "").variables, {})
    return predict(description, result.model["coefficients"], mapped)


def evaluate(run, table=ROWS, rules=None, **parameters):
    codebook = draft([ROWS, table], "", parameters.get("person"))
    result = analyze(
        Validation, [table], codebook, rules, fit=run.fit.model_dump_json(), **parameters
    )
    return {row[2]: row[3:] for row in result.tables["performance"].rows}


def recode(column, old, new):
    return ROWS.with_columns(
        pl.when(AT_FIRST).then(pl.col(column).replace(old, new)).otherwise(column)
    )


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(seed, marks=[pytest.mark.long] if index % 3 else [])
        for index, seed in enumerate(SAMPLE)
    ],
)
def test_a_sample_of_random_formulas_equals_r(seed):
    case = draw_case(seed)
    compare(case, fit_case(case), json.loads(FIGURES.read_text())[str(seed)])


@pytest.mark.parametrize(
    ("code", "parameters", "warning"),
    [
        (
            "dead",
            {"formula": 'status == "died" ~ x'},
            'at 1 of 3 sites, status == "died" is never true',
        ),
        (
            "dead",
            {"formula": 'sick ~ I(x > 0 | status == "died")'},
            'at 1 of 3 sites, status == "died" is never true',
        ),
        (
            "dead",
            {"formula": "sick ~ x", "subset": 'status != "died"'},
            'at 1 of 3 sites, status != "died" is always true',
        ),
    ],
)
def test_a_site_with_other_codes_causes_a_warning(code, parameters, warning):
    run = fit(recode("status", "died", code), model="logistic", **parameters)
    assert warning in warnings(run)


def test_a_cox_model_says_that_it_is_stratified():
    run = fit(model="cox", formula="Surv(days, sick) ~ x + strata(sex)")
    assert "stratified by site and sex" in run.title
    assert "stratified by site and sex" in run.methods


@pytest.mark.parametrize("seed", range(6))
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
        formula="Surv(days, died) ~ arm",
        binWidth=str(width),
        maxTime=str(40 / ticks_per_day),
    )

    def count_followed(arm, times):
        return [sum(day >= time for day in table.filter(arm=arm)["days"]) for time in times]

    _, below = SurvivalCurves(run.parameters).draw(run)["survival_curves"].axes
    times = below.get_xticks()
    shown = [int(text.get_text()) for text in below.texts]
    assert len(times) > 2
    assert shown == count_followed("a", times) + count_followed("b", times)
    curve = read_result(run, "survival").filter(group="arm: b")
    assert curve["at_risk_at_end"].to_list() == count_followed("b", curve["time"])


def test_overdispersion_causes_a_warning_unless_the_errors_are_robust():
    assert not fit(model="poisson", formula="visits ~ x + age + ward + offset(log(years))").warnings
    assert "overdispersed" in warnings(fit(model="poisson", formula="days ~ x"))
    assert not fit(model="poisson", formula="days ~ x", standardErrors="robust").warnings


@pytest.mark.long
@pytest.mark.parametrize(
    ("model", "outcome"), [("linear", "level"), ("poisson", "visits"), ("cox", "Surv(days, sick)")]
)
def test_heterogeneity_compares_the_sites_that_can_estimate_a_coefficient(model, outcome):
    table, job = (
        recode("ward", "burns", "medical"),
        {"model": model, "formula": f"{outcome} ~ x + ward"},
    )
    own = [
        read_result(fit(part, **job), "coefficients").with_columns(site=part["site"][0])
        for part in table.partition_by("site")
    ]
    # The first site lacks the reference.
    comparable = pl.concat(own).filter(~AT_FIRST | (pl.col("term") == "x"))
    for term, sites, q, *_ in read_result(
        fit(table, heterogeneity="true", **job), "heterogeneity"
    ).rows():
        estimates, errors = (
            comparable.filter(term=term).select("coefficient", "std_error").to_numpy().T
        )
        assert sites == len(estimates)
        assert q == pytest.approx(
            (((estimates - np.average(estimates, weights=errors**-2)) / errors) ** 2).sum(),
            abs=1e-8,
        )


@pytest.mark.long
@pytest.mark.parametrize("job", [COX, LOGISTIC, LOGISTIC | {"model": "poisson"}])
@pytest.mark.parametrize(
    "spared", [AT_FIRST, AT_FIRST & (pl.col("ward") == "medical")], ids=["no events", "separation"]
)
def test_heterogeneity_leaves_out_a_site_without_estimates(job, spared):
    run = fit(ROWS.with_columns(pl.col("sick") * ~spared), heterogeneity="true", **job)
    assert set(read_result(run, "heterogeneity")["sites"]) == {2}
    assert "leaves out 1 site" in warnings(run)


@pytest.mark.long
@pytest.mark.parametrize("job", [COX, LOGISTIC | {"model": "poisson"}])
def test_sites_with_policies_give_the_same_diagnostics(job):
    job = job | {"standardErrors": "clustered", "heterogeneity": "true"}
    plain, guarded = fit(person="id", **job), fit(rules=DatasetRules(person="id"), **job)
    assert set(plain.tables) == set(guarded.tables)
    for name in plain.tables.keys() - {"fit"}:
        np.testing.assert_allclose(
            *(read_result(run, name).select(pl.col(pl.Float64)) for run in (plain, guarded)),
            atol=1e-8,
        )


def test_diagnostics_that_need_several_rounds_are_the_same(monkeypatch):
    job = COX | {"standardErrors": "robust", "heterogeneity": "true"}
    together = fit(**job)
    monkeypatch.setattr("fedcore_studies.analyses.regression.diagnostics._MAX_VALUES", 0)
    assert fit(**job).tables == together.tables


@pytest.mark.parametrize(("size", "rounds"), [(80, 1), (100, 2), (150, 4)])
def test_secure_aggregation_adds_all_diagnostics_exactly(size, rounds):
    plan = plan_rounds(["score_products", "time_trend", "time_curvature", "own_fit"], size)
    assert len(plan) == rounds
    for names in plan:
        reply = WeightsFile.encode(blank_sums(names, size))
        assert UploadFormat(reply.layout, FixedPointEncoding()).scales == 0


@pytest.mark.parametrize(
    ("parameters", "message"),
    [
        ({"standardErrors": "clustered"}, "set person"),
        ({"standardErrors": "robust", "ridge": "1"}, "no standard errors"),
        ({"subset": "age"}, "must be true or false"),
        ({"subset": "age > 200"}, "no complete row is in the subset"),
        ({"subset": "age = 2"}, "found '='"),
        ({"formula": "sick ~ admitted"}, "a date is not a number"),
        ({"formula": "sick ~ I(admitted > 2020)"}, "a date is not a number"),
        ({"formula": "sick ~ stage %in% c(2, 9)"}, "only be used inside I"),
        ({"formula": 'sick == "yes" ~ x'}, "are not numbers"),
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
        run.tables["coefficients"]
        == fit(ROWS.filter(pl.col("x") > 0), **job).tables["coefficients"]
    )
    assert run.account.outside_subset == (ROWS["x"] <= 0).sum()


@pytest.mark.parametrize("rules", [None, DatasetRules()])
def test_an_evaluation_has_the_metrics_of_the_predictions(rules):
    run = fit(ROWS.filter(~AT_FIRST), **LOGISTIC)
    table = ROWS.filter(AT_FIRST & (pl.col("ward") != "burns"))
    metrics = evaluate(run, table, rules)
    for name, score in ("brier_score", brier_score_loss), ("roc_auc", roc_auc_score):
        assert metrics[name][0] == pytest.approx(score(table["sick"], predictions(run, table)))
    assert evaluate(run, table.with_columns(ill="sick", sick=0), rules, outcome="ill") == metrics
    assert evaluate(run, person="id")["roc_auc"][1:] == [None] * 3


@pytest.mark.parametrize("model", ["linear", "poisson"])
def test_an_evaluation_includes_the_offset(model):
    run = fit(model=model, formula="visits ~ x + offset(log(years))")
    metrics = evaluate(run)
    assert metrics["mean_squared_error"][0] == pytest.approx(
        ((ROWS["visits"] - predictions(run)) ** 2).mean()
    )
    assert metrics["calibration_slope"][0] == pytest.approx(1)


@pytest.mark.parametrize("terms", ["x + ward", "ward"])
def test_the_concordance_equals_lifelines_and_has_an_interval(terms):
    run = fit(model="cox", formula=f"Surv(days, sick) ~ {terms}")
    value, _, low, high = evaluate(run, rules=DatasetRules())["concordance"]
    assert value == pytest.approx(
        concordance_index(ROWS["days"], -predictions(run).round(12), ROWS["sick"])
    )
    assert low < value < high


def test_an_unknown_category_has_no_prediction_and_is_refused_in_an_evaluation():
    run = fit(**LOGISTIC)
    table = recode("ward", "burns", "eyes")
    assert np.isnan(predictions(run, table)).tolist() == (table["ward"] == "eyes").to_list()
    with pytest.raises(DeclinedError, match="ward has a category that the model does not know"):
        evaluate(run, table)


def test_an_undefined_row_has_no_prediction():
    run = fit(model="logistic", formula="sick ~ log(years)")
    table = pl.DataFrame({"years": [1, 0, -1, None]})
    assert np.isnan(predictions(run, table)).tolist() == [False, True, True, True]


def test_the_codebook_gives_the_event_and_the_labels_and_empty_categories_are_dropped():
    variables = {
        "sex": {"label": "Sex", "categories": ["m", "f"]},
        "age": {"label": "Age", "unit": "years"},
        "ward": {"label": "Ward", "categories": ["eyes", "burns", "skin", "medical", "surgical"]},
    }
    run = fit(
        codebook={"variables": variables},
        rules=DatasetRules(),
        model="logistic",
        formula="sex ~ age * ward",
    )
    expected = fit(model="logistic", formula='sex == "f" ~ age * ward')
    np.testing.assert_allclose(predictions(run), predictions(expected))
    assert run.title == "Logistic regression of Sex (f versus m)"
    table = run.tables["coefficients"]
    assert table.column("label")[1:4] == ["Age, years", "Ward: medical", "Ward: surgical"]
    assert table.notes == [
        "The reference of Ward is burns.",
        "Categories of Ward without rows were dropped: eyes, skin.",
    ]


def test_rows_that_r_would_keep_and_a_lost_outcome_cause_warnings():
    table = ROWS.with_columns(x=pl.when(~AT_FIRST | (pl.col("sick") == 0)).then("x"))
    [lost] = fit(table, model="logistic", formula="sick ~ x").warnings
    assert "removed all events" in lost
    [kept] = fit(table, model="linear", formula="level ~ I(x > 0 | age > 60)").warnings
    assert "that R would keep" in kept
    assert not fit(table, model="linear", formula="level ~ coalesce(x, 0)").account.incomplete


def test_several_rows_per_person_give_clustered_errors_or_a_warning():
    assert (
        fit(person="id", **COX).tables == fit(person="id", standardErrors="clustered", **COX).tables
    )
    assert "several rows" in warnings(fit(person="id", standardErrors="model", **COX))
    assert "several rows" in warnings(
        fit(person="id", formula="Surv(days, sick) ~ 1", binWidth=9, maxTime=90)
    )


@pytest.mark.parametrize(("events", "shown"), [(2, None), (3, 3)])
def test_pooled_thresholds_withhold_a_small_number_of_events(events, shown):
    table = ROWS.with_columns(sick=pl.int_range(pl.len()) < events)
    pooled = {"rules": DatasetRules(pooled_thresholds=True), "thresholds": "pooled"}
    model = fit(table, model="logistic", formula="sick ~ x", **pooled)
    assert dict(model.tables["fit"].rows)["events"] == (shown or "withheld")
    pooled["rules"] = DatasetRules(disclosure="detailed", pooled_thresholds=True)
    curves = fit(table, formula="Surv(days, sick) ~ 1", binWidth=9, maxTime=90, **pooled)
    assert curves.tables["groups"].column("events") == [events], "its steps show them anyway"


@pytest.mark.parametrize(
    "job", [LOGISTIC | {"formula": "code == 2 ~ x"}, COX | {"formula": "Surv(days, code == 2) ~ x"}]
)
def test_other_codes_of_the_outcome_do_not_count_as_non_events(job):
    table = ROWS.with_columns(code=pl.col("sick") + 1)
    with pytest.raises(DeclinedError, match="code == 2 is the same in all rows"):
        evaluate(fit(table, **job), table.with_columns(code="sick"))


def test_a_site_evaluates_only_within_its_thresholds():
    run = fit(**LOGISTIC)
    with pytest.raises(DeclinedError, match="minCount"):
        evaluate(run, rules=DatasetRules(min_count=1000))
    with pytest.raises(TaskRefusedError, match="no column"):
        evaluate(run, rules=DatasetRules(columns=("sick",)))
    run.fit.coefficients = [value * 1e5 for value in run.fit.coefficients]
    with pytest.raises(DeclinedError, match="too steep"):
        evaluate(run, rules=DatasetRules())
    run.fit.coefficients.pop()
    with pytest.raises(InvalidParameterError, match="do not match"):
        evaluate(run)


@pytest.mark.long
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
def test_the_size_of_the_blocks_of_rows_changes_only_the_rounding(job, has_policy, monkeypatch):
    whole = fit(rules=DatasetRules(person="id") if has_policy else None, person="id", **job)
    monkeypatch.setattr("fedcore_studies.analyses.regression.blocks.BLOCK_ROWS", 7)
    in_blocks = fit(rules=DatasetRules(person="id") if has_policy else None, person="id", **job)
    for found, expected in zip(read_estimates(in_blocks), read_estimates(whole), strict=True):
        np.testing.assert_allclose(found, expected, rtol=1e-12, atol=1e-12 * np.abs(expected).max())
    assert in_blocks.tables.keys() == whole.tables.keys()
    for name in {"heterogeneity", "proportional_hazards"} & whole.tables.keys():
        assert_frame_equal(read_result(in_blocks, name), read_result(whole, name), rel_tol=1e-8)
