"""Known attacks on a site's regression.

Each reads a value from a worker without the protection, and is stopped by a site.
"""

from dataclasses import replace

import numpy as np
import polars as pl
import pytest

from fedcore.tasks import Context, DatasetRules, DeclinedError, Work
from fedcore.tasks.errors import TaskRefusedError, TaskSetupError
from fedcore_studies.analyses.curves import SurvivalCurves
from fedcore_studies.analyses.regression.analysis import Regression
from fedcore_studies.analyses.regression.likelihoods import unpack
from support.analyses import create_sites
from support.ordinary_fits import measure_leverage
from tests.studies.analyses.regression.fitting import draft, fit_tables


def patients(size=200):
    """The organizer knows the ages, 20 to 69.75 in steps of 0.25, and wants the values
    of ``lab``.
    """
    random, number = np.random.default_rng(0), np.arange(size)
    columns = {
        "id": number,
        "age": 20 + number / 4,
        "lab": random.normal(500, 100, size).round(1),
        "icu": number % 2,
    }
    return pl.DataFrame(
        columns
        | {
            "y": random.integers(0, 2, size),
            "z": random.normal(size=size),
            "days": random.permutation(size) + 1,
        }
    )


TABLE = patients()
TARGET, OLDEST = TABLE.row(101, named=True), TABLE.row(-1, named=True)
AGE = TARGET["age"]
TABLE = TABLE.with_columns(chosen=pl.col("age") == AGE, gap=pl.col("age").replace(AGE, None))


@pytest.fixture
def rules(tmp_path):
    return DatasetRules(person="id", secret_file=tmp_path / "secrets/stays")


def site(rules, model, formula, table=TABLE, **more):
    """Create a site's task. Without rules, it has no protection."""
    codebook = draft([table], formula, "id")
    parameters = {"model": model, "formula": formula, "person": "id", "standardErrors": "model"}
    [task], _ = create_sites(Regression, [table], codebook, rules, **parameters | more)
    return task


def request(task, name, **arguments):
    return task.sums(arguments, Work(1, 0, 1, config={"sum": name}))


def sums(task):
    return request(task, "column_sums")["sums"]


def point(task, coefficients, center=0.0):
    return {
        "categories": request(task, "column_sums")["categories"],
        "coefficients": np.array(coefficients, float),
        "center": np.zeros(len(coefficients)) + center,
    }


def ask(task, coefficients, center=0.0):
    reply = request(task, "derivatives", **point(task, coefficients, center))
    return reply | {"information": unpack(reply["information"])}


# -- chosen coefficients. Each attack returns what it has read, and the truth ----------------------


def boundary(rules, slope, table=TABLE):
    information = ask(site(rules, "logistic", "y ~ age + lab", table), [0, slope, 0], [0, AGE, 0])[
        "information"
    ]
    return information[0, 2] / information[0, 0], TARGET["lab"]


def boundary_with_many_rows_per_person(rules, slope):
    return boundary(rules, slope, pl.concat([TABLE] * 5))


def boundary_in_a_subgroup(rules, slope):
    """All who are not in intensive care keep their full weight."""
    information = ask(
        site(rules, "logistic", "y ~ icu + lab + icu:age"), [0, -slope * AGE, 0, slope]
    )["information"]
    return information[1, 2] / information[1, 1], TARGET["lab"]


def boundaries_on_both_sides(rules, slope):
    """Nobody in the subgroup has any weight, but the gradients differ by one person."""
    one = site(rules, "logistic", "y ~ icu + lab + icu:age")
    below, above = (
        ask(one, [0, -slope * age, 0, slope])["gradient"][2] for age in (AGE - 0.25, AGE + 0.25)
    )
    return above - below, TARGET["lab"]


def largest_rate(rules, slope):
    information = ask(
        site(rules, "poisson", "y ~ age + lab"), [0, slope, 0], [0, OLDEST["age"], 0]
    )["information"]
    return information[0, 2] / information[0, 0], OLDEST["lab"]


