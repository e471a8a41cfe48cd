"""The statistics task: its totals are those of the pooled data, and known attacks on it fail.

Where an attack recovers a value, it also runs with the protection off,
and must then succeed.
"""

import json
from datetime import date, timedelta

import numpy as np
import polars as pl
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fedcore.analyses import Schema, read_table
from fedcore.analyses.statistics.question import read_question
from fedcore.analyses.statistics.strategy import PooledStatistics
from fedcore.analyses.statistics.summary import summarize
from fedcore.analyses.statistics.sums import from_sums, zero_sums
from fedcore.analyses.statistics.task import Statistics, task
from fedcore.cli.stats import describe
from fedcore.strategy import run_in_process
from fedcore.tasks import Context, DatasetRules, InvalidParameterError, Work
from fedcore.tasks.errors import TaskSetupError, describe_error

WEIGHTS = np.random.default_rng(0).normal(75, 12, 560).round(1).tolist()


def run(*sites, rounds=2):
    """Run the strategy of a statistics job, and return the totals."""
    columns = json.dumps(sites[0].question)
    return run_in_process(
        PooledStatistics, sites, rounds=rounds, task_parameters={"columns": columns}
    ).weights


def released(question, summary):
    """Return the task of a site that has released this summary, without files."""
    site = object.__new__(Statistics)
    site.question, site.summary = question, summary
    return site


def pooled(tables, question, min_count=10, rounds=2):
    sites = [released(question, summarize(table, None, min_count, question)) for table in tables]
    return Schema.combine([from_sums(run(*sites, rounds=rounds))])


def seen(values, kind="number", *, people=None, min_count=10):
    """Return all that a coordinator learns about a column from one site without
    secure aggregation.
    """
    table, question = (
        pl.DataFrame({"x": values, "id": people or range(len(values))}, strict=False),
        {"x": kind},
    )
    return from_sums(run(released(question, summarize(table, "id", min_count, question)))).columns[
        "x"
    ]


def total(column):
    return column.mean * column.count


@pytest.fixture
def site(tmp_path):
    """Return what creates a site's task in a new job, from its table as a dict of columns or as
    text.
    """

    def create(
        table,
        columns="weight: number",
        *,
        file="table.csv",
        person=None,
        min_count=10,
    ):
        (tmp_path / file).write_text(
            table if isinstance(table, str) else pl.DataFrame(table, strict=False).write_csv()
        )
        rules = DatasetRules(
            person,
            ("weight", "load", "day"),
            min_count=min_count,
        )
        return task(Context(0, 3, 0, {"columns": columns}, tmp_path / file, dataset=rules))

    return create


# -- the numbers are right -------------------------------------------------------------------------


@pytest.mark.slow
@given(
    st.lists(
        st.lists(st.floats(-1e6, 1e6) | st.none(), min_size=1, max_size=50), min_size=1, max_size=3
    )
)
def test_mean_and_deviation_are_those_of_all_values(sites):
    tables = [pl.DataFrame({"x": values}, schema={"x": pl.Float64}) for values in sites]
    values = np.array([value for site in sites for value in site if value is not None])
    for schema in (
        pooled(tables, {"x": "number"}, 1),
        Schema.combine([summarize(table, min_count=1) for table in tables]),
    ):
        column = schema.columns["x"]
        assert column.count == len(values)
        if len(values):
            assert column.mean == pytest.approx(values.mean(), abs=1e-6)
            assert column.std == pytest.approx(values.std(), abs=1e-6)


