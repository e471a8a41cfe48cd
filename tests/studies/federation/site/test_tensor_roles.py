"""A downloaded model cannot exempt a tensor from a site's clipping, or from its weight in a sum."""

import numpy as np
import pytest

from fedcore.client.exit_status import PublicCause
from fedcore.tasks import Trained
from tests.studies.federation.site.organizer import SECURE, Clinic, Organizer


class LeapingClinic(Clinic):
    def train(self, weights, work):
        return Trained({"age": weights["age"] + 50}, 40)


class CountingClinic(LeapingClinic):
    def initial_weights(self, seed):
        return {"age": np.zeros(1, np.int64)}


class LateRolesClinic(LeapingClinic):
    """Like a TorchTask, it knows its roles only once it has created a model."""

    _roles = ()

    def initial_weights(self, seed):
        self._roles = {"age": "statistic"}
        return super().initial_weights(seed)

    def roles(self):
        return dict(self._roles)


@pytest.fixture(params=[{}, SECURE], ids=["plain", "masked"])
def lead(request, tmp_path, monkeypatch):
    lead = Organizer(tmp_path, monkeypatch)
    lead.task = LeapingClinic
    lead.welcome |= request.param
    lead.dataset["clipNorm"] = 1
    return lead


@pytest.mark.parametrize(
    "model", [{"role": "statistic"}, {"role": "constant"}, {"role": "sum"}, {"dtype": int}], ids=str
)
def test_a_model_that_calls_a_trained_tensor_something_else_is_refused(lead, model):
    lead.ask(lead.order("train", 1), lead.order("train", 2, **model))
    assert [line["arrays"]["age"] for line in lead.audit("answered")] == [
        [pytest.approx(1, abs=1e-3)]
    ]
    assert lead.status.cause is PublicCause.ROLES
    assert lead.audit("left")


def test_a_site_without_a_clip_norm_refuses_an_unweighted_sum(lead):
    lead.dataset.clear()
    assert lead.ask(lead.order("train", 1, role="sum")) == []


@pytest.mark.parametrize(
    ("task", "model"), [(LateRolesClinic, {"role": "statistic"}), (CountingClinic, {"dtype": int})]
)
def test_what_the_task_does_not_train_is_not_clipped(lead, task, model):
    lead.task = task
    lead.ask(lead.order("train", 1, **model))
    assert lead.audit("answered")[-1]["arrays"]["age"] == [50]


class DecayingClinic(Clinic):
    def train(self, weights, work):
        return Trained({"age": weights["age"] * 0.5}, 40)


def test_an_update_whose_norm_overflows_does_not_leave_unclipped(lead):
    lead.task = DecayingClinic
    (report,) = lead.ask(lead.order("train", 1, 1e200))
    assert report.get("rejection")
    assert not report.get("weights")
    assert not report.get("sum")
