"""Known attacks on Table 1 fail. Where one recovers a value, it must do so without thresholds."""

import numpy as np
import polars as pl
import pytest
from scipy.optimize import linprog

from fedcore.tasks import DatasetRules
from fedcore.tasks.errors import DeclinedError, TaskSetupError
from fedcore_studies.analyses.statistics.analysis import TableOne
from fedcore_studies.analyses.statistics.clusters import FIRST_EDGES, form_clusters, from_histogram
from tests.studies.analyses.statistics.test_table_one import RULES, numbers, printed
from tests.support.analyses import analyze, create_sites

WEIGHTS = np.random.default_rng(0).normal(75, 12, 560).round(1).tolist()
BY_PERSON = DatasetRules(person="id", pooled_thresholds=True)
both_thresholds = pytest.mark.parametrize("thresholds", ["site", "pooled"])


def reply(table, rules=RULES, edges=FIRST_EDGES, **parameters):
    """Return what a site sends about x without masks, apart from the account of its rows."""
    (site,), _ = create_sites(TableOne, [table], rules=rules, variables="x", **parameters)
    sums = site._answer("describe", {"center/x": np.zeros(1), "edges/x": edges})
    return {name: array.tolist() for name, array in sums.items() if not name.startswith("rows.")}


def clusters(values, people=None, min_count=10):
    people = np.arange(len(values)) if people is None else np.array(people)
    return form_clusters(np.array(values, float), people, min_count)


def publish(counts, thresholds):
    """Return the long table for counts of shape (sites, groups, categories)."""
    tables = []
    for site in counts:
        arm, x = np.unravel_index(np.arange(site.size).repeat(site.ravel()), site.shape)
        tables.append({"arm": arm, "x": x})
    arms, categories = (list(map(str, range(size))) for size in counts.shape[1:])
    codebook = {"variables": {"arm": {"categories": arms}, "x": {"categories": categories}}}
    result = analyze(
        TableOne, tables, codebook, RULES, by="arm", bySite="true", thresholds=thresholds
    )
    return result.tables["statistics"].rows


def select(shape, variable, category, column):
    """Return which of those counts a cell adds up."""
    site, arm, x = np.indices(shape).reshape(3, -1)
    is_in = np.ones(len(x), bool)
    if column.startswith("site-"):
        is_in &= site == int(column[-1])
    elif column != "Overall":
        is_in &= arm == int(column)
    if category:
        is_in &= {"arm": arm, "x": x}[variable] == int(category)
    return is_in * 1


@pytest.mark.integration
@pytest.mark.parametrize(("thresholds", "sites"), [("site", 1), ("pooled", 2), ("pooled", 4)])
def test_no_withheld_count_follows_from_the_tables(thresholds, sites):
    """With the sites' own thresholds, a single site is the worst case: others only blur it."""
    attacked = 0
    for seed in range(10):
        random = np.random.default_rng(seed)
        shape = (sites, random.integers(2, 4), random.integers(2, 6))
        rates = random.choice([0.7, 4, 25], shape[1:]) * random.choice([0.1, 1, 1], (sites, 1, 1))
        counts = random.poisson(rates)
        counts[:, 0, 0] += 1
        counts[0, 1, 1] += 10

        known = []
        targets = []
        for *cell, statistic, value, status in publish(counts, thresholds):
            assert (value is None) or status == "exact"
            if statistic not in {"count", "rows", "people", "base"}:
                continue
            weights = (
                select(shape, *cell) if statistic != "base" else select(shape, "", "", cell[2])
            )
            truth = weights @ counts.ravel()
            if status == "exact":
                assert value == truth, (seed, cell)
                assert value not in {1, 2}
                known.append(weights)
            elif truth and statistic in {"count", "rows"}:
                targets.append((cell, weights))

        equations = {"A_eq": known, "b_eq": np.array(known) @ counts.ravel()}
        for cell, weights in targets:
            if not cell[0] and (known == weights).all(axis=1).any():
                continue  # the overall column prints this size of a withheld group on purpose
            lowest = linprog(weights, **equations).fun
            highest = -linprog(-weights, **equations).fun
            assert highest - lowest > 0.99, (seed, cell, counts)
        attacked += len(targets)
    assert attacked > 30


