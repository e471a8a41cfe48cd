"""Cumulative incidence against a plain loop, and its errors against the infinitesimal jackknife."""

import numpy as np
import polars as pl
import pytest

from fedcore.tasks.disclosure_thresholds import DatasetRules
from fedcore.tasks.errors import InvalidParameterError, TaskRefusedError
from fedcore_studies.analyses.curves import SurvivalCurves
from fedcore_studies.analyses.incidence import CumulativeIncidence
from fedcore_studies.analyses.regression.analysis import Regression
from support.analyses import analyze

JOB = {"formula": "Surv(days, status) ~ arm", "binWidth": 5, "maxTime": 30}


def draw_rows(seed):
    generator = np.random.default_rng(seed)
    return pl.DataFrame(
        {
            "days": generator.integers(0, 25 + 5 * seed, 90),
            "status": generator.choice(["censored", "death", "relapse"], 90),
            "arm": generator.choice(["a", "b"], 90),
        }
    )


def plain_incidence(rows, kind, until, weights):
    """Return the incidence for each row of ``weights``, which has a column for each person."""
    times = np.ceil(rows["days"].to_numpy() / 5) * 5
    status = rows["status"].to_numpy()
    survival = 1.0
    incidence = 0.0
    for time in range(0, int(until) + 1, 5):
        at_risk = weights @ (times >= time)
        incidence += survival * (weights @ ((times == time) & (status == kind))) / at_risk
        survival *= 1 - weights @ ((times == time) & (status != "censored")) / at_risk
    return incidence


@pytest.mark.parametrize("seed", range(4))
def test_incidence_and_its_error_equal_those_of_the_pooled_rows(seed):
    rows = draw_rows(seed)
    rules = DatasetRules(disclosure="detailed")
    result = analyze(CumulativeIncidence, [rows[:30], rows[30:]], rules=rules, **JOB)
    steps = result.tables["incidence"].rows
    assert len(steps) >= 2 * 2 * 6
    for group, kind, time, _, incidence, error, *_ in steps:
        members = rows.filter(arm=group.removeprefix("arm: "))
        # An imaginary step in one person's weight gives the exact derivative.
        values = plain_incidence(members, kind, time, 1 + 1e-20j * np.eye(len(members)))
        assert incidence == pytest.approx(values[0].real)
        assert error == pytest.approx(np.linalg.norm(values.imag * 1e20))


def test_each_kind_of_event_has_a_panel():
    result = analyze(CumulativeIncidence, [draw_rows(0)], **JOB)
    [figure] = CumulativeIncidence(result.parameters).draw(result).values()
    assert [axes.get_title() for axes in figure.axes] == ["death", "relapse"]
    assert "multiples of 5" in result.methods


def test_it_needs_the_level_detailed():
    with pytest.raises(TaskRefusedError, match="detailed"):
        analyze(CumulativeIncidence, [draw_rows(0)], rules=DatasetRules(), **JOB)


def test_kaplan_meier_refuses_competing_risks():
    with pytest.raises(InvalidParameterError, match="several kinds of events"):
        analyze(SurvivalCurves, [draw_rows(0)], **JOB)


def test_an_absolute_risk_that_ignores_competing_events_gets_a_warning():
    cox = {"model": "cox", "formula": 'Surv(days, status == "relapse") ~ arm'}
    assert not analyze(Regression, [draw_rows(0)], **cox).warnings
    assert "too high" in analyze(Regression, [draw_rows(0)], times=10, **cox).warnings[0]
