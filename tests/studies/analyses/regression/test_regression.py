"""Regressions and survival curves equal those of statsmodels and lifelines on the pooled rows, or
fail with the reason.
"""

import io

import numpy as np
import pandas as pd
import polars as pl
import pytest
import statsmodels.api as sm
import statsmodels.formula.api as smf
from lifelines import CoxPHFitter, KaplanMeierFitter
from lifelines.statistics import multivariate_logrank_test
from sklearn.linear_model import LogisticRegression, Ridge

from fedcore.spec.sections.codebook import Codebook
from fedcore.strategy import StrategyError, run_in_process
from fedcore.tasks import DatasetRules, Work
from fedcore.tasks.errors import DeclinedError, InvalidParameterError
from fedcore_studies.analyses.regression.analysis import Regression
from support.analyses import create_sites
from tests.studies.analyses.regression.fitting import fit_tables

CURVES = {"binWidth": "3", "maxTime": "20"}


@pytest.fixture
def rows():
    """Three sites.

    Only the last has the ward "burns", which is the reference; some ages are missing; many times
    are tied.
    """
    random, size = np.random.default_rng(0), 300
    table = pd.DataFrame(
        {
            "site": np.repeat([0, 1, 2], [60, 100, 140]),
            "age": random.normal(60, 10, size),
            "x": random.normal(size=size),
        }
    )
    table["ward"] = np.where(
        (table.site == 2) & (random.random(size) < 0.3),
        "burns",
        random.choice(["medical", "surgical"], size),
    )
    table["stage"], table["years"] = random.choice([2, 9, 10], size), random.uniform(0.5, 3, size)
    score = 0.04 * (table.age - 60) + 0.5 * table.x + 0.6 * (table.ward == "medical")
    table["level"], table["sick"] = (
        score + random.normal(size=size),
        (random.logistic(size=size) < score).astype(int),
    )
    table["visits"], table["days"] = (
        random.poisson(np.exp(score) * table.years),
        np.ceil(random.exponential(12 / np.exp(score))),
    )
    table["died"] = (random.random(size) < 0.7).astype(int)
    table.loc[::25, "age"] = np.nan
    return table


def split(table):
    return pl.DataFrame(table.to_dict("list")).partition_by("site")


def create_tasks(table, model, formula, rules=None):
    return create_sites(Regression, split(table), rules=rules, model=model, formula=formula)


def fit(table, model, formula, **more):
    return fit_tables(split(table), model=model, formula=formula, **more)


def read(result, name="coefficients"):
    text = io.StringIO(result.tables[name].to_csv())
    table = pd.read_csv(text, index_col=0, float_precision="round_trip")
    return table.drop(columns="label", errors="ignore")


def assert_equal(table, reference, alpha=0.05):
    expected = pd.concat(
        [reference.params, reference.bse, reference.conf_int(alpha), reference.pvalues], axis=1
    )
    expected.index = expected.index.str.replace("[T.", "[").str.replace("C(stage)", "stage")
    assert sorted(table.index) == sorted(expected.index)
    np.testing.assert_allclose(table.iloc[:, :5], expected.loc[table.index], rtol=1e-8, atol=1e-10)


@pytest.mark.long
@pytest.mark.parametrize(
    "terms",
    [
        "age + ward * x + C(stage)",
        "0 + ward + I(x ** 2)",
        "(age + x + years) ** 2 - age:x",
        "ward:x",
        "1",
    ],
)
def test_linear_regression_equals_statsmodels(rows, terms):
    run, reference = (
        fit(rows, "linear", f"level ~ {terms}", confidence="0.9"),
        smf.ols(f"level ~ {terms}", rows).fit(),
    )
    assert_equal(read(run), reference, 0.1)
    facts = read(run, "fit").value
    assert (int(facts["rows"]), int(facts["rows with missing values, dropped"])) == (
        reference.nobs,
        len(rows) - reference.nobs,
    )
    assert float(facts["AIC"]) == pytest.approx(reference.aic, abs=1e-8)
    if not terms.startswith("0"):
        assert float(facts["R squared"]) == pytest.approx(reference.rsquared, abs=1e-10)


def test_logistic_regression_with_a_category_at_one_site_equals_statsmodels(rows):
    run = fit(rows, "logistic", "sick ~ age + ward + x")
    assert_equal(
        table := read(run), smf.logit("sick ~ age + ward + x", rows).fit(tol=1e-12, disp=False)
    )
    np.testing.assert_allclose(
        table[["odds_ratio", "ratio_ci_low", "ratio_ci_high"]],
        np.exp(table[["coefficient", "ci_low", "ci_high"]]),
    )
    assert run.model["coefficients"].tolist() == table.coefficient.tolist()
    [axes] = Regression(run.parameters).draw(run)["forest_plot"].axes
    assert axes.get_yticklabels()[1].get_text() == "ward: medical"


