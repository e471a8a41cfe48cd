"""Receipts of unusual histories. tests/docs/test_study.py compares the counts with those of real
runs.
"""

import hashlib
import re

import pytest
from markupsafe import Markup

from fedcore.metrics import mean, roc_auc
from fedcore.reporting.baseline_comparison import SiteComparison
from fedcore_studies.federation.site.gate.audit import AUDIT
from fedcore_studies.federation.site.policy import Reveal
from fedcore_studies.federation.site.steward_warnings import describe_withheld
from tests.studies.federation.console.served import RECEIPT, REQUEST

pytestmark = pytest.mark.integration


def rows(site):
    cells = re.findall(r"(?s)<dt>(.*?)</dt><dd>(.*?)</dd>", site.get(RECEIPT).html)
    return {label: Markup(text.replace("</p>", " ")).striptags() for label, text in cells}


def test_only_uploads_count_as_answers_and_each_sum_names_its_partners(site):
    site.ask()
    site.approve()
    site.log("joined", dataset="stays", disclosure="aggregate", columns=["age"])
    site.log("asked", kind="init", round=0)
    site.log("sent", round=0, bytes=7, report={})
    for number, members in (1, [0, 1, 2]), (2, [0, 1, 2]), (2, [0, 1, 2]), (3, [0, 1, 3]):
        site.log("asked", kind="train", round=number)
        site.log("sent", round=number, report={"sum": {"offer": {}}})
        site.log("sent", round=number, bytes=100, report={"sum": {}})
        site.log("summed", round=number, members=members)
    site.log("sent", declined_round=4, report={"declined": "no"})
    site.log("sent", id="another-job", round=4, bytes=100, report={})
    site.log("asked", kind="evaluate", round=3)
    site.log("summed", round=3, members=[0, 1, 2])
    assert rows(site)["What left"].startswith("4 masked answers, 400 B in all.")
    assert rows(site)["Masked together with"].startswith(
        "north, south (2 answers). north, the organizer (1 answer). The partners varied."
    )


def test_names_only_the_values_that_left_unmasked(site):
    site.ask_with_code(masked=False, cohort=None)
    site.log("joined", dataset="stays", disclosure="aggregate", columns=None)
    site.log("answered", round=1, bytes=100, report={"metrics": {"accuracy": 1, "withheld": 1}})
    site.log("sent", round=1, bytes=100, report={"metrics": {"accuracy": 1}, "train_loss": 1})
    site.log("sent", version=1, report={"scores": [{"metrics": {"accuracy": 1}}]})
    assert rows(site)["What left"].startswith("1 unmasked answer, 100 B")
    assert (
        "1 set of quality measures, unmasked: accuracy, loss. Your comparison"
        in rows(site)["What left"]
    )
    assert rows(site)["Masked together with"].startswith("Nobody.")


def test_names_a_sum_even_if_only_its_name_and_shape_have_left(site):
    site.ask_with_code(masked=False, cohort=None)
    site.log("joined", dataset="stays", disclosure="aggregate", columns=None)
    site.log("announced", name="classes", shapes=[[4]])
    assert "The name and shape of the total classes [4], unmasked." in rows(site)["What left"]


def test_names_each_of_many_sums(site):
    site.ask_with_code(masked=False, cohort=None)
    site.log("joined", dataset="stays", disclosure="aggregate", columns=None)
    names = [f"laboratory scaler {number}" for number in range(32)]
    for name in names:
        site.log("announced", name=name, shapes=[[4], [4]])
    assert all(f"{name} [4], [4]" in rows(site)["What left"] for name in names)


def test_a_later_offer_does_not_change_the_receipt(site):
    site.ask()
    site.approve()
    before = rows(site)
    site.ask(
        purpose="Something else.",
        contact="Another office",
        parameters={"model": "linear", "formula": "age ~ 1"},
    )
    assert rows(site) | {"Audit log": "", "Outcome": ""} == before | {
        "Audit log": "",
        "Outcome": "",
    }
    assert before["Decisions"].startswith("Approved by Data Steward on ")


def test_the_comparison_with_training_alone_is_shown_with_the_receipt(site):
    folder = site.state_dir / site.ask().id / "state/worker-0"
    folder.mkdir(parents=True)
    scores = [
        {"model": model, "samples": 50, "metrics": {"accuracy": accuracy}}
        for model, accuracy in (("federated", 0.875), ("alone", 0.75))
    ]
    SiteComparison(
        site="clinic", rounds=5, metric="accuracy", mode="max", scores=scores, problem=""
    ).write(folder)
    for text in site.get(RECEIPT).text, site.run("receipt", "study")[1]:
        assert "0.750 0.875 +0.125" in text


def test_a_missing_audit_log_does_not_pass_for_proof_that_nothing_left(site):
    site.ask()
    assert rows(site)["What left"].startswith("No answers")
    site.approve()
    (site.state_dir / AUDIT).unlink()
    assert rows(site)["What left"].startswith("Unknown.")


