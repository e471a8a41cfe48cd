"""The report of a run: it is one file, has a bound, and is there whatever became of the run."""

from __future__ import annotations

import base64
import csv
import json
import re
import xml.etree.ElementTree as ET
from datetime import timedelta

import pytest

from fedcore.jobs.report import write_job_report
from fedcore.protocol.run_files import EVENTS
from fedcore.reporting import plots
from fedcore.reporting.plots import PLOTS as OPERATIONS
from fedcore.reporting.write_report import (
    NoRunError,
    check_run_dir,
    locked,
    read_history,
    rebuild,
)
from fedcore.runs.locks import lock_run_dir
from support.browser import Tab, references
from support.events import START

PNG = b"\x89PNG\r\n\x1a\n"
PLOTS = ("accuracy", "loss", "f1", *(name for name in OPERATIONS if name != "bytes"))
"""Those of `two_rounds`, whose traffic does not vary."""


def run_of(folder, events):
    (folder / EVENTS).write_bytes(b"".join(event.to_line() for event in events))
    return folder


def report(run_dir):
    return write_job_report(run_dir, rebuild(run_dir)).read_text()


def many(log, workers, rounds, **settings):
    """A run of any size, in which worker-3 is slow and worker-5 never answers."""
    log.add(
        0,
        "run_started",
        run_id="r1",
        job="many",
        version=0,
        rounds=rounds,
        workers=workers,
        required=1,
        seed=0,
        **settings,
    )
    for number in range(1, rounds + 1):
        log.add(
            number,
            "round_opened",
            round=number,
            version=number - 1,
            participants=workers,
            required=1,
            deadline_s=600,
        )
        for index in range(workers):
            log.add(
                number,
                "task_sent",
                round=number,
                worker=f"worker-{index}",
                attempt=1,
                epochs=1.0 + index % 3,
                evaluate=False,
            )
            if index != 5:
                log.update(
                    number + 0.5,
                    number,
                    f"worker-{index}",
                    round_trip_s=9.0 if index == 3 else 0.5,
                    train_s=0.25,
                )
        log.closed(
            number + 0.75,
            number,
            accepted=workers - 1,
            participants=workers,
            required=1,
            stragglers=1,
        )
    return log


@pytest.mark.long
def test_the_page_holds_all_plots_and_refers_to_nothing_outside(tmp_path, two_rounds):
    html = report(run_of(tmp_path, two_rounds))
    files = {path.name for path in (tmp_path / "plots").iterdir()}
    assert files == {f"{name}.{kind}" for name in PLOTS for kind in ("png", "svg")}
    for name in PLOTS:
        assert (tmp_path / f"plots/{name}.png").read_bytes().startswith(PNG)
        drawn = (tmp_path / f"plots/{name}.svg").read_bytes()
        assert ET.fromstring(drawn).tag.endswith("svg")
        assert f"data:image/svg+xml;base64,{base64.b64encode(drawn).decode()}" in html
        assert b'href="http' not in drawn
    assert html == report(tmp_path), "the same run gives the same bytes"
    assert len(references(html)) == len(PLOTS)
    assert all(found.startswith("data:image/") for found in references(html))
    for word in (
        "mnist",
        "Succeeded: 2 of 2 rounds",
        "0.875",
        "worker-1 was restarted (attempt 2)",
        "f1",
    ):
        assert word in html


@pytest.mark.long
def test_a_browser_without_a_network_shows_every_picture(tmp_path, two_rounds):
    page = tmp_path / "report.html"
    report(run_of(tmp_path, two_rounds))
    text = page.read_text()
    assert "default-src 'none'" in text, (
        "the page itself forbids what it would have to fetch, scripts too"
    )
    with Tab(offline=True) as tab:
        tab.visit(page.as_uri())
        widths = tab.page.evaluate("[...document.images].map(image => image.naturalWidth)")
    assert sum(width > 100 for width in widths) == len(PLOTS), "pictures that were drawn"


