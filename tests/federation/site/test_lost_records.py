"""No approval outlasts the loss of a site's records, or their return to an earlier state."""

import shutil

import pytest

from fedcore.spec import StudySpec
from tests.federation.console.served import ServedSite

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


def restore(site, pattern):
    for file in (site.folder / "backup").glob(pattern):
        shutil.copy(file, site.steward.store.folder)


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
    ("deleted", "restored"),
    [
        (["private/jobs.json"], None),
        (["private/jobs.json", "revision"], None),
        ([], "jobs.json"),
        ([], "*.json"),
    ],
    ids=str,
)
def test_lost_counts_need_a_new_approval(site, deleted, restored):
    assert ask(site, "second").state == "approved"
    assert ask(site, "third").state == "refused"
    for name in deleted:
        (site.state_dir / name).unlink(missing_ok=True)
    if restored:
        restore(site, restored)
    site.restart()

    # Neither resuming the study nor another restart replaces the approval.
    study_id = site.steward.job("third").study_id
    site.steward.manage(study_id, "resumed", "Data Steward")
    site.restart()
    assert site.steward.job("third").needs == ("study",)
    assert not site.running
    assert "is unknown" in site.get("requests/third").text
    assert "is unknown" in site.get(f"studies/{study_id}").text

    assert "is unknown" in site.run("approve", "heart")[1]
    site.restart()
    assert site.steward.job("third").state == "approved"


def test_restoring_old_decisions_does_not_undo_a_withdrawal(site):
    site.steward.decline(site.steward.job("first").study_id, "Data Steward")
    site.look()
    restore(site, "decisions.json")
    assert site.look().needs == ("study",)
    assert site.approve("first").state == "approved"


def test_a_current_backup_keeps_the_approval(site):
    restore(site, "*.json")
    site.restart()
    assert ask(site, "second").state == "approved"