def largest_risk(rules, slope):
    """The oldest patient is in every risk set.

    The sum over all events is known, as from a logistic model.
    """
    table = TABLE.with_columns(days=pl.col("days") + 999 * (pl.col("id") == OLDEST["id"]))
    events, gradient = (
        table.filter(y=1)["lab"],
        ask(site(rules, "cox", "Surv(days, y) ~ age + lab", table), [slope, 0])["gradient"],
    )
    return (events.sum() - gradient[1]) / len(events), OLDEST["lab"]


@pytest.mark.parametrize(
    "attack",
    [
        boundary,
        boundary_with_many_rows_per_person,
        boundary_in_a_subgroup,
        boundaries_on_both_sides,
        largest_rate,
        largest_risk,
    ],
)
def test_steep_coefficients_are_declined(rules, attack):
    read, truth = attack(rules, 0.01)
    assert abs(read - truth) > 1, "ordinary coefficients are answered"
    for slope in 40, 1e6:
        assert attack(None, slope)[0] == pytest.approx(truth, abs=0.05)
        with pytest.raises(DeclinedError, match=r"one person dominates the derivatives|too steep"):
            attack(rules, slope)


def test_a_tie_in_one_of_many_dominated_risk_sets_is_declined(rules):
    """Each stratum's oldest patient has its whole risk, but only a tie adds to the second
    derivatives.
    """
    number = pl.col("id")
    table = TABLE.with_columns(
        days=number, y=number % 10 == 0, ward=number // 10, age=pl.col("age").clip(upper_bound=69.5)
    )
    unprotected, protected = (
        site(one, "cox", "Surv(days, y) ~ age + lab + strata(ward)", table) for one in (None, rules)
    )
    assert 2 * ask(unprotected, [200, 0])["information"][1, 1] ** 0.5 == pytest.approx(
        abs(table["lab"][-1] - table["lab"][-2])
    )
    ask(protected, [0.01, 0])
    with pytest.raises(DeclinedError, match="too steep"):
        ask(protected, [200, 0])


def test_the_overflow_flag_does_not_compare_a_sum_with_a_chosen_number(rules):
    assert [
        ask(site(None, "poisson", "y ~ lab"), [start, 0])["overflows"][0] for start in (600, 690)
    ] == [0, 1]
    with pytest.raises(DeclinedError, match="overflow"):
        ask(site(rules, "poisson", "y ~ lab"), [690, 0])


def test_a_huge_center_does_not_round_a_column_to_a_step(rules):
    def read(rules):
        """Near 2**59, floats are 128 apart, so only values above 64 survive."""
        one = site(rules, "linear", "y ~ I(age - 5.6) + lab")
        return (
            ask(one, [0, 0, 0])["gradient"][2]
            - ask(one, [-(2.0**59), 1, 0], [0, -(2.0**59), 0])["gradient"][2]
        ) / 128

    assert read(None) == pytest.approx(OLDEST["lab"])
    assert read(rules) != pytest.approx(OLDEST["lab"], abs=1)


def test_a_huge_center_does_not_round_the_columns_of_a_cox_model(rules):
    def read(rules):
        information = ask(
            site(rules, "cox", "Surv(days, y) ~ I(age - 5.6) + lab"), [0, 0], [-(2.0**59), 0]
        )["information"]
        return TABLE["lab"].mean() + 128 * information[0, 1] / information[0, 0]

    assert read(None) == pytest.approx(OLDEST["lab"], rel=0.02)
    one = site(rules, "cox", "Surv(days, y) ~ I(age - 5.6) + lab")
    assert (
        ask(one, [0, 0], [-(2.0**59), 0])["information"] == ask(one, [0, 0])["information"]
    ).all()


# -- chosen formulas -------------------------------------------------------------------------------