def test_an_ordinary_table_has_the_pooled_statistics():
    random = np.random.default_rng(0)

    def table(rows, shift):
        return pl.DataFrame(
            {
                "age": [None] * 3 + random.normal(55 + shift, 12, rows - 3).round().tolist(),
                "tiny": random.normal(1e-9, 1e-10, rows),
                "narrow": random.normal(1e9, 1, rows),
                "children": random.poisson(2, rows),
                "died": random.integers(0, 2, rows),
                "stage": random.integers(1, 4, rows).astype(float),
                "admitted": [
                    date(2025, 1, 1) + timedelta(int(day)) for day in random.integers(0, 365, rows)
                ],
            }
        )

    tables = [table(200, 0), table(300, 5), table(1000, 10)]
    numbers = dict.fromkeys(["age", "tiny", "narrow", "children", "died"], "number")
    schema = pooled(tables, {**numbers, "admitted": "date", "stage": ("1", "2")})
    everyone = pl.concat(tables).with_columns(pl.col("admitted").dt.epoch("s"))
    assert (schema.rows, schema.people, schema.sites) == ((1500,), 1500, 3)
    for name in [*numbers, "admitted"]:
        column, values = schema.columns[name], everyone[name].drop_nulls().to_numpy()
        assert (column.count, column.missing) == (len(values), 1500 - len(values))
        assert column.mean == pytest.approx(values.mean(), rel=1e-14, abs=0)
        assert column.std == pytest.approx(values.std(), rel=1e-6, abs=0)
    assert list(schema.columns["children"].quantiles.values()) == pytest.approx(
        np.quantile(everyone["children"], [0.05, 0.25, 0.5, 0.75, 0.95])
    )
    stages = everyone["stage"].to_list()
    assert schema.columns["stage"].categories == {
        "1": stages.count(1),
        "2": stages.count(2),
        "": stages.count(3),
    }
    features = schema.encode(tables[0], outcome=(), unknown_categories="missing")
    assert (
        features[:, schema.features(outcome=()).index("stage=1")].sum()
        == (tables[0]["stage"] == 1).sum()
    )


@pytest.mark.parametrize(
    ("distribution", "parameters"),
    [("normal", (37, 0.5)), ("normal", (0, 1)), ("lognormal", (0, 1.5))],
)
def test_quantiles_are_within_one_percent_of_the_records(distribution, parameters):
    sites = [
        getattr(np.random.default_rng(count), distribution)(*parameters, count)
        for count in (3_000, 10_000, 500)
    ]
    tables, values = (
        [pl.DataFrame({"x": values}) for values in sites],
        np.sort(np.concatenate(sites)),
    )
    for schema in (
        pooled(tables, {"x": "number"}),
        Schema.combine([summarize(table) for table in tables]),
    ):
        quantiles = schema.columns["x"].quantiles
        assert np.searchsorted(values, list(quantiles.values())) / len(values) == pytest.approx(
            [0.05, 0.25, 0.5, 0.75, 0.95], abs=0.01
        )
    assert pooled(tables, {"x": "number"}, rounds=1).columns["x"].quantiles == {}


@pytest.mark.parametrize("share", [0.02, 0.15])
@pytest.mark.parametrize("sentinel", [999_999, -999, 0, 1e37])
@pytest.mark.parametrize(
    ("distribution", "parameters"),
    [
        ("normal", (5, 1)),
        ("normal", (0, 1)),
        ("normal", (128, 2)),
        ("uniform", (1.7e9, 1.701e9)),
        ("pareto", (0.5,)),
    ],
)
def test_quantiles_withstand_sentinels_and_heavy_tails(distribution, parameters, sentinel, share):
    random = np.random.default_rng(0)
    sites = [
        np.where(
            random.random(count) < share,
            sentinel,
            getattr(random, distribution)(*parameters, count),
        )
        for count in (3000, 1000, 2000)
    ]
    quantiles = (
        pooled([pl.DataFrame({"x": values}) for values in sites], {"x": "number"})
        .columns["x"]
        .quantiles
    )
    assert len(quantiles) == 5
    for quantile, value in quantiles.items():
        low, high = np.quantile(np.concatenate(sites), [quantile - 0.01, quantile + 0.01])
        assert low - 1e-8 * abs(low) <= value <= high + 1e-8 * abs(high)


@pytest.mark.parametrize("sentinel", [999, -999])
@pytest.mark.parametrize(("rows", "quantiles"), [(200, 0), (560, 5)])
def test_a_group_that_mixes_sentinels_with_values_does_not_become_a_quantile(
    sentinel, rows, quantiles
):
    table = pl.DataFrame({"x": [float(sentinel)] * 4 + WEIGHTS[4:rows]})
    for schema in pooled([table] * 3, {"x": "number"}), Schema.combine([summarize(table)]):
        found = schema.columns["x"].quantiles
        assert list(found.values()) == pytest.approx(np.quantile(table["x"], list(found)), abs=1)
        assert len(found) == quantiles


