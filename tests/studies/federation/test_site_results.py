"""What the sites get of a run, and what only the organizer sees."""

import json
import random
from types import SimpleNamespace

import pytest

from fedcore.engine.evaluation import summarize_evaluation
from fedcore.engine.membership import Members
from fedcore.engine.scheme_traits import SchemeTraits
from fedcore.metrics.pooling import ClientMetrics
from fedcore.protocol.run_files import EVENTS, JOB, REPORT, RESULTS, SUMMARY
from fedcore.reporting.write_report import rebuild, write_report
from fedcore.shipping.archive import read_archive
from fedcore.spec import Spec
from fedcore_studies.federation.offers import MAX_RESULTS_BYTES
from fedcore_studies.federation.site_results import pack_results
from support.events import make_event
from tests.runs import test_undefined_metrics

PRIVATE = ("0.432", "0.123", "for the organizer", "out of memory", "secret-parameter", "last words")


def write_run(folder, events, **end):
    first, *others, last = events
    own = {"version": 2, "site": "bank", "samples": 50}
    events = [
        first.model_copy(update={"sites": {"worker-0": "clinic", "worker-1": "bank"}}),
        *others,
        make_event("site_reported", site="bank", reason="", note="for the organizer"),
        make_event("site_evaluated", model="federated", metrics={"accuracy": 0.4321}, **own),
        make_event(
            "site_evaluated", model="alone", trained_on="bank", metrics={"accuracy": 0.1234}, **own
        ),
        make_event("finish_failed", worker="worker-1", reason="out of memory"),
        type(last).model_validate(last.model_dump() | {"message": "last words", **end}),
    ]
    (folder / EVENTS).write_bytes(b"".join(event.to_line() for event in events))
    (folder / JOB).write_text("strategy: secret-parameter")
    (folder / RESULTS).mkdir()
    (folder / RESULTS / "coefficients.csv").write_text("term,estimate\nIntercept,1.5\n")


def packed(folder):
    return {
        name: file.content.decode("latin-1")
        for name, file in read_archive(pack_results(folder), None, MAX_RESULTS_BYTES).items()
    }


@pytest.mark.integration
@pytest.mark.parametrize("draws", [True, False], ids=["with matplotlib", "without"])
def test_sites_get_the_results_but_nothing_about_a_single_site(
    tmp_path, two_rounds, monkeypatch, draws
):
    monkeypatch.setattr("fedcore_studies.federation.site_results.find_spec", lambda _: draws)
    write_run(tmp_path, two_rounds)
    files = packed(tmp_path)
    assert set(files) == {REPORT, SUMMARY, "coefficients.csv"}
    assert all(text in files[REPORT] for text in ("Intercept", "0.875", "clinic, bank"))
    assert ("<img" in files[REPORT], 'id="sites"' in files[REPORT]) == (draws, False)
    assert [text for text in (*PRIVATE, str(tmp_path)) if text in "".join(files.values())] == []


@pytest.mark.integration
def test_the_organizer_sees_all_of_it_under_the_names_of_the_sites(tmp_path, two_rounds):
    write_run(tmp_path, two_rounds)
    page = write_report(tmp_path, rebuild(tmp_path)).read_text()
    assert [text for text in (*PRIVATE, "bank was restarted") if text not in page] == []
    assert "worker-" not in page


def test_a_failed_run_has_no_intermediate_results(tmp_path, two_rounds):
    write_run(tmp_path, two_rounds, phase="Failed", reason="QuorumLost")
    files = packed(tmp_path)
    assert set(files) == {REPORT, SUMMARY}
    assert all("QuorumLost" in text and "0.875" not in text for text in files.values())


def test_files_that_do_not_fit_are_named(tmp_path, two_rounds, monkeypatch):
    monkeypatch.setattr("fedcore_studies.federation.site_results.find_spec", lambda _: False)
    write_run(tmp_path, two_rounds)
    for name in ("a.png", "b.png", "c.png", "Summary.json"):
        (tmp_path / RESULTS / name).write_bytes(random.Random(name).randbytes(1_900_000))
    assert json.loads(packed(tmp_path)[SUMMARY])["files_omitted"] == ["Summary.json", "c.png"]


