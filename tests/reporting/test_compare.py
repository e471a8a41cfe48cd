"""Runs side by side."""

from __future__ import annotations

import json
import os
import shutil
from pathlib import Path

import pytest

from fedcore.cli.compare import compare
from fedcore.jobs.local.runs import find_run
from fedcore.protocol.run_files import EVENTS, MODEL
from fedcore.reporting.compare import (
    as_json,
    compare_page,
    compare_tables,
    find_warnings,
    headings,
    read_settings,
    titles,
)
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
    assert next(line.split() for line in lines if line.startswith("phase")) == [
        "phase",
        "Succeeded",
        "Interrupted",
    ]
    assert next(line.split() for line in lines if line.startswith("accuracy"))[-2:] == [
        "0.875",
        "0.625",
    ]
    assert differences.splitlines()[1].split() == ["spec.quorum.percent", "75", "50"]


def test_the_main_metric_is_first_and_a_mean_is_not_beside_a_pooled_value(tmp_path):
    for name, pooled in (("a", ["roc_auc"]), ("b", None)):
        fields = {"pooled": pooled, "main_metric": "roc_auc", "best_version": 1}
        events = [
            make_event(
                "evaluated", seq=n, version=n, metrics={"loss": 2.0, "roc_auc": 1 / n}, **fields
            )
            for n in (1, 2)
        ]
        (tmp_path / name).mkdir()
        (tmp_path / name / EVENTS).write_bytes(b"".join(event.to_line() for event in events))
    (table,) = compare_tables(read_settings([tmp_path / "a", tmp_path / "b"]))
    assert table.rows[:4] == [
        ("roc_auc (pooled)", "0.5", "n/a"),
        ("loss (mean of sites)", "2", "2"),
        ("best roc_auc", "1", "1"),
        ("roc_auc (mean of sites)", "n/a", "0.5"),
    ]


def test_as_one_object(runs, capsys):
    assert compare(["runs/a", "latest"], as_one_object=True, html=None) == 0
    told = json.loads(capsys.readouterr().out)
    first, second = told["runs"]
    assert (first["run"], second["run"], second["run_dir"]) == ("a", "b", str(runs / "b"))
    wanted = {
        "workers": 2,
        "rounds_completed": 2,
        "updates_accepted": 4,
        "updates_late": 1,
        "worker_restarts": 1,
        "bytes_sent": 1610,
    }
    assert wanted.items() <= first.items()
    assert (first["round_p50_s"], first["round_max_s"], first["round_trip_p50_s"]) == (
        1.188,
        1.375,
        0.75,
    )
    assert told["differences"] == {"spec.quorum.percent": [75, 50]}


def test_the_latest_run_is_the_one_that_was_written_to_last(runs):
    os.utime(runs / "a" / EVENTS, (2e9, 2e9))
    assert find_run("latest") == Path("runs/a")
    (runs.parent / "latest").symlink_to(runs / "b")
    assert find_run("latest") == Path("latest"), "one of that name is meant"


@pytest.mark.slow
def test_as_a_page(runs, capsys):
    page = runs.parent / "compared.html"
    assert compare(["runs/a", "runs/b", "runs/a"], as_one_object=True, html=page) == 0
    json.loads(capsys.readouterr().out)
    html = page.read_text()
    assert all(found.startswith("data:image/") for found in references(html))
    assert len(references(html)) == len(
        ("accuracy", "loss", "f1", "in time", "rounds", "round trips")
    )
    assert "Comparison of 3 runs" in html


def test_runs_are_named_by_what_differs(runs):
    assert titles(read_settings([runs / "a", runs / "b"])) == ["a: percent 75", "b: percent 50"]
    assert titles(read_settings([runs / "a"])) == ["a"]


@pytest.mark.slow
def test_names_of_runs_are_text_whatever_is_in_them(runs):
    for name in ("$a^$", "_hidden", "<b>"):
        shutil.copytree(runs / "a", runs / name)
    compared = read_settings([runs / name for name in ("$a^$", "_hidden", "<b>", "b")])
    drawn = draw_compared({setting.runs[0].name: [setting.runs[0].history] for setting in compared})
    wanted = {"$a^$", "_hidden", "<b>", "b"}
    with style.styled():
        figure = lines({name: [{1: 0.5}] for name in wanted}, "title", "across", "up")
    assert {text.get_text() for text in figure.legends[0].get_texts()} == wanted
    assert "<b>" not in render(compare_page(compared, drawn))


@pytest.mark.slow
def test_what_is_no_run_is_said(runs, capsys):
    assert compare(["runs/a", "runs/c"], as_one_object=False, html=None) == 2
    said = capsys.readouterr()
    assert (said.out, said.err) == (
        "",
        "error: runs/c does not exist; `fedcore list` shows the runs in runs/\n",
    )
    assert compare(["runs/a"], as_one_object=False, html=runs / "no/where.html") == 1
    assert "where.html cannot be written: No such file or directory" in capsys.readouterr().err