def test_quantiles_that_the_histogram_cannot_resolve_are_left_out():
    table, question = (
        pl.DataFrame({"x": [0.0] * 100 + np.random.default_rng(0).normal(1e12, 1, 3000).tolist()}),
        {"x": "number"},
    )
    site = released(question, summarize(table, None, 10, question))
    assert Schema.combine([from_sums(run(site))]).columns["x"].quantiles == {}
    assert "x has no quantiles" in describe([from_sums(run(site))])


@pytest.mark.parametrize(
    ("cells", "declared"),
    [
        (("01", "02"), ("01", "02")),
        (("01", "A2"), ("01", "A2")),
        (("1.50", "2.0"), ("1.50", "2.0")),
        (("1", "2"), ("1.0", "2.0")),
        (("TRUE", "FALSE"), ("TRUE", "FALSE")),
        ((" F", "M "), ("F", "M")),
        ((" 01", " 02"), ("01", "02")),
    ],
    ids=str,
)
def test_categories_match_as_they_are_written_in_the_file(tmp_path, cells, declared):
    if cells[1].strip() == "02":
        (tmp_path / "table.format.yaml").write_text("numbers: [x]")
    (tmp_path / "table.csv").write_text(
        "id, x\n" + f"7,{cells[0]}\n" * 30 + f"7,{cells[1]}\n" * 20 + "7, NA\n" * 10
    )
    assert pooled([read_table(tmp_path / "table.csv")], {"x": declared}).columns["x"].missing == 10
    (tmp_path / "table.csv").write_text("id,x\n" + f"7,{cells[0]}\n" * 30 + f"7,{cells[1]}\n" * 20)
    table = read_table(tmp_path / "table.csv")
    schema = pooled([table], {"x": declared})
    assert schema.columns["x"].categories == {declared[0]: 30, declared[1]: 20}
    assert schema.encode(table, outcome=()).sum(0).tolist() == [30, 20]


def test_codes_that_differ_only_as_text_are_not_confused():
    assert seen(["01"] * 30 + [" 1"] * 20, ("01", "1")).categories == {"01": 30, "1": 20}
    assert seen([1] * 30 + [2] * 20, ("01", "1", "2")).mismatched


def test_sites_that_do_not_contribute_to_a_column_are_counted():
    tables = [{"x": WEIGHTS}, {"y": WEIGHTS}, {"x": ["low", "high"] * 20}, {"x": WEIGHTS[:9]}]
    schema = pooled(map(pl.DataFrame, tables), {"x": "number"})
    column = schema.columns["x"]
    assert (column.count, column.absent, column.mismatched, column.suppressed) == (560, 1, 1, 1)
    assert column.mean == pytest.approx(np.mean(WEIGHTS))
    assert schema.rows == (560 + 560 + 40,)


# -- attacks on one answer -------------------------------------------------------------------------


def test_24_rows_for_each_patient_do_not_reveal_who_is_a_patient():
    names = [f"Example {number}" for number in range(60)]
    rows = [name for name in names for _ in range(24)]
    assert seen(rows, tuple(names)).categories == dict.fromkeys(names, 24), (
        "if rows count as people"
    )
    assert seen(rows, tuple(names), people=rows).categories == {"": 1440}


def test_24_rows_for_each_patient_do_not_reveal_their_values():
    people, values = (
        np.repeat(range(60), 24).tolist(),
        np.repeat(np.random.default_rng(0).normal(75, 12, 60), 24).tolist(),
    )

    def revealed(column):
        return np.isclose(
            [[group.mean] for group in column.groups], values[::24], rtol=0, atol=1e-5
        ).sum()

    assert revealed(seen(values)) >= 10
    assert revealed(seen(values, people=people)) == 0
    assert seen(values[: 9 * 24], people=people[: 9 * 24]).suppressed


@pytest.mark.parametrize("value", [143.7, 75.05, 20.3], ids=["highest", "in the middle", "lowest"])
@pytest.mark.parametrize(("rows", "quantiles"), [(15, 5), (300, 0)])
def test_a_patient_with_many_rows_does_not_become_a_group_or_a_quantile(value, rows, quantiles):
    others = np.random.default_rng(0).normal(75, 15, 2000).clip(30, 120).tolist()
    summary = summarize(
        pl.DataFrame({"x": [value] * rows + others, "id": [-1] * rows + list(range(2000))}), "id"
    )
    groups = summary.columns["x"].groups
    assert len(Schema.combine([summary]).columns["x"].quantiles) == quantiles
    assert ("x has no quantiles" in describe([summary])) == (not quantiles)
    if groups:
        ends = np.cumsum([group.rows for group in groups])
        first = sum(other < value for other in others)
        own = np.diff(np.clip([0, *ends], first, first + rows))
        assert (own <= np.diff([0, *ends]) / 3).all()