@both_thresholds
def test_the_whole_result_is_the_same_for_one_and_for_two_rare_people(thresholds):
    """So no percentage, SMD or mean of zeros and ones gives their number."""

    def result(rare):
        ill = np.repeat([1, 0, 1, 0], [rare, 50 - rare, 20 - rare, 30 + rare])
        table = {"ill": ill, "word": np.where(ill, "yes", "no"), "arm": np.repeat(["a", "b"], 50)}
        return analyze(TableOne, [table], rules=RULES, by="arm", thresholds=thresholds)

    assert result(1).model_dump_json() == result(2).model_dump_json()
    assert printed(result(1))["yes"][:3] == ["20 (20.0)", "withheld", "withheld"]
    assert printed(result(3))["yes"][:3] == ["20 (20.0)", "3 (6.0)", "17 (34.0)"]


@both_thresholds
@pytest.mark.parametrize(
    "values",
    [
        [5.0] * 100,
        [0.0] * 499 + [37.5],
        [0.0] * 500 + WEIGHTS[:9],
        [None] * 499 + WEIGHTS[:9],
        [0.0, 1.0] * 2000 + [37.5],
        [weight / 1e4 for weight in WEIGHTS] + [37.5],
    ],
    ids=["constant", "one differs", "nine differ", "nine values", "others 0 or 1", "others small"],
)
def test_mean_and_deviation_do_not_reveal_those_who_differ(values, thresholds):
    table = pl.DataFrame({"x": pl.Series(values, dtype=float), "row": range(len(values))})
    result = analyze(TableOne, [table], rules=RULES, variables="x", thresholds=thresholds)
    shown = {key[3] for key, value in numbers(result).items() if value is not None}
    assert shown == {"rows", "people", "missing"}
    if thresholds == "site":
        assert reply(table) == reply(table.with_columns(pl.col("x") * 0))
        assert reply(table, None)["moments/x"][0][0] == pytest.approx(table["x"].sum())


def test_ten_people_who_differ_are_enough():
    assert reply({"x": [0.0] * 500 + WEIGHTS[:10]})["moments/x"][0][0] > 0


def test_a_category_that_everybody_has_is_withheld():
    codebook = {"variables": {"x": {"categories": ["a", "b", "c"]}}}
    assert reply({"x": ["a"] * 50}, codebook=codebook) == reply(
        {"x": ["b"] * 49 + ["c"]}, codebook=codebook
    )


def test_a_reply_does_not_depend_on_who_is_in_a_small_group():
    arms = ["a"] * 300 + ["b"] * 251 + ["c"] * 9
    assert reply({"x": WEIGHTS, "arm": arms}, by="arm") == reply(
        {"x": WEIGHTS[::-1], "arm": arms}, by="arm"
    )


def test_the_overall_histogram_adds_nothing_to_those_of_the_groups():
    overall, *groups = reply({"x": WEIGHTS, "arm": ["a", "b"] * 280}, by="arm")["histogram/x"]
    assert np.array_equal(overall, np.sum(groups, axis=0))


@both_thresholds
def test_thresholds_count_people(thresholds):
    people = np.arange(60).repeat(24)
    table = {"id": people, "ward": np.where(people < 2, "a", "b"), "flag": (people < 9) * 1}
    cells = printed(analyze(TableOne, [table], rules=BY_PERSON, by="ward", thresholds=thresholds))
    assert cells["Rows, n"][:3] == ["1440", "withheld", "withheld"]
    assert cells["a"][0] == cells["b"][0] == cells["flag, mean (SD)"][0] == "withheld"


@both_thresholds
def test_the_one_person_who_is_in_both_groups_is_not_counted(thresholds):
    table = {"id": [*range(39), 0], "arm": ["a"] * 20 + ["b"] * 20}
    cells = printed(analyze(TableOne, [table], rules=BY_PERSON, by="arm", thresholds=thresholds))
    assert cells["People, n"][:3] == ["39", "withheld", "withheld"]


