"""What the sites get of a run, and what only the organizer sees."""

import json
import random

import pytest

from fedcore.protocol.run_files import EVENTS, JOB, REPORT, RESULTS, SUMMARY
from fedcore.reporting.site_results import pack_results
from fedcore.reporting.write_report import rebuild, write_report
from fedcore.shipping.archive import read_archive
from fedcore.sites.offers import MAX_RESULTS_BYTES
from support.events import make_event

PRIVATE = ("0.432", "0.123", "for the organizer", "out of memory", "secret-parameter", "last words")


def write_run(folder, events, **end):
    first, *others, last = events
    own = {"version": 2, "site": "bank", "samples": 50}
    events = [
        first.model_copy(update={"sites": {"worker-0": "clinic", "worker-1": "bank"}}),
        *others,
        make_event("site_reported", site="bank", reason="", note="for the organizer"),
        make_event("site_evaluated", model="federated", metrics={"accuracy": 0.4321}, **own),
        make_event("site_evaluated", model="alone", trained_on="bank", metrics={"accuracy": 0.1234}, **own),
        make_event("finish_failed", worker="worker-1", reason="out of memory"),
        type(last).model_validate(last.model_dump() | {"message": "last words", **end}),
    ]
    (folder / EVENTS).write_bytes(b"".join(event.to_line() for event in events))
    (folder / JOB).write_text("strategy: secret-parameter")
    (folder / RESULTS).mkdir()
    (folder / RESULTS / "coefficients.csv").write_text("term,estimate\nIntercept,1.5\n")


def packed(folder):
    return {name: file.content.decode("latin-1") for name, file in read_archive(pack_results(folder), None, MAX_RESULTS_BYTES).items()}


@pytest.mark.parametrize("draws", [True, False], ids=["with matplotlib", "without"])
def test_sites_get_the_results_but_nothing_about_a_single_site(tmp_path, two_rounds, monkeypatch, draws):
    monkeypatch.setattr("fedcore.reporting.site_results.find_spec", lambda _: draws)
    write_run(tmp_path, two_rounds)
    files = packed(tmp_path)
    assert set(files) == {REPORT, SUMMARY, "coefficients.csv"}
    assert all(text in files[REPORT] for text in ("Intercept", "0.875", "clinic, bank"))
    assert ("<img" in files[REPORT], 'id="sites"' in files[REPORT]) == (draws, False)
    assert [text for text in (*PRIVATE, str(tmp_path)) if text in "".join(files.values())] == []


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
    monkeypatch.setattr("fedcore.reporting.site_results.find_spec", lambda _: False)
    write_run(tmp_path, two_rounds)
    for name in ("a.png", "b.png", "c.png", "Summary.json"):
        (tmp_path / RESULTS / name).write_bytes(random.Random(name).randbytes(1_900_000))
    assert json.loads(packed(tmp_path)[SUMMARY])["files_omitted"] == ["Summary.json", "c.png"]