def test_a_patient_with_almost_all_rows_does_not_become_the_mean():
    values, people = [131.4] * 5000 + WEIGHTS[:20], [0] * 5000 + list(range(1, 21))
    assert seen(values, people=people, min_count=1).mean == pytest.approx(131.4, rel=0.01)
    assert seen(values, people=people).mean is None


@pytest.mark.parametrize(
    ("others", "solve"),
    [
        ([0] * 499, total),
        ([None] * 499, total),
        (
            [0, 1] * 2000,
            lambda x: 0.5 + np.sqrt(0.25 + x.count * (x.std**2 + x.mean**2) - total(x)),
        ),
        (
            np.random.default_rng(0).normal(0, 0.001, 499).tolist(),
            lambda x: np.sqrt(x.count * (x.std**2 + x.mean**2)),
        ),
    ],
    ids=[
        "all others are 0",
        "all others are missing",
        "all others are 0 or 1",
        "all others are small",
    ],
)
def test_mean_and_deviation_do_not_reveal_the_one_who_differs(others, solve):
    assert solve(seen([*others, 37.5], min_count=1)) == pytest.approx(37.5, abs=1e-3)
    column = seen([*others, 37.5])
    assert column == seen([5] * 100) == seen([None] * 100), (
        "neither a count nor the reason leaves the site"
    )
    assert column.model_dump(exclude_defaults=True) == {"suppressed": 1}


def test_a_few_people_who_differ_are_not_enough():
    assert seen([0] * 500 + WEIGHTS[:9]).suppressed
    assert seen(["no"] * 500 + ["yes"] * 9, ("no", "yes")).suppressed
    assert not seen([0] * 500 + WEIGHTS[:10]).suppressed


def test_groups_do_not_mix_one_value_with_known_ones():
    values = [0] * 459 + [37.5, *WEIGHTS[:40]]
    assert 10 * np.sort(values).reshape(-1, 10).mean(1)[45] == 37.5, "in groups of equal size"
    groups = summarize(pl.DataFrame({"x": values}, strict=False)).columns["x"].groups
    assert groups[:2] == ((0, 459, 459), (pytest.approx(np.sort(values)[459:469].mean()), 10, 0))


def test_subtracting_the_groups_from_the_total_does_not_isolate_a_value():
    def remainder(min_count):
        column = seen(
            [*np.repeat(range(5), [113, 94, 77, 52, 31]).tolist(), 7], min_count=min_count
        )
        return total(column) - sum(
            group.mean * group.rows for group in column.groups if group.mean < 4.5
        )

    assert remainder(1) == pytest.approx(7, abs=1e-3)
    assert remainder(10) == pytest.approx(7 + 4 * 1 - 3 * 2 + 2 * 3 + 1 * 4, abs=1e-3), (
        "the sizes are rounded to tens"
    )


@pytest.mark.slow
@given(
    st.lists(
        st.tuples(st.sampled_from(["a", "b", "c", "d", None]), st.integers(0, 30)),
        min_size=1,
        max_size=100,
    ),
    st.integers(1, 8),
)
def test_no_count_of_a_category_or_of_the_rest_stands_for_few_people(rows, min_count):
    values, people = map(list, zip(*rows, strict=True))
    column = seen(values, ("a", "b", "c"), people=people, min_count=min_count)
    cells = {}
    for value, person in rows if column.count else ():
        cell = (
            None
            if value is None and column.missing
            else value
            if value in column.categories
            else ""
        )
        cells.setdefault(cell, []).append(person)
    assert {cell: len(members) for cell, members in cells.items()} == column.categories | (
        {None: column.missing} if column.missing else {}
    )
    assert all(len(set(members)) >= min_count for members in cells.values())