@pytest.mark.long
def test_the_model_comes_first_with_its_best_round_its_curves_and_its_sites(tmp_path, log):
    curve = {"x": [0, 0.25, 1], "y": [0, 0.75, 1]}
    details = {
        "roc_auc": {"kind": "roc", **curve},
        "errors": {"kind": "confusion_matrix", "matrix": [[3, 1], [0, 2]]},
    }
    many(log, workers=1, rounds=2)
    for version, value in enumerate((0.5, 0.75, 0.625)):
        selection = {
            "main_metric": "roc_auc",
            "mode": "max",
            "best_version": min(version, 1),
            "pooled": ["roc_auc"],
            "details": details,
        }
        log.add(
            3,
            "evaluated",
            version=version,
            samples=60,
            clients=7,
            metrics={"../Quorum $^$": 2.0, "roc_auc": value},
            **selection,
        )
    for model, trainer, value in (("alone", "a", 0.5), ("federated", None, 0.625)):
        log.add(
            3,
            "site_evaluated",
            model=model,
            trained_on=trainer,
            site="a",
            samples=60,
            metrics={"roc_auc": value},
        )
    log.add(3, "baseline_missing", model="alone", site="b", reason="its policy does not reveal it")
    html = report(run_of(tmp_path, log))
    assert re.findall("<h2>(.*?)</h2>", html) == ["Model", "Sites", "Operations"]
    assert re.findall('<figure id="(.*?)"', html)[:6] == [
        "roc_auc",
        "quorum_",
        "loss",
        "roc_curve",
        "confusion_matrix",
        "sites",
    ]
    rows = [re.findall("<t[dh]>(.*?)</t[dh]>", row) for row in re.findall("<tr>(.*?)</tr>", html)]
    assert rows[:3] == [
        ["metric", "initial", "best, round 1", "last, round 2", "source"],
        ["roc_auc", "0.500", "0.750", "0.625", "pooled"],
        ["../Quorum $^$", "2.000", "2.000", "2.000", "mean of sites"],
    ]
    assert ["roc_auc", "0.500", "0.625", "+0.125"] in rows
    assert not [row for row in rows if "accuracy" in row or "epsilon" in row], "no empty columns"
    assert "60 validation samples from 7 simulated clients" in html
    assert "No result of training alone for b: its policy does not reveal it" in html


@pytest.mark.long
def test_no_text_of_a_plot_is_cut_off(tmp_path, log, monkeypatch):
    def fits(figure):
        figure.draw_without_rendering()
        drawn = figure.get_tightbbox()
        return (
            drawn.x0 >= 0
            and drawn.x1 <= figure.get_figwidth()
            and drawn.y1 <= figure.get_figheight()
        )

    name, details = (
        "a_very_long_name_of_a_metric_" * 2,
        {"test_ap": {"kind": "precision_recall", "x": [0, 1], "y": [1, 0]}},
    )
    # All tasks have the same size, which the title says.
    many(log, workers=1, rounds=2, evaluators=1)
    log.add(
        3,
        "evaluated",
        version=1000,
        metrics={"loss": 1.0, "test_loss": 1.0, name: 1.0},
        best_version=1000,
        details=details,
    )
    monkeypatch.setattr(plots, "picture", fits)
    drawn = plots.draw(read_history(run_of(tmp_path, log)))
    assert {"round_trip", "loss", "test_precision_recall_curve"} <= drawn.keys()
    assert [name for name, fit in drawn.items() if not fit] == []


def test_finds_the_external_resources_of_a_page():
    assert references(
        '<img src="https://example.com/a.png"><style>a { background: url(b.png) }</style>'
    ) == [
        "https://example.com/a.png",
        "b.png",
    ]


def test_text_of_the_run_is_text_in_the_page(tmp_path, log):
    log.add(
        0,
        "run_started",
        run_id="r1",
        job="<b>bold</b>",
        version=0,
        rounds=1,
        workers=1,
        required=1,
        seed=0,
    )
    log.add(
        1,
        "run_finished",
        phase="Failed",
        reason="InternalError",
        message="<script>alert(1)</script>",
        exit_code=1,
    )
    html = report(run_of(tmp_path, log))
    assert "<script>" not in html
    assert "&lt;b&gt;bold&lt;/b&gt;" in html


@pytest.mark.long
@pytest.mark.parametrize("cut", [0, 1, 4, 9, 20])
def test_a_run_that_stopped_anywhere_has_its_report(tmp_path, two_rounds, cut):
    run_of(tmp_path, two_rounds[:cut])
    with (tmp_path / EVENTS).open("a") as file:
        file.write('{"time": "2026-11-24T09:11:0')  # torn
    html = report(tmp_path)
    assert "Interrupted after" in html
    assert ("no round was started" in html) == (cut <= 3)


@pytest.mark.long
def test_a_failed_and_resumed_run_is_told_with_its_faults(tmp_path, resumed):
    html = report(run_of(tmp_path, resumed))
    for word in (
        "Failed: QuorumLost after 1 of 2 rounds",
        "the coordinator was restarted",
        "the deadline passed with 1 of 2 updates",
    ):
        assert word in html


def test_plots_that_no_longer_apply_are_removed(tmp_path, two_rounds):
    (tmp_path / "plots").mkdir()
    (tmp_path / "plots/accuracy.png").write_bytes(PNG)
    report(run_of(tmp_path, two_rounds[:1]))
    assert list((tmp_path / "plots").iterdir()) == []