def weighted_mean(one):
    information = ask(one, [0, 0])["information"]
    return information[0, 1] / information[0, 0]


def beside_the_ages(one):
    return (sums(one)[1] - TABLE["age"].sum()) * 1e4


def instead_of_the_age(task):
    return 10 * (sums(task)[1] - TABLE["age"].sum() + AGE)


PEAK = f"1 / (1 + 1e9 * (age - {AGE}) ** 2)"
FORMULAS = {
    "offset": (
        "linear",
        f"y ~ z + offset(lab * (age == {AGE}))",
        lambda one: sums(one)[-1],
        "the offset differs",
    ),
    "smooth offset": (
        "linear",
        f"y ~ z + offset(lab * {PEAK})",
        lambda one: sums(one)[-1],
        "dominates",
    ),
    "exposure": (
        "poisson",
        f"y ~ lab + offset(-99 * abs(age - {AGE}))",
        weighted_mean,
        "dominates",
    ),
    "offset as a weight": (
        "logistic",
        f"y ~ lab + offset(50 * (age - {AGE}))",
        weighted_mean,
        "dominates the derivatives",
    ),
    "outcome": ("linear", f"lab * {PEAK} ~ z", lambda one: sums(one)[-2], "dominates"),
    "predictor": ("linear", f"y ~ I(lab * {PEAK})", lambda one: sums(one)[1], "dominates"),
    "two subgroups": (
        "linear",
        f"y ~ I(lab * (age > {AGE})) + I(lab * (age >= {AGE}))",
        lambda one: np.diff(sums(one))[1],
        "dominates",
    ),
    "added to a known column": (
        "linear",
        f"y ~ I(age + lab * (age == {AGE}) / 1e4)",
        beside_the_ages,
        "dominates",
    ),
    "chosen instead of a known column": (
        "linear",
        "y ~ ifelse(chosen, lab / 10, age)",
        instead_of_the_age,
        "dominates",
    ),
    "filling the gap of a known column": (
        "linear",
        "y ~ coalesce(gap, lab / 10)",
        instead_of_the_age,
        "dominates",
    ),
    "cut out": (
        "linear",
        f"y ~ I(age + lab / 1e4 * cut(age, c(0, {AGE - 0.1}, {AGE}, 99), c(0, 1, 0)))",
        beside_the_ages,
        "dominates",
    ),
    "overlap": (
        "linear",
        f"lab * (age >= {AGE}) ~ I(icu * (age < {AGE + 0.5}))",
        lambda one: ask(one, [0, 0])["gradient"][1],
        "single out one person",
    ),
    "one event in a subgroup": (
        "logistic",
        f"(age >= {AGE}) * ((age < {AGE + 0.5}) + (icu == 0) > 0) ~ icu:lab",
        lambda one: ask(one, [0, 0])["gradient"][1] + sums(one)[1] / 2,
        "single out one person",
    ),
}


@pytest.mark.parametrize("attack", FORMULAS)
def test_a_formula_that_singles_out_a_person_is_declined(rules, attack):
    model, formula, read, reason = FORMULAS[attack]
    assert read(site(None, model, formula)) == pytest.approx(TARGET["lab"], abs=0.05)
    with pytest.raises(DeclinedError, match=reason):
        read(site(rules, model, formula))


def test_people_cannot_be_categories(rules):
    table = TABLE.with_columns(id=pl.format("Patient {}", pl.col("id") % 20)).with_columns(
        name="id"
    )
    job = {"model": "linear", "formula": "lab ~ 0 + id"}
    assert len(fit_tables([table], **job).model["coefficients"]) == 20
    with pytest.raises(TaskRefusedError, match="column id identifies a person"):
        fit_tables([table], draft([table], ""), rules, **job)
    with pytest.raises(DeclinedError, match="a category of name has fewer than 3 people"):
        sums(site(rules, "linear", "lab ~ 0 + name", table))


