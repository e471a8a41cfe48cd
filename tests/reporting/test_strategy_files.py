"""A strategy's result files in the report and in the terminal."""

import pytest

from fedcore.protocol.run_files import EVENTS, RESULTS
from fedcore.reporting.views.final_message import final_lines
from fedcore.reporting.write_report import rebuild, write_report
from support.browser import references

FILES = {
    "estimates.csv": "term,value,code\n<i>age\x1b,0.123456789,007\n",
    "long.csv": "number\n" + "".join(f"{number}\n" for number in range(9000, 9040)),
    "huge.csv": "number\n" + "77777\n" * 1000,
    "ragged.csv": "a,b\n88888\n",
    "plot.svg": '<svg xmlns="http://www.w3.org/2000/svg"><text>drawn</text></svg>',
    "model.json": "{}",
}


@pytest.fixture
def summary(tmp_path, two_rounds):
    (tmp_path / EVENTS).write_bytes(b"".join(event.to_line() for event in two_rounds))
    (tmp_path / RESULTS).mkdir()
    for name, text in FILES.items():
        (tmp_path / RESULTS / name).write_text(text)
    return rebuild(tmp_path)


@pytest.mark.long
def test_the_report_starts_with_the_results_and_escapes_them(tmp_path, summary):
    page = write_report(tmp_path, summary).read_text()
    first = page.split("<section>")[1]
    assert "<h2>Results</h2>" in first
    assert r"<td>&lt;i&gt;age\x1b</td><td>0.1235</td><td>007</td>" in first
    assert first.index('id="result-plot.svg"') < first.index("0.1235") < first.index("9039")
    assert all(f"results/{name}" in first for name in FILES)
    assert not any(text in first for text in ("<td>77777", "<td>88888", "<svg"))
    assert all(one.startswith("data:image/") for one in references(page))


def test_the_terminal_shows_short_tables_and_names_all_files(summary):
    text = "\n".join(final_lines(summary, []))
    assert r"  <i>age\x1b  0.1235   007" in text
    assert "9039" not in text
    assert all(name in text for name in FILES)
