"""Runs side by side."""

from __future__ import annotations

import json
import os
import shutil
from pathlib import Path

import pytest

from fedcore.cli.compare import compare
from fedcore.local.runs import find_run
from fedcore.protocol.run_files import EVENTS
from fedcore.reporting.compare import compare_page, compare_tables, read_runs, titles
from fedcore.reporting.html_page import render
from fedcore.reporting.plots import draw_compared, style
from fedcore.reporting.plots.comparison import lines
from support.browser import references
from support.events import make_event


@pytest.fixture
def runs(tmp_path, monkeypatch, two_rounds):
    monkeypatch.chdir(tmp_path)
    for name, events, percent in (("a", two_rounds, 75), ("b", two_rounds[:-2], 50)):
        folder = tmp_path / "runs" / name
        folder.mkdir(parents=True)
        (folder / EVENTS).write_bytes(b"".join(event.to_line() for event in events))
        (folder / "job.yaml").write_text(f"spec: {{rounds: 2, quorum: {{percent: {percent}}}}}\n")
    return tmp_path / "runs"


def test_as_a_table(runs, capsys):
    assert compare(["runs/a", "runs/b"], as_one_object=False, html=None) == 0
    differences, figures = capsys.readouterr().out.split("\n\n")
    lines = figures.splitlines()
    assert lines[0].split() == ["a", "b"]
    assert len({len(line) for line in lines}) == 1, "columns"
    assert next(line.split() for line in lines if line.startswith("phase")) == ["phase", "Succeeded", "Interrupted"]
    assert next(line.split() for line in lines if line.startswith("accuracy"))[-2:] == ["0.875", "0.625"]
    assert differences.splitlines()[1].split() == ["spec.quorum.percent", "75", "50"]


def test_the_main_metric_is_first_and_a_mean_is_not_beside_a_pooled_value(tmp_path):
    for name, pooled in (("a", ["roc_auc"]), ("b", None)):
        fields = {"pooled": pooled, "main_metric": "roc_auc", "best_version": 1}
        events = [make_event("evaluated", seq=n, version=n, metrics={"loss": 2.0, "roc_auc": 1 / n}, **fields) for n in (1, 2)]
        (tmp_path / name).mkdir()
        (tmp_path / name / EVENTS).write_bytes(b"".join(event.to_line() for event in events))
    (table,) = compare_tables(read_runs([tmp_path / "a", tmp_path / "b"]))
    assert table.rows[:4] == [
        ("roc_auc (pooled)", "0.5", "n/a"),
        ("roc_auc (mean of sites)", "n/a", "0.5"),
        ("loss (mean of sites)", "2", "2"),
        ("best roc_auc", "1 (round 1)", "1 (round 1)"),
    ]


def test_as_one_object(runs, capsys):
    assert compare(["runs/a", "latest"], as_one_object=True, html=None) == 0
    told = json.loads(capsys.readouterr().out)
    first, second = told["runs"]
    assert (first["run"], second["run"], second["run_dir"]) == ("a", "b", str(runs / "b"))
    wanted = {"workers": 2, "rounds_completed": 2, "updates_accepted": 4, "updates_late": 1, "worker_restarts": 1, "bytes_sent": 1610}
    assert wanted.items() <= first.items()
    assert (first["round_p50_s"], first["round_max_s"], first["round_trip_p50_s"]) == (1.188, 1.375, 0.75)
    assert told["differences"] == {"spec.quorum.percent": [75, 50]}


def test_the_latest_run_is_the_one_that_was_written_to_last(runs):
    os.utime(runs / "a" / EVENTS, (2e9, 2e9))
    assert find_run("latest") == Path("runs/a")
    (runs.parent / "latest").symlink_to(runs / "b")
    assert find_run("latest") == Path("latest"), "one of that name is meant"


def test_as_a_page(runs, capsys):
    page = runs.parent / "compared.html"
    assert compare(["runs/a", "runs/b", "runs/a"], as_one_object=True, html=page) == 0
    json.loads(capsys.readouterr().out)
    html = page.read_text()
    assert all(found.startswith("data:image/") for found in references(html))
    assert len(references(html)) == len(("accuracy", "loss", "f1", "in time", "rounds", "round trips"))
    assert "Comparison of 3 runs" in html


def test_runs_are_named_by_what_differs(runs):
    assert titles(read_runs([runs / "a", runs / "b"])) == ["a: percent 75", "b: percent 50"]
    assert titles(read_runs([runs / "a"])) == ["a"]


def test_names_of_runs_are_text_whatever_is_in_them(runs):
    for name in ("$a^$", "_hidden", "<b>"):
        shutil.copytree(runs / "a", runs / name)
    compared = read_runs([runs / name for name in ("$a^$", "_hidden", "<b>", "b")])
    drawn = draw_compared({run.name: run.history for run in compared})
    wanted = {"$a^$", "_hidden", "<b>", "b"}
    with style.styled():
        figure = lines({run.name: {1: 0.5} for run in compared}, "title", "across", "up")
    assert {text.get_text() for text in figure.legends[0].get_texts()} == wanted
    assert "<b>" not in render(compare_page(compared, drawn))


def test_what_is_no_run_is_said(runs, capsys):
    assert compare(["runs/a", "runs/c"], as_one_object=False, html=None) == 2
    said = capsys.readouterr()
    assert (said.out, said.err) == ("", "error: runs/c does not exist; `fedcore list` shows the runs in runs/\n")
    assert compare(["runs/a"], as_one_object=False, html=runs / "no/where.html") == 1
    assert "where.html cannot be written: No such file or directory" in capsys.readouterr().err


def test_the_latest_run_where_there_is_none(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert compare(["latest"], as_one_object=False, html=None) == 2
    assert capsys.readouterr().err == "error: no run found in runs/; `fedcore run` starts one\n"