@pytest.mark.parametrize(
    ("model", "formula", "changed", "allowed", "declined", "reason"),
    [
        ("linear", "y ~ z", "id", 10, 9, r"fewer than 10 people have complete rows \(minCount\)"),
        ("linear", "y ~ z + age + lab", "id", 13, 12, "too few people for 4 parameters"),
        ("linear", "y ~ C(code)", "code", 40, 41, "more than 40 categories"),
        ("cox", "Surv(days, y) ~ z + strata(code)", "code", 40, 41, "more than 40 strata"),
        ("cox", "Surv(code, code > 150) ~ z", "code", 161, 160, "fewer than 10 people are at risk"),
    ],
)
def test_the_limits_of_a_dataset(rules, model, formula, changed, allowed, declined, reason):
    def answer(distinct):
        table = TABLE.with_columns((pl.col("id") % distinct).alias(changed))
        return sums(site(rules, model, formula, table))

    answer(allowed)
    with pytest.raises(DeclinedError, match=reason):
        answer(declined)


def test_the_checksum_confirms_no_guess_but_survives_a_restart(rules):
    task = site(rules, "linear", "y ~ icu")

    def checksum(rules):
        return task.analysis.describe_rows(task.rows, rules)["rows.checks"][0]

    guess = replace(rules, secret_file=rules.secret_file.with_name("guess"))
    assert checksum(rules) == checksum(rules) not in {checksum(None), checksum(guess)}


def test_curves_need_the_level_detailed_and_declare_their_columns(rules):
    job = {
        "formula": "Surv(days, y) ~ I(age > 50)",
        "subset": "icu == 1",
        "binWidth": 9,
        "maxTime": 99,
    }
    result = fit_tables([TABLE], rules=replace(rules, disclosure="detailed"), **job)
    assert set(SurvivalCurves(result.parameters).disclosure.columns) == {"days", "y", "icu", "age"}
    with pytest.raises(TaskRefusedError, match="only aggregate is allowed"):
        fit_tables([TABLE], rules=rules, **job)


def test_a_site_reads_no_table_from_the_folder_of_the_job(rules, tmp_path):
    TABLE.write_csv(tmp_path / "other.csv")
    parameters = site(None, "linear", "y ~ z").analysis.parameters
    context = Context(0, 1, 0, parameters | {"table": "other.csv"}, job_dir=tmp_path)
    assert Regression.task(context).samples() == 200
    with pytest.raises(TaskSetupError, match="no folder"):
        Regression.task(replace(context, dataset=rules))


# -- subsets and diagnostics -----------------------------------------------------------------------


@pytest.mark.parametrize(
    ("formula", "subset", "reason"),
    [
        ("lab ~ z", "age < 22", "^fewer than 10 people"),
        ("lab ~ z", "age > 22", "left out, fewer than 10 people"),
        ("lab ~ z", "!is.na(gap)", "dominates the conditions"),
        ("lab ~ z", "age > 50 | is.na(gap)", "dominates the conditions"),
        ("lab ~ z", "!is.na(log(age - 21))", "left out, fewer than 10 people"),
        ("lab ~ I(age >= 40)", "age > 40", "left out, a category of"),
        (
            "lab ~ z",
            f"age > 50 | lab * (age == {AGE}) > 500",
            "dominates the conditions of the subset",
        ),
    ],
)
def test_thresholds_apply_to_a_subset_and_to_the_rows_that_it_leaves_out(
    rules, formula, subset, reason
):
    sums(site(None, "linear", formula, subset=subset))
    with pytest.raises(DeclinedError, match=reason):
        sums(site(rules, "linear", formula, subset=subset))


def diagnose(task, coefficients, wanted=(1,)):
    return request(task, "diagnostics", wanted=np.array(wanted), **point(task, coefficients))