def test_poisson_regression_with_an_offset_equals_statsmodels(rows):
    run = fit(rows, "poisson", "visits ~ ward + offset(log(years)) + x")
    reference = smf.poisson("visits ~ ward + x", rows, exposure=rows.years).fit(
        tol=1e-12, disp=False
    )
    assert_equal(read(run), reference)
    assert float(read(run, "fit").value["log-likelihood"]) == pytest.approx(reference.llf, abs=1e-8)


def test_a_step_that_overshoots_is_halved(rows):
    rows.loc[:4, "visits"], rows["rare"] = 100_000 + np.arange(5), (rows.index < 5).astype(int)
    table = read(fit(rows, "poisson", "visits ~ rare"))
    assert table.rate_ratio["rare"] == pytest.approx(
        rows.visits[:5].mean() / rows.visits[5:].mean(), rel=1e-10
    )


@pytest.mark.integration
def test_large_offsets_in_a_column_and_outliers_cost_no_accuracy(rows):
    plain, shifted = (
        read(fit(rows, "logistic", f"sick ~ I(x + {shift})")).iloc[1, :2] for shift in (0, 1e7)
    )
    np.testing.assert_allclose(shifted, plain, atol=1e-8)
    rows.loc[rows.sick.idxmax(), "x"] = 1e6  # it is predicted perfectly, but that is no separation
    expected = smf.logit("sick ~ x", rows[rows.x < 1e6]).fit(tol=1e-12, disp=False)
    assert_equal(read(fit(rows, "logistic", "sick ~ x")), expected)


def test_the_reference_category_can_be_chosen_and_numbers_are_sorted_by_value(rows):
    names = read(fit(rows, "linear", "level ~ C(ward, ref='surgical') + C(stage)")).index
    assert list(names) == ["Intercept", "ward[burns]", "ward[medical]", "stage[9]", "stage[10]"]


@pytest.mark.parametrize(
    ("model", "outcome", "reference"),
    [
        ("linear", "level", Ridge(5.0)),
        ("logistic", "sick", LogisticRegression(C=0.2, solver="newton-cholesky", tol=1e-14)),
    ],
)
def test_ridge_equals_scikit_learn_and_has_no_tests(rows, model, outcome, reference):
    table = read(fit(rows, model, f"{outcome} ~ x + years", ridge="5"))
    reference.fit(rows[["x", "years"]], rows[outcome])
    np.testing.assert_allclose(
        table.coefficient, np.append(reference.intercept_, reference.coef_), atol=1e-9
    )
    assert "p_value" not in table


def test_cox_regression_equals_lifelines(rows):
    table = read(fit(rows, "cox", "Surv(days, died) ~ age + ward + x"))
    complete = rows.dropna()[["days", "died", "age", "ward", "x", "site"]]
    options = {"precision": 1e-12, "r_precision": 1e-20}
    reference = (
        CoxPHFitter()
        .fit(complete, "days", "died", strata="site", formula="age + ward + x", fit_options=options)
        .summary
    )
    np.testing.assert_allclose(
        table[["coefficient", "std_error", "p_value", "hazard_ratio"]],
        reference[["coef", "se(coef)", "p", "exp(coef)"]],
        atol=1e-8,
    )


@pytest.mark.long
def test_cox_regression_with_further_strata_and_a_site_without_events_equals_statsmodels(rows):
    rows.loc[rows.site == 0, "died"] = 0
    table = read(fit(rows, "cox", "Surv(days, died == 1) ~ x + strata(stage) + offset(years)"))
    model = sm.PHReg(
        rows.days,
        rows[["x"]],
        rows.died,
        strata=rows.site * 100 + rows.stage,
        offset=rows.years.to_numpy(),
        ties="efron",
    )
    reference = model.fit(tol=1e-12)
    np.testing.assert_allclose(
        table.iloc[0, :2].tolist(), [reference.params[0], reference.bse[0]], atol=1e-9
    )


