"""A class with one patient does not leave a site with ``minCount`` unmasked."""

import numpy as np
import pytest

from fedcore import metrics
from fedcore.metrics.classes import class_results
from fedcore.metrics.statistic import Statistic
from fedcore.privacy.secure_aggregation.client import SecureAggregationClient
from fedcore.tasks import Evaluated
from tests.studies.federation.site.organizer import SECURE, Clinic, Organizer


def make_site(folder, monkeypatch, rare_rows):
    """Return a site whose first patient has twelve rows, and the rare class in so many of them."""

    class ImagingClinic(Clinic):
        def evaluate(self, weights):
            true = np.zeros((40, 2, 8), int)
            true[:, 0, :4] = true[:rare_rows, 1] = 1
            predicted = true & (np.arange(8) <= weights["age"][0])
            patients = np.maximum(np.arange(40), 11)
            dice = metrics.dice(true, predicted, channels=["liver", "rare"], patients=patients)
            return Evaluated(40, {"dice": dice})

    folder.mkdir()
    lead = Organizer(folder, monkeypatch)
    lead.task = ImagingClinic
    lead.welcome["baselines"] = True
    lead.reveal = {"metrics": ["dice"], "comparison": True}
    return lead


@pytest.mark.parametrize(
    ("terms", "reveal"),
    [({}, {}), ({}, {"roundSamplesTo": 10}), (SECURE, {})],
    ids=["plain", "rounded", "masked"],
)
def test_a_site_sends_the_same_with_and_without_that_patient(tmp_path, monkeypatch, terms, reveal):
    def sent(rare_rows):
        lead = make_site(tmp_path / str(rare_rows), monkeypatch, rare_rows)
        lead.welcome |= terms
        lead.reveal |= reveal
        baseline = {"start": lead.order("finish", 0)["base"], "rounds": 1, "epochs": 1}
        evaluation, final = lead.ask(
            lead.order("evaluate", 1, 2), lead.order("finish", 9, 2, baseline=baseline)
        )
        offered = evaluation.get("sum", {}).get("metric_weights")
        return evaluation["metrics"], evaluation["statistics"], offered, final["scores"]

    values, statistics, offered, scores = sent(12)
    assert (values, statistics, offered, scores) == sent(0)
    # The liver's score does leave.
    assert scores[0]["metrics"] == {"dice": pytest.approx(6 / 7)}
    assert bool(offered) if terms else values == scores[0]["metrics"]


def test_under_masks_it_goes_into_the_sum_with_the_threshold(tmp_path, monkeypatch):
    taken = []
    take_metrics = SecureAggregationClient.take_metrics

    def record(client, report):
        taken.append(Statistic.from_text(report.statistics["dice"]))
        return take_metrics(client, report)

    monkeypatch.setattr(SecureAggregationClient, "take_metrics", record)
    lead = make_site(tmp_path / "site", monkeypatch, rare_rows=12)
    lead.welcome |= SECURE
    lead.ask(lead.order("evaluate", 1, 7))
    [statistic] = taken
    assert [row.patients for row in class_results(sum([statistic] * 9))] == [261, 0]
    assert [row.patients for row in class_results(sum([statistic] * 10))] == [290, 10]
