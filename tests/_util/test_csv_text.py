from __future__ import annotations

import csv
import io
import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fedcore._util.files.csv_text import as_cell, format_csv


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("=1+1", "'=1+1"),
        ("@SUM(A1)", "'@SUM(A1)"),
        ("-1+A1", "'-1+A1"),
        ("a;=1+1", "a;'=1+1"),
        ('a; "+A1', "a;' \"+A1"),
        ("a;-1", "a;'-1"),
        ("a\t=1", "a\\t=1"),
        ("a\r\n=1", "a\\r\\n=1"),
        ("a\u202eb\x1b", "a\\u202eb\\x1b"),
    ],
)
def test_a_formula_or_a_control_character_becomes_text(text, expected):
    assert as_cell(text) == expected


@pytest.mark.parametrize(
    "text",
    ["loss", "a=1", "a;b", "-", "++", "-1e-05", "-inf", "-1.2 (0.3)", "10\xa0mg", "größe", ""],
)
def test_other_text_stays_as_it_is(text):
    assert as_cell(text) == text


def test_numbers_stay_numbers():
    assert format_csv([["a", "b", "c"], [-1, -0.5, None]]) == "a,b,c\n-1,-0.5,\n"


@given(st.lists(st.text(st.sampled_from('=+-@;," \t\r\na1')), max_size=3))
def test_no_cell_is_a_formula_whatever_the_separator(names):
    names = [f"{name}A1" for name in names]
    text = format_csv([["round", *names]])
    for separator in ",;\t":
        (cells,) = csv.reader(io.StringIO(text), delimiter=separator)
        assert not any(re.match(r'[ "]*[-=+@]', cell) for cell in cells)
    assert [as_cell(as_cell(name)) for name in names] == [as_cell(name) for name in names]