def test_curves_and_log_rank_test_equal_lifelines_on_the_binned_times(rows):
    run = fit_tables(split(rows), formula="Surv(days, died) ~ ward", **CURVES)
    times, died = np.minimum(np.ceil(rows.days / 3) * 3, 20), rows.died * (rows.days <= 20)
    for ward, own in rows.groupby("ward"):
        reference, curve = (
            KaplanMeierFitter().fit(times[own.index], died[own.index]),
            read(run, "survival").loc[f"ward: {ward}"],
        )
        expected = pd.concat(
            [reference.survival_function_, reference.confidence_interval_], axis=1
        ).reindex(curve.time, method="ffill")
        np.testing.assert_allclose(curve[["survival", "ci_low", "ci_high"]], expected, atol=1e-12)
        assert read(run, "groups").loc[f"ward: {ward}"].tolist()[:3] == [
            len(own),
            died[own.index].sum(),
            reference.median_survival_time_,
        ]
    test = multivariate_logrank_test(times, rows.ward, died)
    np.testing.assert_allclose(
        read(run, "log_rank_test").reset_index().iloc[0],
        [test.test_statistic, 2, test.p_value],
        rtol=1e-10,
    )


def test_a_single_curve_has_no_test(rows):
    result = fit_tables(split(rows), formula="Surv(days, died) ~ 1", **CURVES)
    assert result.tables["groups"].column("group") == ["All"]
    assert "log_rank_test" not in result.tables


@pytest.mark.long
@pytest.mark.parametrize(
    ("model", "formula", "message"),
    [
        ("logistic", "x > 0 ~ x + years", "separation by x:"),
        ("logistic", "sick * (stage != 9) ~ x + C(stage)", r"separation by stage\[9\]:"),
        ("poisson", "visits * (stage != 9) ~ x + C(stage)", r"separation by stage\[9\]:"),
        ("cox", "Surv(days, died * (stage != 9)) ~ x + C(stage)", r"separation by stage\[9\]:"),
        ("cox", "Surv(days, died) ~ x + days", "separation by days:"),
        (
            "linear",
            "level ~ x + years + age + I(2 * x - age)",
            r"I\(2 \* x - age\) is a linear combination of x, age;",
        ),
        (
            "logistic",
            "sick ~ ward + I(ward == 'medical')",
            r"is a linear combination of ward\[medical\];",
        ),
        ("linear", "level ~ x + I(0 * x + 0.1)", r"no variation in I\(0 \* x \+ 0.1\)"),
        (
            "cox",
            "Surv(days, died) ~ x + I(site / 3)",
            r"no variation in I\(site / 3\) within any site",
        ),
        ("linear", "level ~ C(x > 100)", "is 'false' in all used rows"),
        ("linear", "level ~ x + I(level / 3)", "determine level exactly"),
        ("logistic", "x > 100 ~ x", "is the same in all used rows"),
    ],
)
def test_a_model_that_cannot_be_estimated_names_the_column(rows, model, formula, message):
    with pytest.raises(StrategyError, match=message):
        fit(rows, model, formula)


def test_ridge_gives_finite_estimates_despite_separation(rows):
    assert 1 < read(fit(rows, "logistic", "x > 0 ~ x", ridge="1")).coefficient["x"] < 10


def test_a_site_counts_only_complete_rows_as_its_samples(rows):
    tasks, _ = create_tasks(rows, "linear", "level ~ age")
    assert sum(task.samples() for task in tasks) == rows.age.count() < len(rows)


def test_a_linear_model_needs_three_rounds(rows):
    tasks, parameters = create_tasks(rows, "linear", "level ~ x + ward")
    assert run_in_process(Regression.strategy, tasks, task_parameters=parameters).rounds == 3
    with pytest.raises(StrategyError, match="no result after 2 rounds"):
        run_in_process(Regression.strategy, tasks, task_parameters=parameters, rounds=2)


def test_sites_must_have_different_rows(rows):
    table = split(rows)[0]
    with pytest.raises(StrategyError, match="all sites have the same rows"):
        fit_tables([table, table.reverse()], model="linear", formula="level ~ x")


def test_a_table_that_changes_during_the_fit_is_an_error(rows):
    tasks, parameters = create_tasks(rows, "logistic", "sick ~ x")
    changed, _ = create_tasks(rows.assign(x=rows.x + 1), "logistic", "sick ~ x")
    answers = {"column_sums": tasks[0]._answer, "derivatives": changed[0]._answer}
    tasks[0]._answer = lambda name, arguments: answers[name](name, arguments)
    with pytest.raises(StrategyError, match="tables changed during"):
        run_in_process(Regression.strategy, tasks, task_parameters=parameters)


