"""No approval outlasts the loss of a site's records, or their return to an earlier state."""

import shutil

import pytest

from fedcore.spec import StudySpec
from fedcore_studies.federation.site.causes import CauseKind
from fedcore_studies.federation.site.store.site_store import STORE
from tests.studies.federation.console.served import ServedSite

pytestmark = pytest.mark.integration

TERMS = {
    "name": "heart",
    "dataset": "stays",
    "sites": ("clinic", "north", "south"),
    "kinds": ("regression",),
    "jobs": 2,
    "until": "2999-01-01",
}


def ask(site, name):
    """Offer a job of the study in place of the earlier ones."""
    site.offers = ()
    codebook = {"variables": {"age": {}}}
    study = StudySpec.model_validate({"terms": TERMS, "codebook": codebook})
    site.ask(uid=name, name=name, terms=study.terms)
    return site.steward.job(name)


def restore(site):
    shutil.copy(site.folder / "backup" / STORE, site.steward.store.folder)


@pytest.fixture
def site(tmp_path):
    """A site with a backup from the time when its study had used one of two jobs."""
    site = ServedSite(tmp_path)
    ask(site, "first")
    site.approve("first")
    shutil.copytree(site.steward.store.folder, tmp_path / "backup")
    yield site
    site.console.close()
    site.close()


@pytest.mark.parametrize(
    ("is_restored", "deleted"),
    [(False, "sequence"), (True, "sequence"), (True, "audit.jsonl")],
)
def test_lost_counts_need_a_new_approval(site, is_restored, deleted):
    """The case security-lost-state-renews-the-allowance. The counter or the log reveals it."""
    assert ask(site, "second").state == "approved"
    assert ask(site, "third").state == "refused"
    (site.state_dir / deleted).unlink()
    site.steward.store.database.path.unlink()
    if is_restored:
        restore(site)
    site.restart()

    # Neither resuming the study nor another restart replaces the approval.
    study_id = site.steward.job("third").study_id
    if is_restored:
        site.steward.manage(study_id, "resumed", "Data Steward")
    site.restart()
    assert [cause.kind for cause in site.steward.job("third").causes] == [CauseKind.RECORDS_LOST]
    assert not site.running
    assert "is unknown" in site.get("requests/third").text

    assert "is unknown" in site.run("approve", "heart")[1]
    assert "is unknown" in site.get(f"studies/{study_id}").text
    site.restart()
    assert site.steward.job("third").state == "approved"


@pytest.mark.parametrize("was_noticed", [True, False])
def test_a_backup_does_not_undo_a_withdrawal(site, was_noticed):
    site.steward.decline(site.steward.job("first").study_id, "Data Steward")
    if was_noticed:
        site.look()
    restore(site)
    site.run("tell", "first", "This decision must not take the place of the lost one.")
    assert site.look().needs == ("study",)
    assert site.signals
    assert site.approve("first").state == "approved"


def test_a_current_backup_keeps_the_approval(site):
    restore(site)
    site.restart()
    assert ask(site, "second").state == "approved"


def test_a_damaged_store_stops_the_workers_and_is_kept(site):
    job = site.steward.job("first")
    file = site.steward.store.database.path
    file.write_text("not a database")
    site.settle()
    assert site.signals == [job.id]
    assert site.hub.report.states == {"first": "paused"}
    with pytest.raises(ValueError, match="is damaged"):
        site.steward.decline("first", "Data Steward")
    assert file.read_text() == "not a database"
