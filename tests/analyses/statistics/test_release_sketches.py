"""The sketches of a release depend on the values, and not on how an export stores or
orders them.
"""

import numpy as np
import polars as pl
import pytest

from fedcore.analyses.statistics.differencing import Release
from fedcore.tasks import DatasetRules


def release_of(table, person=None):
    return Release.of_rows(
        "sums", None, table, DatasetRules(person=person), {"x": table["x"].is_not_null().to_numpy()}
    )


@pytest.mark.parametrize(
    ("texts", "dtypes"),
    [
        ([*map(str, range(-50, 50)), None], [pl.Int16, pl.Int64, pl.Float32, pl.Float64]),
        (["0.1", "2.5", "-3", "1e-7", None], [pl.Float32, pl.Float64]),
        ([str(2**60 + number) for number in range(9)], [pl.Int64]),
        (["2020-01-31", "2021-02-01"], [pl.Date]),
        (["north", "01", "1", "1.50"], [pl.Categorical]),
    ],
)
def test_the_type_of_a_column_does_not_matter(texts, dtypes):
    table = pl.DataFrame({"x": texts})
    sketch = release_of(table).sketches["x"]
    assert sum(sketch) == table["x"].count()
    assert np.count_nonzero(sketch) > 0.85 * sum(sketch), "different values share buckets"
    for dtype in dtypes:
        column = table["x"].str.to_date() if dtype == pl.Date else table["x"].cast(dtype)
        assert release_of(column.reverse().to_frame()).sketches["x"] == sketch


@pytest.mark.parametrize("person", [None, "id"])
def test_one_changed_person_is_noticed_in_another_export(person):
    random = np.random.default_rng(0)
    table = pl.DataFrame({"id": random.integers(0, 9000, 20_000), "x": random.normal(size=20_000)})
    first, exported = (
        release_of(table, person),
        table.with_columns(pl.col("id") * 7 + 1).sample(fraction=1, shuffle=True, seed=0),
    )
    assert first.people == (table["id"].n_unique() if person else len(table))
    assert release_of(exported, person).risks([first]) == []
    assert len(release_of(exported[1:], person).risks([first])) == 1