def test_the_latest_run_where_there_is_none(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert compare(["latest"], as_one_object=False, html=None) == 2
    assert capsys.readouterr().err == "error: no run found in runs/; `fedcore run` starts one\n"


def write_run(folder, seed, accuracies, phase="Succeeded", **spec):
    """Write a run with an accuracy for each round, whose target is 0.9."""
    events = []
    for version, accuracy in enumerate(accuracies):
        best = max(range(version + 1), key=accuracies.__getitem__)
        fields = {
            "pooled": ["accuracy"],
            "main_metric": "accuracy",
            "best_version": best,
            "reached_target": accuracy >= 0.9,
        }
        events.append(
            make_event(
                "evaluated", seq=version, version=version, metrics={"accuracy": accuracy}, **fields
            )
        )
    reason = "Completed" if phase == "Succeeded" else "QuorumLost"
    events.append(make_event("run_finished", seq=len(events), phase=phase, reason=reason))
    folder.mkdir()
    (folder / EVENTS).write_bytes(b"".join(event.to_line() for event in events))
    (folder / "job.yaml").write_text(
        json.dumps({"spec": {"seed": seed, "evaluation": {"target": 0.9}, **spec}})
    )
    return folder


@pytest.fixture
def seeds(tmp_path):
    outcomes = {
        "mixed": [([0.1, 0.9, 0.8],), ([0.1, 0.5, 0.6, 0.95, 0.9],), ([0.1, 0.55, 0.4],)],
        "flaky": [([0.1, 0.2],), ([0.1, 0.99], "Failed"), ([0.1, 0.4],)],
        "broken": [([0.95], "Failed")] * 3,
    }
    return [
        write_run(tmp_path / f"{kind}-{seed}", seed, *outcomes[kind][seed], kind=kind)
        for seed in range(3)
        for kind in outcomes
    ]


def test_the_seeds_of_a_setting_that_succeeded_are_averaged(seeds):
    differences, results = compare_tables(read_settings(seeds))
    assert differences.rows == [("spec.kind", "mixed", "flaky", "broken")]
    assert results.head == ("", "kind mixed", "kind flaky", "kind broken")
    assert results.rows[:3] == [
        ("accuracy (pooled)", "0.7 ± 0.2646", "0.3 ± 0.1414", "n/a"),
        ("best accuracy", "0.8 ± 0.2179", "0.3 ± 0.1414", "n/a"),
        ("rounds to target", "2 ± 1.414 (2 of 3)", "not reached", "n/a"),
    ]
    assert ("phase", "3 Succeeded", "2 Succeeded, 1 Failed", "3 Failed") in results.rows


def test_a_run_that_is_left_out_of_a_mean_is_named(seeds):
    settings = read_settings(seeds)
    flaky = as_json(settings)["settings"][1]
    assert flaky["runs"] == ["flaky-0", "flaky-1", "flaky-2"]
    assert flaky["results"]["accuracy (pooled)"] == pytest.approx(
        {"mean": 0.3, "std": 0.02**0.5, "n": 2}
    )
    assert [sentence.split()[0] for sentence in find_warnings(settings)] == [
        "flaky-1",
        "broken-0",
        "broken-1",
        "broken-2",
    ]


def test_seeds_that_give_identical_models_get_a_warning(seeds):
    mixed = seeds[::3]
    for folder, content in zip(mixed, "aba", strict=True):
        (folder / MODEL).write_text(content)
    (warning,) = find_warnings(read_settings(mixed))
    assert warning.startswith("mixed-0, mixed-2 gave identical models")


def test_a_repeated_seed_is_not_averaged(tmp_path):
    runs = [
        write_run(tmp_path / f"{data}-{seed}", seed, [0.5])
        for data in ("old", "new")
        for seed in range(2)
    ]
    settings = read_settings(runs)
    assert [[run.name for run in setting.runs] for setting in settings] == [
        ["old-0", "old-1"],
        ["new-0", "new-1"],
    ]
    assert len(set(headings(settings))) == 2


@pytest.mark.parametrize(("spec", "settings"), [({}, 2), ({"simulation": {"clients": 10}}, 1)])
def test_the_number_of_workers_is_a_setting_unless_they_simulate_clients(tmp_path, spec, settings):
    runs = [
        write_run(tmp_path / str(seed), seed, [0.5], workers={"replicas": 1 + seed}, **spec)
        for seed in range(2)
    ]
    assert len(read_settings(runs)) == settings


def test_a_plot_has_a_line_for_each_seed_and_a_style_for_each_setting():
    with style.styled():
        figure = lines(
            {"a": [{1: 0.1}, {1: 0.2}], "none succeeded": [], "b": [{1: 0.3}]},
            "title",
            "across",
            "up",
        )
    first, second, third = (
        line.get_color() for line in figure.axes[0].lines if len(line.get_xdata())
    )
    assert first == second != third
    assert [handle.get_color() for handle in figure.legends[0].legend_handles][::2] == [
        first,
        third,
    ]