def test_a_file_that_sites_would_refuse_is_left_out(tmp_path, two_rounds, monkeypatch):
    monkeypatch.setattr("fedcore_studies.federation.site_results.find_spec", lambda _: False)
    write_run(tmp_path, two_rounds)
    (tmp_path / RESULTS / "plot.py").touch()
    files = packed(tmp_path)
    assert "plot.py" not in files
    assert "Not included: plot.py" in files[REPORT]


def evaluate(slots, own, tests=None):
    """Return the engine's event for the metrics of each worker, given the slots of each site."""
    sites = [{"name": f"site-{number}", "indexes": indexes} for number, indexes in enumerate(slots)]
    workers = {
        "replicas": len(own) + len(tests or ()),
        "evaluators": len(tests or ()),
        "sites": sites,
    }
    fields = {
        "rounds": 2,
        "task": {"entrypoint": "a:b"},
        "workers": workers,
        "security": {"secureAggregation": {"mode": "off"}},
    }
    state = SimpleNamespace(
        spec=Spec.model_validate_json(json.dumps(fields)),
        traits=SchemeTraits(),
        server_metrics={},
        stage=None,
        members=Members(replicas=0),
        has_noisy_metrics=False,
    )
    given = [
        {index: ClientMetrics(50, one) for index, one in enumerate(some or (), first)}
        for some, first in ((own, 0), (tests, len(own)))
    ]
    return summarize_evaluation(state, [], 2, *given)


@pytest.mark.parametrize(
    ("slots", "own", "tests"),
    [
        (["0", "1"], [{"accuracy": 0.7531, "f1": 0.25}, {"f1": 0.25}], None),
        (["0-1", "2"], [{"accuracy": 0.7531, "f1": 0.25}] * 2 + [{"f1": 0.25}], None),
        (["0", "1", "2"], [{"f1": 0.25}] * 2, [{"accuracy": 0.7531}]),
    ],
    ids=["the other withholds it", "two workers of one site", "a validation site"],
)
def test_a_metric_of_one_site_does_not_reach_the_others(
    tmp_path, two_rounds, monkeypatch, slots, own, tests
):
    monkeypatch.setattr("fedcore_studies.federation.site_results.find_spec", lambda _: False)
    *events, last, end = two_rounds
    name = "test_accuracy" if tests else "accuracy"
    selection = {"time": last.time, "main_metric": name, "mode": "max", "best_version": 2}
    write_run(tmp_path, [*events, evaluate(slots, own, tests).model_copy(update=selection), end])
    files = packed(tmp_path)
    assert "0.753" not in "".join(files.values())
    assert json.loads(files[SUMMARY])["metrics"] == {"f1": 0.25}
    assert f"Values of {name} that come from a single site" in files[REPORT]
    assert "no best model" not in files[REPORT]


@pytest.mark.integration
@pytest.mark.parametrize("shared", [True, False])
def test_the_training_loss_of_one_site_is_not_plotted_for_the_others(tmp_path, two_rounds, shared):
    def report(event):
        has_it = event.event == "round_closed" or (
            event.event == "update" and (shared or event.worker == "worker-0")
        )
        return (
            event.model_copy(update={"train_loss": 0.5 if has_it else None})
            if hasattr(event, "train_loss")
            else event
        )

    write_run(tmp_path, list(map(report, two_rounds)))
    assert ("during training" in packed(tmp_path)[REPORT]) == shared


def test_the_sites_learn_which_validation_site_is_not_in_the_result(
    tmp_path, two_rounds, monkeypatch
):
    monkeypatch.setattr("fedcore_studies.federation.site_results.find_spec", lambda _: False)
    first, *events, end = two_rounds
    tested = make_event(
        "site_evaluated",
        version=2,
        site="bank",
        samples=50,
        model="federated",
        metrics={"f1": 0.5},
        evaluator=True,
    )
    write_run(
        tmp_path, [first.model_copy(update={"workers": 2, "evaluators": 2}), *events, tested, end]
    )
    assert "The results do not include clinic, which" in packed(tmp_path)[REPORT]


def test_sites_do_not_learn_at_which_worker_a_metric_is_undefined(tmp_path, monkeypatch):
    monkeypatch.setattr("fedcore_studies.federation.site_results.find_spec", lambda _: False)
    assert test_undefined_metrics.run(tmp_path, "dice", [0.9, 0.9, 0]).metrics_undefined
    text = "".join(packed(tmp_path / "run").values())
    assert "dice" in text
    assert "metrics_undefined" not in text
    assert "stayed at" not in text
