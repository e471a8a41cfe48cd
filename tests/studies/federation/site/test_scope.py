"""What the runner does for a hub, for how long, and with which rows."""

# ruff: noqa: F811 - the fixture `site` is imported

import polars as pl
import pytest

from fedcore.shipping.archive import pack_files
from fedcore_studies.federation.site.worker_policy import WorkerPolicy
from support.waiting import eventually
from tests.studies.federation.site.conftest import HUB
from tests.studies.federation.site.test_consent import (
    BASE,
    ENDED,
    TASK,
    regression,
    review,
    site,  # noqa: F401 - a fixture
    with_archive,
)


def test_a_hub_cannot_use_or_detect_a_dataset_that_is_not_offered_to_it(site):
    """security-second-hub-uses-automatic-approval. ``site join`` writes such an entry."""
    site.set_policy(**site.rules, hubs=[{"url": HUB.url, "key": HUB.key, "datasets": []}])
    site.runner._watchers = {HUB.model_copy(update={"datasets": ()}): site.hub}
    for dataset in None, "stays", "absent":
        assert site.offer(regression(dataset=dataset)).state == "refused"
        with pytest.raises(ValueError, match="is not waiting for approval"):
            site.approve()
    assert all(report == site.reports[0] for report in site.reports)


def test_offers_that_nobody_has_approved_take_limited_space(site, monkeypatch, capsys):
    """security-unapproved-offers-fill-the-disk."""
    monkeypatch.setattr("fedcore_studies.federation.site.agent.lifecycle.MAX_OPEN_OFFERS", 2)
    site.look()
    before = set(site.state_dir.rglob("*"))

    def make_offer(uid, number):
        offer = BASE.model_copy(update={"uid": uid, "entrypoint": "task:task"})
        return with_archive(site, pack_files({"task.py": b"#" * number}), offer)

    # The hub changes one job's code again and again.
    for number in range(4):
        site.offer(make_offer("changing", number))
    assert len(list(site.state_dir.rglob("*.gz"))) == 1

    # It adds further jobs.
    for number in range(4, 8):
        site.offer(*site.offers, make_offer(str(number), number))
    assert len(list(site.state_dir.rglob("*.gz"))) == len(site.steward.site().jobs) == 2
    assert capsys.readouterr().err.count("at most 2 offers to which it has not agreed") == 1

    assert site.offer() is None
    assert set(site.state_dir.rglob("*")) - before == {site.state_dir / "audit.jsonl"}


@pytest.mark.parametrize(
    "kind",
    [
        "built-in",
        pytest.param("launcher", marks=pytest.mark.integration),
        pytest.param("shipped", marks=pytest.mark.integration),
    ],
)
def test_workers_get_the_table_as_it_was_approved_and_no_copy_remains(site, tmp_path, kind):
    """study-table-replaced-after-approval."""
    offer = regression()
    if kind == "launcher":
        site.set_policy(**site.rules, launcher=site.launcher())
    if kind != "built-in":
        archive = pack_files({"task.py": TASK.encode(), "schema.json": b'["age"]'})
        offer = with_archive(site, archive)
    site.offer(offer.model_copy(update={"phase": "Queued"}))
    if kind != "built-in":
        review(site)
    assert site.approve().state == "approved"

    approved = pl.read_csv(tmp_path / "stays.csv")
    approved.head(60).write_csv(tmp_path / "stays.csv")
    site.restart()
    job = site.offer(offer)
    copy = WorkerPolicy.read(site.state_dir / job.id / "policy.json").datasets["stays"].path
    assert pl.read_csv(copy)["age"].equals(approved["age"])
    assert copy.is_relative_to(site.steward.store.folder) == (kind == "built-in")

    site.end(ENDED)
    site.look()
    assert not copy.exists()
    assert list(tmp_path.rglob("*.csv")) == [tmp_path / "stays.csv"]


@pytest.mark.integration
def test_the_notify_command_gets_the_question(site, tmp_path):
    mail = tmp_path / "mail"
    mail.touch()
    site.set_policy(**site.rules, notify=["tee", mail])
    site.offer(regression())
    eventually(mail.read_text)
    assert mail.read_text() == (
        "The site clinic needs its steward.\nThe job study needs an approval.\n"
    )
