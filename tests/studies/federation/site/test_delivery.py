"""A site is offered a job that has succeeded, because it is listed as lacking the final model."""

import pytest

from fedcore.client.exit_status import ExitReason
from fedcore.supervision.supervisor import Exited
from fedcore_studies.federation.offers import DELIVERING
from tests.studies.federation.site.test_pauses import offer, site  # noqa: F401 - a fixture


@pytest.mark.parametrize("has_model", [False, True])
def test_a_site_with_a_report_asks_once_more_unless_it_has_the_model(site, tmp_path, has_model):  # noqa: F811
    site.look()
    (folder,) = (tmp_path / "state").glob("study-*")
    if has_model:
        (folder / "model.safetensors").write_text("final")
    for _ in range(3):
        if not (folder / "report.json").exists():
            site.end(
                Exited(
                    "worker-0",
                    0,
                    ExitReason.STOPPED,
                    "the job has ended: Completed",
                    end_reason="Completed",
                )
            )
        site.look()
        offer(site, phase=DELIVERING)
    assert len(site.started) == (1 if has_model else 2)
    assert ((folder / "model.safetensors").exists(), (folder / "report.json").exists()) == (
        has_model,
        True,
    )


def test_a_worker_that_has_missed_the_end_is_replaced_by_one_that_only_finishes(site):  # noqa: F811
    site.look()
    offer(site, phase=DELIVERING)
    assert len(site.signals) == 1
    site.end(Exited("worker-0", 0, ExitReason.LEFT))
    site.look()
    assert ["--finish-only" in words for words in site.commands] == [False, True]
    assert len(site.signals) == 1


def test_the_model_from_before_a_missed_continuation_does_not_pass_for_the_final_one(
    site,  # noqa: F811
    tmp_path,
):
    site.look()
    (folder,) = (tmp_path / "state").glob("study-*")
    (folder / "model.safetensors").write_text("earlier")
    site.end(
        Exited(
            "worker-0",
            0,
            ExitReason.STOPPED,
            "the job has ended: Completed",
            end_reason="Completed",
        )
    )
    offer(site, phase="Succeeded")
    assert offer(site, phase=DELIVERING, restarts=1) == "approved"
    assert "--finish-only" in site.commands[-1]
    assert (folder / "earlier/1/model.safetensors").read_text() == "earlier"
