"""Reading tables."""

from datetime import UTC, date, datetime

import numpy as np
import polars as pl
import pytest

from fedcore.tasks import Context, InvalidParameterError
from fedcore.tasks.errors import TableError, TaskSetupError
from fedcore_studies.analyses import read_table, site_table


def test_tables_of_other_programs(tmp_path):
    (tmp_path / "german.csv").write_text(
        "Größe;Eintritt;Raucher\n1,75;2025-03-01;ja\n1,80;2025-03-02;nein\n", encoding="cp1252"
    )
    table = read_table(tmp_path / "german.csv", encoding="cp1252")
    assert table.to_dicts()[0] == {"Größe": 1.75, "Eintritt": table["Eintritt"][0], "Raucher": "ja"}
    assert table["Eintritt"].dtype == pl.Date
    (tmp_path / "quoted.csv").write_text('t,code\n"37,5",1 a\n"38,0",2\n')
    assert read_table(tmp_path / "quoted.csv").to_dict(as_series=False) == {
        "t": [37.5, 38.0],
        "code": ["1 a", "2"],
    }
    folder = tmp_path / "parts"
    folder.mkdir()
    pl.DataFrame({"a": [1, 2], "b": ["x", "y"]}).write_parquet(folder / "1.parquet")
    pl.DataFrame({"b": ["z"], "a": [2.5]}).write_parquet(folder / "2.parquet")
    assert read_table(folder).rows() == [(1.0, "x"), (2.0, "y"), (2.5, "z")]
    (folder / "3.csv").write_text("c\n1\n")
    with pytest.raises(ValueError, match=r"1\.parquet and 3\.csv have different columns"):
        read_table(folder)


@pytest.mark.parametrize(
    "lines",
    [
        ["1961-03-17,187.25,3.14159", "1950-05-01,100.5,4.5"],
        ["Ann Example,F,71.5", "Bob Example,M,80"],
        ["Ann Example;17.03.1961", "Bob Example;01.05.1950"],
        ["Ann Example,1961-03-17T08:30:00", "Bob Example,1950-05-01T09:00:00"],
        ["Ann Example,F", "Bob Example,M", "Eve Example,F"],
        ["61 1 187.25 -9", "50 0 100.5 2"],
    ],
)
def test_a_first_record_is_not_taken_for_a_header(tmp_path, lines):
    (tmp_path / "table.csv").write_text("\n".join(lines))
    with pytest.raises(ValueError, match="seems to have no header") as error:
        read_table(tmp_path / "table.csv")
    assert not any(
        value in str(error.value).replace(str(tmp_path), "") for value in ("Ann", "61", "187")
    )


def test_names_may_have_digits_or_occur_as_values(tmp_path):
    (tmp_path / "table.csv").write_text("smoker,2nd_dose,e1\nsmoker,1,2\nnever,3,4\n")
    assert read_table(tmp_path / "table.csv").columns == ["smoker", "2nd_dose", "e1"]


def test_a_file_that_cannot_be_parsed_is_named(tmp_path):
    (tmp_path / "table.csv").write_text("a,b\n1,2\n1,2,3\n")
    with pytest.raises(ValueError, match=r"cannot read .*table\.csv"):
        read_table(tmp_path / "table.csv")


def read(folder, text, declared=None, **settings):
    (folder / "table.csv").write_text(text)
    if declared is not None:
        (folder / "table.format.yaml").write_text(declared)
    return read_table(folder / "table.csv", **settings).to_dict(as_series=False)


def with_cells(cells, separator=";"):
    return f"id{separator}x\n" + "".join(
        f'{row}{separator}"{cell}"\n' for row, cell in enumerate(cells)
    )


@pytest.mark.parametrize(
    ("cells", "expected"),
    [
        (["1", "?", "", " NA", "-9"], [1, None, None, None, -9]),
        (["63.0", ".7", "1e3", "inf", "\u22122"], [63, 0.7, 1000, np.inf, -2]),
        (["3,250", "0,125"], [3.25, 0.125]),
        (["3.250", "12.5"], [3.25, 12.5]),
        (["2024-07-16", "?"], [date(2024, 7, 16), None]),
        (["2024-07-16T10:00:00+02:00"], [datetime(2024, 7, 16, 8, tzinfo=UTC)]),
        (["TRUE", "false", ""], [True, False, None]),
        (["1", "2a", "2b"], ["1", "2a", "2b"]),
        (["9" * 20, "9" * 19 + "8"], ["9" * 20, "9" * 19 + "8"]),
        (["two\nlines", "a;b"], ["two\nlines", "a;b"]),
        (["?", "?"], [None, None]),
    ],
    ids=str,
)
def test_unambiguous_values_need_no_format(tmp_path, cells, expected):
    assert read(tmp_path, with_cells(cells))["x"] == expected