def test_a_patient_with_almost_all_rows_does_not_become_the_mean():
    table = {"x": [131.4] * 5000 + WEIGHTS[:20], "id": [0] * 5000 + list(range(1, 21))}
    assert reply(table)["moments/x"][0][0] / 5020 == pytest.approx(131.4, rel=0.01)
    assert reply(table, BY_PERSON)["moments/x"] == [[0, 0]]


def test_24_rows_for_each_patient_do_not_reveal_their_values():
    values = np.random.default_rng(0).normal(75, 12, 60)
    for people, revealed in (None, 60), (np.arange(60).repeat(24), 0):
        means = [[cluster.mean] for cluster in clusters(values.repeat(24), people)]
        assert np.isclose(means, values, rtol=0, atol=1e-5).sum() == revealed


@pytest.mark.parametrize("value", [143.7, 75.05, 20.3])
def test_a_patient_with_many_rows_does_not_become_a_cluster(value):
    others = np.random.default_rng(0).normal(75, 15, 2000).clip(30, 120)
    assert not clusters([value] * 300 + [*others], [2000] * 300 + [*range(2000)])
    sizes = [
        cluster.rows for cluster in clusters([value] * 15 + [*others], [2000] * 15 + [*range(2000)])
    ]
    first = (others < value).sum()
    of_patient = np.diff(np.cumsum([0, *sizes]).clip(first, first + 15))
    assert of_patient.sum() == 15
    assert (3 * of_patient <= sizes).all()


def test_a_cluster_that_mixes_sentinels_with_values_does_not_become_a_quartile():
    assert clusters(WEIGHTS[:30])
    assert not clusters([999] * 4 + WEIGHTS[:26])


def test_clusters_do_not_mix_one_value_with_known_ones():
    values = np.sort([0] * 459 + [37.5, *WEIGHTS[:40]])
    zeros, following, *_ = clusters(values)
    assert zeros[:2] == (0, 459)
    assert following[:2] == pytest.approx((values[459:469].mean(), 10))


def test_subtracting_the_clusters_from_the_total_does_not_isolate_a_value():
    values = np.repeat([0, 1, 2, 3, 4, 7], [113, 94, 77, 52, 31, 1])
    assert [cluster.rows for cluster in clusters(values)] == [110, 90, 80, 50, 30]


def test_chosen_edges_do_not_find_an_extreme_value():
    values = np.sort([*WEIGHTS[:199], 131.4])
    edges = np.linspace(0, 200, 5000)
    for rules, size in (None, 1), (RULES, 10):
        histogram = np.array(reply({"x": values}, rules, edges)["histogram/x"][0])
        lowest, *_, highest = from_histogram(histogram, edges)
        assert lowest.mean == pytest.approx(values[:size].mean())
        assert highest.mean == pytest.approx(values[-size:].mean())
    with pytest.raises(DeclinedError, match="malformed"):
        reply({"x": values}, edges=edges[::-1])


def test_the_order_of_the_rows_does_not_change_a_reply():
    table = pl.DataFrame({"id": np.arange(560) // 4, "x": WEIGHTS})
    assert reply(table, BY_PERSON) == reply(table.reverse(), BY_PERSON)


@pytest.mark.parametrize(
    "text",
    [
        "Ann Example,1961-03-14,71.5\n" + "Bob,1970-01-01,80\n" * 20,
        "Ann Example,Bonn\n" + "Bob,Kiel\n" * 20,
        'x,day\n80,mon\n71.5,"Ann Example"x,y,z\n',
    ],
    ids=["no header", "no header and only text", "a broken line"],
)
def test_a_table_that_cannot_be_used_reveals_nothing_in_its_error(tmp_path, text):
    (tmp_path / "table.csv").write_text(text)
    with pytest.raises(TaskSetupError) as error:
        reply(tmp_path / "table.csv", codebook={"variables": {"x": {}}})
    for secret in "Example", "Bonn", "1961", "71.5", str(tmp_path):
        assert secret not in error.value.message
