"""The report of a session describes the study, and not only each of its jobs."""

import html
import re

import numpy as np
import pandas as pd
import pytest

import fedcore
import fedcore_studies

pytestmark = [pytest.mark.long, pytest.mark.long]

STUDY = """
title: Smoking and relapse
codebook:
  variables:
    age: {label: Age, unit: years}
    smoker: {label: Smoker, categories: ["no", "yes"]}
    ill: {label: Relapse, categories: ["0", "1"]}
  include: [age >= 18]
  rowsPerPerson: many
"""


def write_visits(file, seed):
    """Write three visits for each of 137 people, of whom 23 are too young."""
    random = np.random.default_rng(seed)
    ages = [12] * 23 + list(random.integers(30, 80, 114))
    people = pd.DataFrame({"age": ages, "smoker": random.choice(["no", "yes"], 137)})
    visits = people.loc[people.index.repeat(3)]
    visits.assign(ill=random.binomial(1, visits.age / 100)).to_csv(file, index_label="id")


def test_it_has_cohorts_models_side_by_side_calibration_and_refusals(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "study.yaml").write_text(STUDY)
    tables = {site: f"{site}.csv" for site in ("north", "south", "west")}
    for seed, file in enumerate(tables.values()):
        write_visits(file, seed)
    study = fedcore_studies.Study(data=tables, person="id")
    options = {"family": "binomial", "sites": ["north", "south"]}
    older = study.glm("ill ~ smoker", subset="age > 50", title="Over 50", **options)
    adjusted = study.glm("ill ~ smoker + age", title="Adjusted", **options)
    with pytest.raises(fedcore.RunError):
        study.glm("ill ~ I(log(age - 40))", title="Logarithm", **options)
    study.validate(adjusted, sites="north", calibration=False)
    study.validate(adjusted, sites="west")

    page = study.report().read_text()
    text = re.sub("</?(strong|wbr)>", "", page)
    text = " ".join(html.unescape(re.sub("<[^>]*>", " ", text)).split())

    # The validation at a training site has no diagram of its own.
    assert re.findall("<h3>Cohort at (.*?)<", page) == ["north and south", "west"]
    assert "Read at 2 sites people: 274, rows: 822" in text
    assert "Not age >= 18 people: 46, rows: 138" in text
    assert "Eligible people: 228, rows: 684" in text

    cells = []
    for fit in older, adjusted:
        ratios = np.exp([fit.params.iloc[1], *fit.conf_int().iloc[1]])
        cells.append("{:.2f} ({:.2f} to {:.2f})".format(*ratios))
    assert " ".join(cells) in text.partition("Models side by side")[2]

    assert page.count("<figcaption>Calibration plot") == 1
    refusals = text.partition("Refused or unfinished analyses")[2].partition("Methods")[0]
    assert "Logarithm ill ~ I(log(age - 40))" in refusals
    assert "undefined" in refusals