@pytest.mark.parametrize(
    ("cells", "separator", "declared", "expected"),
    [
        (["950", "3,250"], ",", 'thousands: ","', [950, 3250]),
        (["950", "3.250"], ",", 'thousands: "."', [950, 3250]),
        (["1.125", "3.375"], ";", 'thousands: "."', [1125, 3375]),
        (["1.125", "3.375"], "\t", 'decimal: "."', [1.125, 3.375]),
        (["1,125", "3,375"], ";", 'decimal: ","', [1.125, 3.375]),
        (["1.234.567,5", "8,25"], ";", 'thousands: "."', [1234567.5, 8.25]),
        (["3\u00a0250,5", "4 000"], ";", 'thousands: " "', [3250.5, 4000]),
        (["3'250", "950"], ";", 'thousands: "\'"', [3250, 950]),
        (["150", "187", "n.a."], ",", "missing: [n.a.]", [150, 187, None]),
        (["150", "187", *["unk"] * 3], ",", "missing: unk", [150, 187, None, None, None]),
        (["01067", "53111"], ",", "text: [x]", ["01067", "53111"]),
        (["045", "101"], ",", "numbers: [x]", [45, 101]),
        (
            ["16.07.24", "17.03.61"],
            ";",
            'dateFormat: "%d.%m.%y"\nearliestYear: 1930',
            [date(2024, 7, 16), date(1961, 3, 17)],
        ),
        (["03/04/2020", "?"], ",", 'dateFormat: "%m/%d/%Y"', [date(2020, 3, 4), None]),
        (["16JUL2024"], ",", 'dates: {x: "%d%b%Y"}', [date(2024, 7, 16)]),
        (["2024-07-16", "0000-00-00"], ",", "missing: [0000-00-00]", [date(2024, 7, 16), None]),
    ],
    ids=str,
)
def test_ambiguous_files_need_the_setting_that_the_error_names(
    tmp_path, cells, separator, declared, expected
):
    with pytest.raises(
        TableError,
        match=rf'table\.format\.yaml.*\n  column "x" .* set .*{declared.partition(":")[0]}',
    ) as error:
        read(tmp_path, with_cells(cells, separator))
    assert "column 2 " in error.value.message
    assert not [text for text in [*cells, '"x"', "[x]", "table.csv"] if text in error.value.message]
    assert read(tmp_path, with_cells(cells, separator), declared)["x"] == expected


def test_a_comma_separated_file_has_decimal_points_unless_it_shows_otherwise(tmp_path):
    assert read(tmp_path, "x,y\n1.125,1\n3.250,2\n")["x"] == [1.125, 3.25]
    with pytest.raises(TableError, match='column "x" has a mark'):
        read(tmp_path, 'x,y\n1.125,"1,5"\n3.250,2\n')


@pytest.mark.parametrize(
    ("text", "declared", "message"),
    [
        ("x;y\n3,25;1\n", 'thousands: ","', "unexpected marks"),
        ("x;y\n3.250;1\n", 'decimal: ","', "unexpected marks"),
        ("x;y\n16.07.24;1\n", 'dateFormat: "%d.%m.%Y"', "do not fit dateFormat"),
        ("x;y\n16.07.24;1\n", 'dateFormat: "%d.%m.%y"', "need earliestYear"),
        (
            "x;y\n16.07.2024;1\n31.02.2024;1\n",
            'dateFormat: "%d.%m.%Y"',
            "not dates in its format, as in record 2",
        ),
        ("x;y\n16.07.2024;1\n", "dateFormat: DD.MM.YYYY", "must be a strptime format"),
        ("x;y\n20240716;1\n", 'dateFormat: "%Y%m%d"', "name their columns"),
        ("x,y\n1,2\n", "missingIn: {z: [0]}", 'no column "z"'),
        ("x,y\n1,2\n", "header: true\nseperator: tab", r"format\.yaml:2: seperator"),
        ("1,2\n", "header: false", "needs columns"),
        ("1,2\n", "columns: [x, y, z]", "2 fields per line, but 3 names"),
        ("x,y\n1,2\n", "columns: [x, y]", "set header: true"),
        ("x,y,z\n1,2,3\n1,3\n", "", "line 3: it has lines with different numbers of fields"),
        ('x,y\n1,"2\n3,4\n', "", "quotation mark"),
        ("x,x\n1,2\n", "", "repeats a name"),
        ("x y\n1 2\n", "", "separator: blanks"),
        ("size, m;y\n1,5;2\n", "", "more than one possible separator"),
    ],
)
def test_a_table_that_does_not_fit_its_format_is_refused(tmp_path, text, declared, message):
    with pytest.raises(TableError, match=message):
        read(tmp_path, text, declared)