@pytest.mark.long
def test_of_many_the_worst_are_shown_and_the_page_has_a_bound(tmp_path, log):
    html = report(run_of(tmp_path, many(log, workers=70, rounds=101)))
    assert len(html) < 1_500_000
    assert "The 25 worst of 70 workers. The others missed 0 rounds in total" in html
    assert "The 100 longest of 101" in html
    rows = html[html.index("<h3>Workers</h3>") : html.index("<h3>Rounds</h3>")]
    assert rows.index("worker-5<") < rows.index("worker-3<") < rows.index("worker-0<")


@pytest.mark.long
def test_one_worker_is_enough(tmp_path, log):
    html = report(run_of(tmp_path, many(log, workers=1, rounds=3)))
    assert len(references(html)) == len({"round_trip", "quorum", "round_duration", "loss"})


def test_tables_are_rebuilt_and_what_the_supervisor_knew_is_kept(tmp_path, two_rounds):
    run_of(tmp_path, two_rounds[:-1])
    before = rebuild(tmp_path).to_json() | {
        "phase": "Interrupted",
        "message": "stopped by Ctrl-C",
        "worker_restarts": 7,
    }
    (tmp_path / "summary.json").write_text(json.dumps(before))
    (tmp_path / "rounds.csv").write_text("nonsense")
    again = rebuild(tmp_path)
    assert (again.message, again.worker_restarts) == ("stopped by Ctrl-C", 7)
    with (tmp_path / "rounds.csv").open(newline="") as file:
        assert [row["round"] for row in csv.DictReader(file)] == ["1"]
    run_of(tmp_path, two_rounds)  # it has gone on since
    assert (rebuild(tmp_path).phase, rebuild(tmp_path).worker_restarts) == ("Succeeded", 1)


@pytest.mark.parametrize("text", ["", "[]", "null", "{"])
def test_a_summary_that_is_none_is_made_anew(tmp_path, two_rounds, text):
    run_dir = run_of(tmp_path, two_rounds)
    wanted = rebuild(run_dir)
    (run_dir / "summary.json").write_text(text)
    assert rebuild(run_dir) == wanted


def test_a_path_that_is_no_run_is_told_why(tmp_path, two_rounds):
    with pytest.raises(NoRunError, match="does not exist"):
        check_run_dir(tmp_path / "nowhere")
    with pytest.raises(
        NoRunError, match=r"is not a run directory, because it has no events\.jsonl$"
    ):
        check_run_dir(tmp_path)
    (tmp_path / "runs/one").mkdir(parents=True)
    run_of(tmp_path / "runs/one", two_rounds)
    with pytest.raises(NoRunError, match=r"the newest run in it is .*runs/one"):
        check_run_dir(tmp_path / "runs")
    with pytest.raises(NoRunError, match="is a file"):
        check_run_dir(tmp_path / "runs/one" / EVENTS)


def test_others_are_kept_out_while_it_is_written(tmp_path):
    with locked(tmp_path), pytest.raises(Exception, match="is locked"):
        lock_run_dir(tmp_path)
    with locked(tmp_path):
        pass


@pytest.mark.long
def test_times_of_happenings_are_those_of_the_run(tmp_path, two_rounds):
    assert f"{START + timedelta(seconds=2.3):%H:%M:%S}" in report(run_of(tmp_path, two_rounds))


@pytest.mark.studies
def test_the_report_gives_the_disclosure_level_and_the_resolution(tmp_path, log, monkeypatch):
    monkeypatch.setattr(plots, "draw", lambda _: {})
    spec = {
        "rounds": 1,
        "task": {"entrypoint": "task:Task", "disclosure": "detailed"},
        "study": {"purpose": "Count."},
        "workers": {"replicas": 2},
    }
    job = {
        "apiVersion": "fedcore.dev/v1alpha1",
        "kind": "FederatedJob",
        "metadata": {"name": "many"},
        "spec": spec,
    }
    (tmp_path / "job.yaml").write_text(json.dumps(job))
    many(log, 2, 1).add(
        2,
        "evaluated",
        version=1,
        metrics={"auc": 0.8, "rare": 0.6},
        resolution={"auc": 0.0125, "rare": 0.3},
    )
    page = report(run_of(tmp_path, log))
    assert "Disclosure level: detailed (declared by the author)" in page
    assert (
        "Resolution of the last auc: scores in one bin count as ties, which changes it by at most "
        "0.0125." in page
    )
    assert re.findall(r"(\w+) may be off by up to ([\d.]+)", page) == [("rare", "0.30")]
