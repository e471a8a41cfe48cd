"""Boosting and table networks validate on people whom they have not trained on."""

from dataclasses import replace

import numpy as np
import polars as pl
import pytest

from fedcore.spec.sections.codebook import Codebook
from fedcore.strategy import run_in_process
from fedcore.tasks import Context, DatasetRules, TaskSetupError
from fedcore_studies.analyses.boosting.analysis import Boosting
from fedcore_studies.analyses.cohort.building import build_cohort
from fedcore_studies.analyses.cohort.loading import read_frozen_cohort
from fedcore_studies.analyses.holdout import hold_out
from fedcore_studies.analyses.network import TableNetwork
from fedcore_studies.federation.site.frozen_data import DataVault
from fedcore_studies.federation.site.policy_datasets import SiteDataset

VARIABLES = {"height": {"range": [100, 240]}, "ill": {"categories": ["0", "1"]}}
CODEBOOK = Codebook(variables=VARIABLES, rows_per_person="many")
TREES = {
    "codebook": CODEBOOK.model_dump_json(),
    "person": "patient",
    "target": "ill",
    "objective": "binary",
    "features": "height",
    "maxDepth": "8",
    "validationFraction": "0.25",
}
CONTEXT = Context(0, 1, 0, TREES)


def draw_stays(people):
    """Return a table in which each patient has 1 to 9 equal rows, and an outcome that is a coin
    toss.
    """
    random = np.random.default_rng(0)
    patients = pl.DataFrame(
        {
            "patient": range(people),
            "height": random.normal(170, 10, people),
            "ill": random.integers(0, 2, people),
        }
    )
    return patients[np.repeat(np.arange(people), random.integers(1, 10, people))]


def split(table, context=CONTEXT, person="patient", include=()):
    codebook = CODEBOOK if person else Codebook(variables=VARIABLES, include=include)
    return hold_out(build_cohort(table, codebook, {}, person), context, 0.25)


def held_out_people(table, context=CONTEXT):
    return set(table["patient"].filter(split(table, context)).cast(pl.Int64))


def test_boosting_finds_no_signal_in_coin_tosses(tmp_path):
    draw_stays(250).write_csv(tmp_path / "stays.csv")
    site = Boosting.task(replace(CONTEXT, data_dir=tmp_path / "stays.csv"))
    run = run_in_process(
        Boosting.strategy,
        [site],
        parameters={"trees": "5", "learningRate": "1"},
        task_parameters=TREES,
    )
    assert site.evaluate(run.weights).metrics["roc_auc"] < 0.7


def test_boosting_and_a_network_hold_out_the_same_people(tmp_path):
    table = draw_stays(200).with_columns(ill=pl.when(pl.col("patient") % 7 > 0).then("ill"))
    table.write_csv(tmp_path / "stays.csv")
    unidentified = TREES | {"codebook": Codebook(variables=VARIABLES).model_dump_json()}
    del unidentified["person"]
    for parameters in TREES, unidentified:
        context = replace(CONTEXT, data_dir=tmp_path / "stays.csv", parameters=parameters)
        expected = table["ill"].filter(split(table, person=parameters.get("person"))).count()
        network = TableNetwork(context, target="ill")
        assert Boosting.task(context).eval_samples() == network.eval_samples() == expected


def test_all_rows_of_a_person_are_on_one_side():
    table = draw_stays(2000)
    people = held_out_people(table)
    assert split(table).tolist() == [patient in people for patient in table["patient"]]
    assert len(people) == pytest.approx(500, abs=60)


def test_nobody_changes_sides_in_another_export_of_the_table():
    table = draw_stays(200)
    people = held_out_people(table)
    assert held_out_people(table.reverse()) == people
    assert held_out_people(table.filter(pl.col("patient") >= 50)) == {
        patient for patient in people if patient >= 50
    }
    for dtype in pl.Float64, pl.String:
        assert held_out_people(table.cast({"patient": dtype})) == people
    assert held_out_people(table, replace(CONTEXT, index=1, replicas=2)) == people
    assert held_out_people(table, replace(CONTEXT, seed=1)) != people


def test_without_a_person_column_appended_rows_move_no_others():
    table = draw_stays(200)
    is_held_out = split(table, person=None)
    np.testing.assert_array_equal(split(table[:100], person=None), is_held_out[:100])


def test_without_a_person_column_a_site_splits_its_copy_like_the_table(tmp_path):
    table = draw_stays(200)
    table.write_csv(tmp_path / "stays.csv")
    codebook = Codebook(variables=VARIABLES, include=["height > 165"])
    dataset = SiteDataset(path=tmp_path / "stays.csv")
    copy = DataVault(tmp_path / "private").freeze("study", dataset, codebook)
    at_site = hold_out(read_frozen_cohort(copy.path, codebook, None), CONTEXT, 0.25)
    np.testing.assert_array_equal(at_site, split(table, person=None, include=codebook.include))


def test_the_split_of_a_site_depends_on_a_secret_that_it_keeps(tmp_path):
    def split_at(site):
        rules = DatasetRules(secret_file=tmp_path / site / "secrets/stays")
        return held_out_people(draw_stays(200), replace(CONTEXT, dataset=rules))

    assert split_at("a") == split_at("a") != split_at("b")


def test_code_from_a_hub_is_refused_a_split_that_its_worker_has_not_drawn():
    rules = DatasetRules(holdout_draws={0: {"0": 0.1, "1": 0.9}})
    context = replace(CONTEXT, dataset=rules)
    assert held_out_people(draw_stays(2), context) == {0}
    for people, seed in (3, 0), (2, 1):
        with pytest.raises(TaskSetupError, match="context unchanged"):
            split(draw_stays(people), replace(context, seed=seed))


def test_a_table_without_its_person_column_is_refused(tmp_path):
    draw_stays(10).drop("patient").write_csv(tmp_path / "stays.csv")
    with pytest.raises(TaskSetupError, match="patient: the table has no such column"):
        Boosting.task(replace(CONTEXT, data_dir=tmp_path / "stays.csv"))