def test_a_file_without_header_with_blanks_and_numeric_codes(tmp_path):
    text, declared = (
        " 40  1\t289 -9.0\n\n49 0 0 0 \n",
        "columns: [age, sex, chol, ca]\nseparator: blanks\nmissing: [-9]\n",
    )
    expected = {"age": [40, 49], "sex": [1, 0], "chol": [289, None], "ca": [None, 0]}
    assert read(tmp_path, text, declared + "missingIn: {chol: [0]}") == expected
    assert read(tmp_path, text, declared, missing_in={"chol": [0]}) == expected
    assert read(tmp_path, text, declared, missing=[])["ca"] == [-9, 0]
    (tmp_path / "links").mkdir()
    (tmp_path / "links/site.csv").symlink_to(tmp_path / "table.csv")
    assert read_table(tmp_path / "links/site.csv").columns == list(expected)
    (tmp_path / "links/format.yaml").write_text("columns: [a, b, c, d]\nseparator: blanks")
    assert read_table(tmp_path / "links").columns == list("abcd")


def test_headers_encodings_and_default_codes(tmp_path):
    assert read(tmp_path, "2019,2020\n1,2\n", header=True) == {"2019": [1], "2020": [2]}
    assert read(
        tmp_path, "Alter,Land\n61,NA\n", header=True, columns=["age", "in"], default_missing=False
    ) == {"age": [61], "in": ["NA"]}
    assert read(tmp_path, '\ufeff"","a, b"\r\n1,2\r\n') == {"column_1": [1], "a, b": [2]}
    assert read(tmp_path, "x\n1,5\n\n2\n") == {"x": [1.5, None, 2]}
    assert read(tmp_path, "x,y\n") == {"x": [], "y": []}
    for encoding in ("utf-16", "cp1250"):
        (tmp_path / "table.csv").write_text("city\tx\nŁódź\t1\n", encoding=encoding)
        assert read_table(tmp_path / "table.csv", encoding=encoding).rows() == [("Łódź", 1)]
        with pytest.raises(TableError, match="is not text in UTF-8; set encoding"):
            read_table(tmp_path / "table.csv")


STAYS = "patient,age,days\n" + "".join(f"P{number},6{number},{number}\n" for number in range(1, 7))


@pytest.mark.parametrize(
    ("above", "below", "line", "settings"),
    [
        ("Stays in March,,\n,,\n", "", 3, {"skip_lines": 2}),
        ("Stays\n", "", 2, {"skip_lines": 1}),
        ("# north ward, exported in March\n\n", "", 3, {"skip_lines": 2}),
        ("sep=,\nStays\n", "", 3, {"skip_lines": 2}),
        ("", "Total,,21\n", 8, {"footer_lines": 1}),
        ("", ",,\nSumme:,381,21\n,,\n", 9, {"footer_lines": 3}),
        ("", ",,21\n", 8, {"footer_lines": 1}),
        ("", ",,\nSource: the ward,,\n", 9, {"footer_lines": 2}),
        ("", "Source: the ward\n", 8, {"footer_lines": 1}),
    ],
)
def test_a_title_or_a_total_is_named_and_can_be_skipped(tmp_path, above, below, line, settings):
    with pytest.raises(TableError, match=rf"line {line}\b"):
        read(tmp_path, above + STAYS + below)
    assert read(tmp_path, above + STAYS + below, **settings) == read(tmp_path, STAYS)


def test_a_stated_separator_and_empty_rows_at_the_end_need_no_setting(tmp_path):
    text = f"sep=;\r\n{STAYS.replace(',', ';')};;\n;;\n"
    assert read(tmp_path, text) == read(tmp_path, STAYS)


