"""A code for a missing value applies in the column's own type, or is refused."""

from datetime import date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path

import polars as pl
import pytest

from fedcore.spec.sections.codebook import MeasuredVariable
from fedcore.tasks.errors import TableError
from fedcore_studies.analyses import read_table
from fedcore_studies.analyses.cohort.mapping import ColumnMapping, MismatchError, map_table


def times(text):
    return pl.Series([datetime.fromisoformat(one) for one in ("2020-01-09 10:00", text)])


def write(folder, values, suffix="parquet"):
    file = folder / f"a.{suffix}"
    getattr(pl.DataFrame({"x": values}), f"write_{suffix}")(file)
    return file


@pytest.mark.parametrize("suffix", ["csv", "parquet"])
@pytest.mark.parametrize(
    ("values", "code"),
    [
        (times("9999-12-31"), "9999-12-31"),
        (times("9999-12-31"), "9999-12-31 00:00:00"),
        (times("9999-12-31 23:59:59.997"), "9999-12-31"),
        (times("2020-01-09"), "2020-01-09 00:00"),
        (times("1900-01-01").dt.cast_time_unit("ns"), "1900-01-01T00:00"),
        (times("1970-01-01").dt.replace_time_zone("Europe/Berlin"), "1970-01-01"),
        (times("1970-01-01").dt.convert_time_zone("America/New_York"), "1970-01-01"),
        (times("1970-01-01").dt.replace_time_zone("UTC"), "1970-01-01T01:00+01:00"),
        ([date(2020, 1, 9), date(9999, 12, 31)], "9999-12-31 00:00:00"),
        ([True, False], "FALSE"),
        ([10**18 - 2, 10**18 - 1], "9" * 18),
        ([Decimal("1.50"), Decimal("99.90")], "99.9"),
    ],
)
def test_a_code_matches_by_value(tmp_path, values, code, suffix):
    file = write(tmp_path, values, suffix)
    for settings in {"missing_in": {"x": [code]}}, {"missing": [code, "-9", "9999-01-01 00:00"]}:
        assert read_table(file, **settings)["x"].is_null().to_list() == [False, True]


@pytest.mark.parametrize(
    ("values", "code", "settings"),
    [
        (times("9999-12-31"), "31.12.9999", {"date_format": "%d.%m.%Y"}),
        ([20200109, 99991231], "9999-12-31", {"dates": {"x": "%Y%m%d"}}),
        ([20200109, -9], "-9", {"dates": {"x": "%Y%m%d"}}),
        ([time(10), time(0)], "00:00", {}),
    ],
)
def test_a_code_may_have_the_stored_or_the_declared_type(tmp_path, values, code, settings):
    table = read_table(write(tmp_path, values), missing_in={"x": [code]}, **settings)
    assert table["x"].is_null().to_list() == [False, True]


@pytest.mark.parametrize(
    ("values", "code"),
    [
        (times("9999-12-31"), "31.12.9999"),
        (times("9999-12-31"), "9999-12-31T00:00Z"),
        ([timedelta(days=-9)], "-9"),
        ([True], "9"),
        ([99991231], "9999-12-31"),
    ],
)
def test_refuses_a_code_that_its_column_cannot_hold(tmp_path, values, code):
    with pytest.raises(TableError, match="missingIn") as error:
        read_table(write(tmp_path, values), missing_in={"x": [code]})
    assert code not in error.value.message


def test_the_codes_of_a_mapping_apply_to_timestamps():
    table = pl.DataFrame({"x": times("9999-12-31")})
    variables = {"x": MeasuredVariable(type="date")}
    mapped = map_table(table, variables, {"x": ColumnMapping(missing=("9999-12-31",))})
    assert mapped["x"].is_null().to_list() == [False, True]
    with pytest.raises(MismatchError, match="is not a date"):
        map_table(table, variables, {"x": ColumnMapping(missing=("31.12.9999",))})


def test_the_timestamps_of_spark_and_hive_keep_their_distant_years():
    # pyarrow has written it with use_deprecated_int96_timestamps=True and store_schema=False.
    file = Path(__file__).with_name("int96.parquet")
    assert read_table(file)["end"].dt.year().to_list() == [2020, 9999, 1, 4712]
    table = read_table(file, missing=["9999-12-31", "0001-01-01", "4712-12-31"])
    assert table["end"].is_null().to_list() == [False, True, True, True]


def test_nanoseconds_keep_their_time_zone(tmp_path):
    values = times("2021-01-01").dt.replace_time_zone("Europe/Berlin")
    table = read_table(write(tmp_path, values.dt.cast_time_unit("ns")))
    assert table["x"].dtype == values.dtype
    assert table["x"].to_list() == values.to_list()


@pytest.mark.parametrize("text", ["9999-12-31T23:59:59-05:00", "0001-01-01T00:00:00+01:00"])
def test_a_time_that_leaves_the_calendar_in_utc_must_be_declared(tmp_path, text):
    file = write(tmp_path, ["2020-01-09T10:00:00-05:00", text], "csv")
    with pytest.raises(TableError, match="missingIn"):
        read_table(file)
    assert read_table(file, missing_in={"x": [text[:10]]})["x"].null_count() == 1
