"""A study's own request, from the hub's offer to the first job."""

import json
import re

import pytest
from typer.testing import CliRunner

from fedcore.protocol.auth.keys import coordinator_key, public_text, read_site_key
from fedcore.spec import StudySpec
from fedcore.spec.analyses import BUILT_IN_ANALYSES
from fedcore_studies.analyses.validation.measures import MEASURES
from fedcore_studies.cli.site import app
from fedcore_studies.federation.offers import StudyRequest, UnreadableOffer
from support.console import approve
from tests.studies.federation.console import test_mapping
from tests.studies.federation.console.served import CODEBOOK, ROWS
from tests.studies.federation.console.test_study import MODEL, ask, terms

pytestmark = pytest.mark.integration


def request_study(site, codebook=CODEBOOK, keys=(), **changes):
    """Offer only a study, and return its record."""
    study = StudySpec(
        title="Age and illness",
        purpose="Find risk factors.",
        contact="Study office",
        codebook=codebook,
        terms=terms(**changes),
    )
    known = {name: public_text(coordinator_key(name)) for name in ("north", "south")}
    known["clinic"] = public_text(read_site_key(site.folder / "clinic.key"))
    site.offer(StudyRequest.of(study, "clinic", known | dict(keys), uid="s"))
    [record] = site.steward.store.read_requests()
    return record


def test_the_page_describes_the_study_and_approving_it_uses_no_job(site):
    """The case study-approval-page-describes-the-trial."""
    record = request_study(site)
    assert f"requests/{record.id}" in site.get().html
    text = site.read_request(f"requests/{record.id}").text
    assert re.search("has 60 eligible people.*Up to 1,?000 answers.*sums over all rows", text)
    assert all(report == site.reports[0] for report in site.reports)

    approve(site.url, record.id)
    site.settle()
    assert site.hub.report.states == {"s": "ready"}
    assert site.hub.report.jobs_left == {"s": 20}
    assert not site.started
    assert not (site.steward.store.folder / "frozen").exists()
    assert "There are no open requests" in site.get().text

    job = ask(site, "study")
    assert job.state == "approved"
    assert job.offer.fingerprint == record.offer.fingerprint
    assert site.hub.report.jobs_left == {"s": 19, "study": 19}


@pytest.mark.parametrize("by_site", [True, False])
def test_the_page_names_every_measure_that_may_leave(site, by_site):
    kinds = [*BUILT_IN_ANALYSES, "code"]
    record = request_study(site, kinds=kinds, results_by_site=by_site)
    of_training = set(record.offer.study.metrics)
    of_validation = {name for names in MEASURES.values() for name in names}
    for text in site.read_request(f"requests/{record.id}").text, site.run("jobs")[1]:
        named = {name for name in of_training | of_validation if name in text}
        assert named == (of_training | of_validation if by_site else of_training)


def test_a_mismatch_leaves_only_after_the_approval_and_can_be_mapped(site):
    (site.folder / "stays.csv").write_text(test_mapping.EXPORT)
    record = request_study(site, test_mapping.CODEBOOK)
    page = f"requests/{record.id}"
    assert "The trial on your data failed" in site.read_request(page).text
    assert "column" not in json.dumps(site.reports)
    site.run("approve", "heart")
    assert site.hub.report.refused == {"s": "the table has no column age"}

    version = site.steward.record(record.id).version
    assert "does not fit yet" in site.get(f"{page}/mapping").text
    site.post(f"{page}/mapping", version=version, **test_mapping.FORM)
    site.settle()
    assert site.hub.report.states == {"s": "ready"}


def test_asking_again_does_not_show_what_has_become_of_the_table(site):
    site.approve(request_study(site).id)
    (site.folder / "stays.csv").write_text(ROWS.replace("age", "years"))
    site.offer()
    assert request_study(site).state == "approved"


def test_declining_an_amendment_keeps_the_study(site):
    site.approve(request_study(site).id)
    amendment = request_study(site, jobs=30)
    assert "30 instead of 20" in site.read_request(f"requests/{amendment.id}").text
    assert "only this amendment" in site.get(f"requests/{amendment.id}/decline").text
    site.post(f"requests/{amendment.id}/decline", version="")
    assert ask(site, "study").state == "approved"
    assert site.hub.report.states["s"] == "declined"


def test_withdrawing_from_the_request_withdraws_from_the_study(site):
    record = request_study(site)
    site.approve(record.id)
    ask(site, "study")
    site.post(f"requests/{record.id}/decline")
    assert site.look().state == "declined"


def test_the_hub_learns_which_refusals_are_final_and_that_the_study_is_paused(site):
    site.approve(request_study(site).id)
    for number in range(5):
        ask(site, f"few-{number}", parameters=MODEL | {"subset": "age > 68"})
    assert list(site.hub.report.final) == [f"few-{number}" for number in range(5)]
    assert "has paused the study" in site.hub.report.refused["s"]


@pytest.mark.parametrize(
    "change",
    [
        {"keys": {"clinic": "another key"}},
        {"sites": ["north", "south", "west"]},
        {"dataset": "genes"},
        {"until": "2001-01-01"},
        {"codebook": CODEBOOK.model_copy(update={"include": ("height > 1",)})},
    ],
    ids=lambda change: next(iter(change)),
)
def test_an_inadmissible_request_cannot_be_approved(site, change):
    record = request_study(site, **change)
    assert "Your site refuses this study" in site.get(f"requests/{record.id}").text
    with pytest.raises(ValueError, match="not waiting for approval"):
        site.approve(record.id)


def test_an_unreadable_offer_is_refused_alone_and_shown(site):
    site.ask()
    site.offer(*site.offers, UnreadableOffer("u2", "newer", "it needs FedCore 9.1.0"))
    site.approve()
    assert site.hub.report.states == {"u1": "ready", "u2": "refused"}
    for text in site.hub.report.refused["u2"], site.get().text, site.run("jobs")[1]:
        assert "9.1.0" in text


def test_the_order_of_the_variables_does_not_repeat_the_check(site):
    record = request_study(site)
    site.read_request(f"requests/{record.id}")
    site.approve(record.id)
    (site.folder / "stays.csv").write_text(ROWS.replace("age", "years"))
    reordered = CODEBOOK.model_copy(update={"variables": dict(reversed(CODEBOOK.entries.items()))})
    assert request_study(site, reordered).state == "approved"


def test_the_page_says_that_pooled_thresholds_need_the_datasets_permission(site):
    record = request_study(site, pooled_thresholds=True, disclosure="detailed")
    page = f"requests/{record.id}"
    assert "does not permit pooled" in site.read_request(page).text
    policy = f"--policy={site.folder / 'site.yaml'}"
    done = CliRunner().invoke(app, ["add-dataset", "stays", "--pooled-thresholds", policy])
    assert done.exit_code == 0, done.output
    assert "does not permit pooled" not in site.read_request(page).text