def test_a_category_may_be_called_total(tmp_path):
    assert read(tmp_path, "hip,age\ntotal,61\npartial,70\ntotal,65\n")["age"] == [61, 70, 65]
    assert read(tmp_path, STAYS + "Total,,21\n", footer_lines=0)["days"][-1] == 21


def test_a_format_applies_to_parquet_files(tmp_path):
    columns = {
        "x": [-9.0, np.nan, 1.5],
        "zip": ["01067", "?", "53111"],
        "day": [20240716, -9, 20240717],
        "ward": [1, 2, 3],
    }
    pl.DataFrame(columns).write_parquet(tmp_path / "table.parquet")
    (tmp_path / "table.format.yaml").write_text(
        'missing: [-9]\ndates: {day: "%Y%m%d"}\ntext: [ward]'
    )
    expected = [
        (None, "01067", date(2024, 7, 16), "1"),
        (None, None, None, "2"),
        (1.5, "53111", date(2024, 7, 17), "3"),
    ]
    assert read_table(tmp_path / "table.parquet").rows() == expected
    with pytest.raises(TableError, match="separator does not apply to Parquet"):
        read_table(tmp_path / "table.parquet", separator=";")


def test_the_files_of_a_folder_must_agree_on_types(tmp_path):
    (tmp_path / "1.csv").write_text("x,day\n1,?\n")
    (tmp_path / "2.csv").write_text("x,day\n2,2024-07-16\n")
    assert read_table(tmp_path).rows() == [(1, None), (2, date(2024, 7, 16))]
    (tmp_path / "3.csv").write_text("x,day\nunknown,2024-07-16\n")
    with pytest.raises(TableError, match='column "x" has different types'):
        read_table(tmp_path)


def test_a_worker_finds_its_table_and_nothing_outside_of_its_folder(tmp_path):
    data, job = tmp_path / "data", tmp_path / "job"
    for folder in data, job:
        folder.mkdir()
        (folder / "site-1.csv").touch()
    (data / "link.csv").symlink_to(job / "site-1.csv")
    (data / "up").symlink_to(tmp_path)

    def find(table, data_dir=data, job_dir=job):
        return site_table(
            Context(1, 2, 0, {} if table is None else {"table": table}, data_dir, job_dir=job_dir)
        )

    assert find(None) == data
    assert find("site-{index}.csv") == data / "site-1.csv"
    assert find("site-{index}.csv", None) == job / "site-1.csv"
    assert find("link.csv") == data / "link.csv"
    for table in "", "../job/site-1.csv", str(job / "site-1.csv"), "up/job/site-1.csv", "up":
        with pytest.raises(InvalidParameterError, match="within the data folder"):
            find(table)
    for arguments in (
        (None, None),
        ("site-1.csv", None, None),
        ("site-2.csv",),
        ("site-1.csv", data / "site-1.csv"),
    ):
        with pytest.raises(TaskSetupError, match="the worker"):
            find(*arguments)


@pytest.mark.parametrize("suffix", ["csv", "parquet"])
def test_only_the_columns_in_use_are_read(tmp_path, suffix):
    table = pl.DataFrame({"code": ["01", "02"], "b c": [1.5, None], "d": [3, 4], "ab": ["x", "y"]})
    getattr(table, f"write_{suffix}")(path := tmp_path / f"table.{suffix}")
    assert read_table(path, usecols=["d", "absent", "b c"]).to_dict(as_series=False) == {
        "b c": [1.5, None],
        "d": [3, 4],
    }
    assert read_table(path, usecols=["ab"], text=["code"]).columns == ["ab"]


@pytest.mark.parametrize("other", [[0.1, 2.0], [2**40, 2]])
def test_a_float32_keeps_its_decimal_value_when_another_file_widens_the_column(tmp_path, other):
    pl.DataFrame({"dose": pl.Series([0.1, None], dtype=pl.Float32)}).write_parquet(
        tmp_path / "a.parquet"
    )
    pl.DataFrame({"dose": other}).write_csv(tmp_path / "b.csv")
    assert read_table(tmp_path)["dose"].to_list() == [0.1, None, *other]


def test_columns_that_are_not_in_use_still_show_what_a_point_means(tmp_path):
    (path := tmp_path / "table.csv").write_text('weight,dose\n"61,5",1.250\n"70,2",2.500\n')
    with pytest.raises(TableError) as refused:
        read_table(path, usecols=["dose"])
    assert "column 2 has a mark that may separate decimals or thousands" in refused.value.message