def test_a_validation_site_counts_its_quality_measures(site):
    site.ask_with_code(masked=False, cohort=None, evaluate_only=True)
    site.log("joined", dataset="stays", disclosure="aggregate", columns=None)
    site.log("registered", eval_samples=60)
    for version, report in enumerate(
        [{"metrics": {"loss": 1}, "statistics": {"accuracy": ""}}] * 3 + [{}]
    ):
        site.log("sent", version=version, report=report)
    assert (
        "3 sets of quality measures, unmasked: accuracy, loss. The number of records or people "
        "(60 for" in rows(site)["What left"]
    )


def test_a_receipt_has_every_offer_that_ran_and_no_other(site):
    site.ask()
    site.approve()
    site.log("joined", dataset="stays", disclosure="aggregate", columns=["age"])
    site.log("asked", kind="train", round=1)
    site.log("summed", round=1, members=[0, 1, 2])
    site.finish()
    before, later = rows(site), {"Audit log": "", "Outcome": "", "Decisions": ""}
    site.ask(("x", "y"), title="Forged", purpose="Forged.", restarts=1, phase="Queued")
    assert site.approve().state == "approved"
    assert rows(site) | later | {"Reference": ""} == before | later | {"Reference": ""}
    site.ask(("north", "west"), purpose="Plan beds.", restarts=1, phase="Running")
    site.approve()
    assert (rows(site)["Stated purpose"], rows(site)["Other sites asked"]) == (
        "Find risk factors. Plan beds.",
        "north, south, west",
    )
    assert rows(site)["Masked together with"].startswith(
        "north, south or west (1 answer). The partners varied."
    )
    assert not any(
        "Forged" in site.get(page).text for page in ("history", "history/study", "datasets")
    )


def test_a_receipt_mentions_the_notice_of_withheld_metrics(site):
    site.ask_with_code()
    assert "does not share" not in rows(site)["What left"]
    notice = describe_withheld(site.job.offer, Reveal(metrics=()))
    site.log("told", note=notice, names_withheld=True)
    assert "names what your site does not share" in rows(site)["What left"]


def test_the_note_of_a_steward_who_declines_is_not_the_outcome(site):
    site.ask()
    site.post(f"{REQUEST}/decline", note="Changed my mind.")
    site.look()
    assert rows(site)["Outcome"].endswith("provisional. Your site has declined it.")


@pytest.mark.parametrize(
    ("metric", "is_histogram"),
    [(mean([0.2, 0.7]), False), (roc_auc([0, 1], [0.2, 0.7], from_logits=False), True)],
)
def test_unmasked_histograms_are_named(site, metric, is_histogram):
    site.ask_with_code(masked=False, cohort=None)
    site.log("joined", dataset="stays", disclosure="detailed", columns=None)
    site.log("sent", version=1, report={"statistics": {"score": metric.to_text()}})
    assert (
        "Histograms of the model's scores by outcome, unmasked, for score."
        in rows(site)["What left"]
    ) == is_histogram


@pytest.mark.parametrize("level", ["aggregate", "detailed"])
def test_a_validation_site_is_warned_of_histograms_before_it_approves(site, level):
    site.set_policy(dataset={"allow": "detailed"})
    site.ask_with_code(masked=False, cohort=None, evaluate_only=True, disclosure=level)
    for shown in site.read_request().text, dict(site.job.verdict.terms)["also sent"]:
        assert ("unmasked histogram of scores" in shown) == (level == "detailed")


@pytest.mark.parametrize("edit", ["delete", "change", "garble", "cut the start", "cut the tail"])
def test_an_edited_audit_log_gives_no_clean_receipt(site, edit):
    """The case security-edited-audit-log-gives-a-clean-receipt."""
    site.ask()
    site.approve()
    site.log("joined", dataset="stays", disclosure="aggregate", columns=["age"])
    site.log("sent", round=1, bytes=100, report={})
    site.finish()
    log = site.state_dir / AUDIT
    lines = log.read_bytes().splitlines(keepends=True)
    head = hashlib.sha256(lines[-1].strip()).hexdigest()
    assert rows(site)["Audit log"] == f"Unbroken to line {len(lines)}: {head}"
    assert rows(site)["What left"].startswith("1 unmasked answer")

    (sent,) = (line for line in lines if b'"sent"' in line)
    before, _, after = log.read_bytes().partition(sent)
    edited = {
        "delete": before + after,
        "change": before + sent.replace(b'"bytes": 100', b'"bytes": 1') + after,
        "garble": before + sent[1:] + after,
        "cut the start": after,
        "cut the tail": before,
    }
    log.write_bytes(edited[edit])
    site.log("ended", id="another-job")
    assert rows(site)["What left"].startswith("Unknown.")
    assert rows(site)["Audit log"].startswith("Incomplete")