def test_two_lists_of_categories_do_not_differ_by_a_rare_one():
    values = ["a"] * 50 + ["b"] * 30 + ["c"] * 20 + ["rare"]

    def rest(min_count):
        return [
            seen(values, asked, min_count=min_count).categories.get("", 0)
            for asked in (("a", "b", "c"), ("a", "b", "c", "rare"))
        ]

    assert rest(1) == [1, 0]
    assert rest(10) == [21, 21]


@pytest.mark.parametrize("sign", [1, -1], ids=["maximum", "minimum"])
def test_a_search_with_chosen_edges_does_not_find_an_extreme_value(sign):
    values, question = sign * np.array([*WEIGHTS[:199], 131.4]), {"x": "number"}

    def search(min_count):
        site = released(question, summarize(pl.DataFrame({"x": values}), None, min_count, question))
        center, scale = sign * 75.0, 20.0
        for _ in range(4):  # zoom in on the outermost bin, with invented totals
            forged = zero_sums(question)
            forged["totals"][0] = forged["counts/x"][0] = 1
            forged["moments/x"][:] = center, 0, center, scale**2
            means = [
                group.mean
                for group in from_sums(site.sums(forged, Work(1, 0, 2))).columns["x"].groups
            ]
            center, scale = sign * max(sign * mean for mean in means), scale / 10
        return sign * center

    assert search(1) == pytest.approx(131.4, abs=1e-4)
    assert search(10) == pytest.approx(np.sort(sign * values)[-10:].mean(), abs=1e-4)


@pytest.mark.parametrize(
    "text",
    [
        "Ann Example,1961-03-14,71.5\n" + "Bob,1970-01-01,80\n" * 20,
        "Ann Example,Bonn\n" + "Bob,Kiel\n" * 20,
        "weight,day\n80,mon\n" + '71.5,"Ann Example"x,y,z\n',
    ],
    ids=["no header", "no header and only text", "a broken line"],
)
def test_a_table_that_cannot_be_used_reveals_nothing_in_its_error(site, tmp_path, text):
    with pytest.raises(ValueError, match=r"no header|none of the columns|cannot read") as error:
        site(text)
    assert not isinstance(error.value, InvalidParameterError), "its text would be sent"
    sent = (
        error.value.message
        if isinstance(error.value, TaskSetupError)
        else describe_error(error.value)
    )
    assert not [
        value for value in ("Example", "Bonn", "1961", "71.5", str(tmp_path)) if value in sent
    ]


# -- differencing attacks --------------------------------------------------------------------------

OLD = WEIGHTS[:500]


def test_the_same_question_about_the_same_data_gets_the_same_bytes(site):
    table = pl.DataFrame({"id": np.arange(560) // 4, "weight": WEIGHTS, "load": WEIGHTS})
    first = run(site(table.to_dict(), person="id"))
    again = run(site(table.reverse().with_columns(load=1).to_dict(), person="id", file="copy.csv"))
    assert {name: value.tobytes() for name, value in again.items()} == {
        name: value.tobytes() for name, value in first.items()
    }


def test_a_changed_file_does_not_change_the_answer_of_a_running_job(site, tmp_path):
    running = site({"weight": OLD})
    (tmp_path / "table.csv").write_text(pl.DataFrame({"weight": [*OLD, 131.4]}).write_csv())
    assert from_sums(run(running)).rows == 500


# -- mistakes --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "text",
    [
        "",
        "age",
        "{",
        "age: integer",
        "sex: []",
        "sex: [F, F]",
        "sex: [F, '']",
        "sex: [[F]]",
        "sex: {F: 1}",
    ],
)
def test_an_invalid_question_is_explained(text):
    with pytest.raises(InvalidParameterError, match="NAME: number"):
        read_question({"columns": text})


def test_a_site_that_is_not_set_up_is_told_what_to_do(site, tmp_path):
    given = {}
    steps = {
        "needs a --policy": {"dataset": DatasetRules(columns=("age",))},
        "column weight is not offered": {"dataset": DatasetRules(disclosure="noisy")},
        "only noisy is allowed": {"dataset": DatasetRules()},
        "has no data": {"data_dir": tmp_path},
    }
    for message, repair in steps.items():
        with pytest.raises(TaskSetupError, match=message):
            task(Context(0, 3, 0, {"columns": "weight: number"}, **given))
        given |= repair
    with pytest.raises(ValueError, match='no person column "id"'):
        site({"weight": OLD}, person="id")