@pytest.mark.parametrize(
    ("model", "formula", "message"),
    [
        (
            "linear",
            "level ~ (x + years + age + days + visits + sick) ** 2",
            "too few people for 22 parameters",
        ),
        ("linear", "level ~ rare", "a category of rare has fewer than 3 people"),
        ("linear", "level ~ I(number < 2)", "a category of .* fewer than 3 people"),
        (
            "linear",
            "level ~ I(number < 30) * I(number < 32)",
            "a category of .*:.* fewer than 3 people",
        ),
        (
            "linear",
            "level ~ I(x * (number < 2))",
            "differs from its most common value in fewer than 3 people",
        ),
        ("logistic", "number < 2 ~ x", "differs from its most common value in fewer than 3 people"),
        ("cox", "Surv(days, number < 2) ~ x", "events occurred in fewer than 3 people"),
        ("cox", "Surv(days, died) ~ x + strata(rare)", "a stratum has fewer than 3 people"),
        ("linear", "level ~ I(log(x) > 0)", "undefined in some rows"),
        ("logistic", "stage ~ x", "stage must be 0 or 1"),
        ("poisson", "years ~ x", "years must be a count"),
        ("cox", "Surv(x, died) ~ age", "x is negative"),
    ],
)
def test_a_site_declines_before_it_sends_anything(rows, model, formula, message):
    table = rows[:60].assign(number=range(60), rare=["a"] * 2 + ["b"] * 58)
    [task], _ = create_tasks(table, model, formula, DatasetRules())
    with pytest.raises(DeclinedError, match=message):
        task.check_data()


@pytest.mark.parametrize(
    ("categories", "size"), [([1, 1], 2), ([[1, 0]], 1), ([[0, 0]], 2), ([[1, 1]], 3)]
)
def test_a_site_checks_the_categories_and_the_size_of_a_request(rows, categories, size):
    [task], _ = create_tasks(rows[:60], "linear", "level ~ ward")
    arguments = {
        "categories": np.array(categories),
        "coefficients": np.zeros(size),
        "center": np.zeros(size),
    }
    with pytest.raises(DeclinedError):
        task.sums(arguments, Work(1, 0, 1, config={"sum": "derivatives"}))


@pytest.mark.parametrize(
    ("formula", "message"),
    [
        ("y ~ print(x)", r"print\(\) cannot be used"),
        ("y ~ I(np.log(x))", r"np.log\(\) cannot be used"),
        ("y ~ {x}", "found '{' at character 5"),
        ("y ~ I(x[0])", r"found '\['"),
        ("y ~ ns(x, knots = 1)", "write rcs"),
        ("y ~ factor(x)", "has no categories"),
        ("y ~ scale(x)", "would differ between the sites"),
        ("y ~ log(center(x))", "would differ between the sites"),
        ("y ~ x:offset(z)", r"offset\(\) cannot be used"),
        ("y ~ a + C(a, ref='yes')", "two references"),
        ("y ~ C(a, ref='eyes')", "ref must be a category of a"),
        ("y ~ C(x)", "x has no categories; list them in the codebook"),
        ("y ~ weight", "no variable weight"),
        ("y ~ log(a)", "are not numbers"),
        ("y ~ " + ":".join("abcdefghijklmnopqrs"), "more than 150 parameters"),
        ("y ~ x + strata(z)", "only a cox model"),
        ("Surv(t, y) ~ x", "only a cox model"),
        ("y ~ 0", "no terms"),
        ("y ~ a * (-b)", "expected a variable"),
        ("y ~ x + 2", "uses no variable"),
        ("y ~", "found the end"),
        ("y ~ " + "*".join("abcdefghijklmnopqrstuvwx"), "too many terms"),
        ("y ~ " + "(" * 50 + "x" + ")" * 50, "nested too deeply"),
    ],
)
def test_a_formula_outside_the_grammar_is_refused(formula, message):
    variables = {name: {"categories": ["no", "yes"]} for name in "abcdefghijklmnopqrs"}
    variables |= {name: {} for name in "tuvwxyz"}
    codebook = Codebook.model_validate({"variables": variables}).model_dump_json()
    with pytest.raises(InvalidParameterError, match=message):
        Regression({"model": "linear", "formula": formula, "codebook": codebook})


def test_names_are_only_ever_columns(rows):
    renamed = rows.rename(columns={"x": "print(1) + v1", "years": "wt.loss"})
    table = read(fit(renamed, "linear", "level ~ `print(1) + v1` + wt.loss"))
    assert (
        table.coefficient.tolist()
        == read(fit(rows, "linear", "level ~ x + years")).coefficient.tolist()
    )
    assert list(table.index[1:]) == ["print(1) + v1", "wt.loss"]
