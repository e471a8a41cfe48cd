"""Late entry and absolute risk. The comparisons with R are in against_r."""

import numpy as np
import polars as pl
import pytest

from fedcore.tasks.disclosure_thresholds import DatasetRules
from fedcore.tasks.errors import DeclinedError, InvalidParameterError
from fedcore_studies.analyses.regression.analysis import Regression
from support.analyses import create_sites
from tests.studies.analyses.regression.fitting import fit_tables, read_estimates

RULES = DatasetRules(person="id")
PLAIN = "Surv(stop, died) ~ x"
DELAYED = "Surv(start, stop, died) ~ x"
RANDOM = np.random.RandomState(0)
PEOPLE = pl.DataFrame(
    {
        "id": np.arange(100),
        "start": np.zeros(100),
        "stop": np.arange(1.0, 101),
        "died": np.tile([1, 1, 1, 0], 25),
        "x": RANDOM.normal(size=100),
        "age": RANDOM.permutation(100),
    }
)
FIRST_HALVES = PEOPLE.with_columns(stop=pl.col("stop") / 2, died=pl.col("died") * 0)
SECOND_HALVES = PEOPLE.with_columns(start=pl.col("stop") / 2)


def fit(*parts, formula=DELAYED, rules=RULES, **parameters):
    return fit_tables([pl.concat(parts)], rules=rules, model="cox", formula=formula, **parameters)


def create_site(formula, **parameters):
    tasks, _ = create_sites(
        Regression, [PEOPLE], rules=RULES, model="cox", formula=formula, **parameters
    )
    return tasks[0]


def test_splitting_the_follow_up_changes_nothing():
    whole = fit(PEOPLE, formula=PLAIN, times="30, 60")
    split = fit(FIRST_HALVES, SECOND_HALVES, times="30, 60")
    assert not split.warnings
    for name in ("coefficients", "proportional_hazards", "baseline"):
        assert split.tables[name].rows[0] == pytest.approx(whole.tables[name].rows[0])


@pytest.mark.parametrize(
    ("earlier", "parameters", "is_repeated"),
    [
        (FIRST_HALVES, {"standardErrors": "clustered"}, False),
        (FIRST_HALVES.with_columns(PEOPLE["died"]), {}, False),
        (FIRST_HALVES.with_columns(PEOPLE["stop"]), {}, False),
        (PEOPLE, {}, True),
    ],
)
def test_recurrent_events_and_overlapping_rows_are_clustered(earlier, parameters, is_repeated):
    result = fit(earlier, SECOND_HALVES, **parameters)
    assert "clustered by person" in result.methods
    assert any("several events" in warning for warning in result.warnings) == is_repeated


@pytest.mark.parametrize("shift", [-60, 60])
def test_huge_risks_at_other_times_cost_no_digits(shift):
    later = PEOPLE.with_columns(pl.col("start", "stop") + 200)
    formula = f"{DELAYED} + offset({shift} * (start > 0))"
    options = {"rules": None, "standardErrors": "robust"}
    shifted = fit(PEOPLE, later, formula=formula, **options)
    expected = fit(PEOPLE, later, **options)
    for found, wanted in zip(read_estimates(shifted), read_estimates(expected), strict=True):
        np.testing.assert_allclose(found, wanted, rtol=1e-9)


@pytest.mark.parametrize(
    ("formula", "times", "cause"),
    [
        ("Surv(start + 1, stop, died) ~ x", "", "must be before the stop"),
        ("Surv(0.5 * (age == 70), stop, died) ~ x", "", "most common value"),
        ("Surv(age / 98.5, stop, died) ~ x", "", "delays fewer than 3"),
        ("Surv(stop - 1.5, stop, died) ~ x", "", "half of the risk sets"),
        ("Surv(stop - 5, stop, died) ~ x", "", "no risk set has 10"),
        (PLAIN, "30, 31", "period up to 31"),
        (PLAIN, "3", "period up to 3"),
        (PLAIN, "101", "beyond the site's follow-up"),
        ("Surv(stop + 1, died) ~ x", "30", "in the codebook"),
    ],
)
def test_a_site_declines_with_the_cause(formula, times, cause):
    with pytest.raises(DeclinedError, match=cause):
        create_site(formula, times=times).check_data()


@pytest.mark.parametrize(
    ("parameters", "cause"),
    [
        ({"formula": "Surv(start, stop, died) ~ 1", "binWidth": 1, "maxTime": 9}, "late entry"),
        ({"model": "cox", "formula": f"{PLAIN} + strata(age > 50)", "times": 30}, "no single"),
        ({"model": "logistic", "formula": "died ~ x", "times": 30}, "no single"),
        ({"model": "cox", "formula": PLAIN, "times": "nan"}, "positive numbers"),
    ],
)
def test_rejects_options_without_effect(parameters, cause):
    with pytest.raises(InvalidParameterError, match=cause):
        fit_tables([PEOPLE], **parameters)


def ask_for_baseline(site, coefficient):
    categories = site._answer("column_sums", {})["categories"]
    point = {"coefficients": np.array([coefficient]), "center": np.zeros(1)}
    return site._answer("baseline", {"categories": categories, **point})


def test_the_baseline_is_given_for_one_set_of_coefficients():
    site = create_site(PLAIN, times=30)
    ask_for_baseline(site, 0.1)
    ask_for_baseline(site, 0.1)
    with pytest.raises(DeclinedError, match="other coefficients"):
        ask_for_baseline(site, 0.2)


def test_the_last_event_must_not_dominate_the_baseline():
    site = create_site("Surv(stop, died) ~ x + offset(-3 * stop)", times=31)
    ask_for_baseline(site, 0.0)

    # The day before this time has no event, so the last step is e^6 times the one before.
    site = create_site("Surv(stop, died) ~ x + offset(-3 * stop)", times=33)
    with pytest.raises(DeclinedError, match="dominates the baseline"):
        ask_for_baseline(site, 0.0)