def test_a_site_gives_only_the_approved_diagnostics_and_at_one_point(rules):
    one = site(rules, "poisson", "y ~ z")
    with pytest.raises(DeclinedError, match="parameters do not include"):
        diagnose(one, [0, 0], wanted=[1, 1])
    assert diagnose(one, [0, 0])["dispersion"] == diagnose(one, [0, 0])["dispersion"] > 0
    with pytest.raises(DeclinedError, match="already been given"):
        diagnose(one, [0, 0.1])


def test_the_scores_of_the_only_event_in_a_category_are_declined(rules):
    """With a very low intercept, only events have residuals, although all rows have the same
    weight.
    """
    table = TABLE.with_columns(y=pl.col("y") * (1 - pl.col("icu")) + (pl.col("id") == TARGET["id"]))
    unprotected, protected = (
        site(one, "logistic", "y ~ icu + lab", table, standardErrors="robust")
        for one in (None, rules)
    )
    assert diagnose(unprotected, [-20, 0, 0])["score_products"][4] == pytest.approx(TARGET["lab"])
    with pytest.raises(DeclinedError, match="dominates the robust standard errors"):
        diagnose(protected, [-20, 0, 0])


def test_the_time_of_the_only_event_in_a_category_is_withheld(rules):
    table = TABLE.with_columns(y=pl.col("y") * (1 - pl.col("icu")) + (pl.col("id") == TARGET["id"]))
    table = table.with_columns(pl.col("days") + 999 * (1 - pl.col("y")))
    job = {"model": "cox", "formula": "Surv(days, y) ~ icu"}
    assert diagnose(site(None, table=table, **job), [-20], [1, 0])["time_gradient"][
        0
    ] == pytest.approx(TARGET["days"], abs=0.01)
    assert not diagnose(site(rules, table=table, **job), [-20], [1, 0])["time_gradient"].any()
    run = fit_tables([table], rules=rules, **job)
    assert "the test of proportional hazards is left out: 1 site withheld" in run.warnings[0]
    assert "proportional_hazards" not in run.tables


# -- what the checks cost, and what they miss ------------------------------------------------------


@pytest.mark.integration
@pytest.mark.parametrize(("fits", "seed"), [(4, 80), pytest.param(200, 0, marks=pytest.mark.long)])
def test_ordinary_fits_with_skewed_predictors_keep_their_figures(fits, seed):
    """With seed 82, a full first step of the Poisson model would be declined."""
    figures = measure_leverage(fits, first_seed=seed)
    assert len(figures["declined"]) <= 0.02 * fits, figures
    assert figures["largest_change"] < 1e-10


def test_known_limit_a_person_who_is_alone_in_a_cross_table_can_be_read(rules):
    table = TABLE.with_columns(rare=pl.col("id").is_in([0, 2, 4, 6, TARGET["id"]]))
    weight = ask(site(rules, "poisson", "y ~ icu + rare + lab", table), [0, 0, 0, 1e-3])[
        "information"
    ][1, 2]
    assert 1e3 * np.log(weight) == pytest.approx(TARGET["lab"])


def test_known_limit_the_answers_to_many_moderate_coefficients_can_be_solved_for_the_values(rules):
    table = TABLE[::5]
    one, ages = site(rules, "logistic", "y ~ age + lab", table), table["age"].to_numpy()
    answers = [ask(one, [0, 0.5, 0], [0, age, 0])["information"][0, 2] for age in ages]
    weights = 0.25 / np.cosh(0.25 * (ages - ages[:, None])) ** 2
    np.testing.assert_allclose(np.linalg.solve(weights, answers), table["lab"], atol=0.05)


def test_known_limit_two_regressions_that_differ_by_a_missing_value_can_be_subtracted(rules):
    table = TABLE.with_columns(z=pl.when(pl.col("id") != TARGET["id"]).then("z"))
    everyone = sums(site(rules, "linear", "y ~ lab", table))[1]
    others = sums(site(rules, "linear", "y ~ lab + z", table))[1]
    assert everyone - others == pytest.approx(TARGET["lab"])
