"""A site is offered a job that has succeeded, because it is listed as lacking the final model."""

import pytest

from fedcore.client.exit_status import ExitReason
from fedcore.sites.offers import DELIVERING
from fedcore.supervision.supervisor import Exited
from tests.sites.test_pauses import OFFER, site  # noqa: F401 - a fixture


@pytest.mark.parametrize("has_model", [False, True])
def test_a_site_with_a_report_asks_once_more_unless_it_has_the_model(site, tmp_path, has_model):  # noqa: F811
    site.look()
    (folder,) = (tmp_path / "state").glob("study-*")
    if has_model:
        (folder / "model.safetensors").write_text("final")
    for _ in range(3):
        if not (folder / "report.json").exists():
            site.end(Exited("worker-0", 0, ExitReason.STOPPED, "the job has ended: Completed"))
        site.hub.answer = ((OFFER.model_copy(update={"phase": DELIVERING}),), "")
        site.look()
        site.hub.answer = (site.hub.answer[0], "")
        site.look()
    assert len(site.started) == (1 if has_model else 2)
    assert ((folder / "model.safetensors").exists(), (folder / "report.json").exists()) == (has_model, True)
