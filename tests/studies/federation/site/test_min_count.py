"""``minCount`` bounds the rows behind an update, and not only the size of the table."""

from itertools import product

import numpy as np
import pytest

from fedcore.client.exit_status import PublicCause
from fedcore.client.task_profile import ScriptNotes
from fedcore.tasks import Trained, batches
from tests.studies.federation.site.organizer import SECURE, Clinic, Organizer


class BatchedClinic(Clinic):
    """Has 40 rows, and notes those that it trains on."""

    batch_size = 4
    counts_steps = True
    partial_work = True

    def train(self, weights, work):
        epochs = work.steps / 10 if work.steps else work.epochs
        planned = batches.Batches(40, self.batch_size, epochs, work.seed)
        for done, rows in enumerate(planned, 1):
            self._calls.extend(rows)
            work.report(done / len(planned))
            if work.should_stop():
                break
        return Trained({"age": weights["age"] + 1}, 40)


@pytest.fixture(params=[{}, SECURE], ids=["plain", "masked"])
def lead(request, tmp_path, monkeypatch):
    lead = Organizer(tmp_path, monkeypatch)
    lead.task = BatchedClinic
    lead.welcome |= request.param
    lead.dataset["minCount"] = 20
    lead.limits["steps"] = 100
    return lead


def train(lead, epochs):
    if "masking" in lead.welcome:
        lead.welcome["masking"] = SECURE["masking"] | {"max_epochs": epochs}
    return lead.ask(lead.order("train", 1, epochs=epochs))


@pytest.mark.parametrize("rules", [{}, {"minSamples": 1}, {"minSamples": 40}], ids=str)
def test_too_small_a_part_of_an_epoch_is_refused_before_training(lead, rules):
    lead.dataset |= rules
    assert train(lead, epochs=0.4) == []
    assert (lead.status.cause, lead.calls) == (PublicCause.POLICY, [])


def test_exactly_min_count_rows_are_enough(lead):
    lead.dataset["minSamples"] = 40
    (report,) = train(lead, epochs=0.5)
    assert not report.get("declined")
    assert len(set(lead.calls)) == 20


@pytest.mark.parametrize(("steps", "replies"), [(4, 0), (9, 1)])
def test_steps_count_by_their_batches(lead, steps, replies):
    lead.welcome["local_steps"] = steps
    assert len(lead.ask(lead.order("train", 1))) == replies


@pytest.mark.parametrize("terms", [{}, {"local_steps": 10}], ids=["epochs", "steps"])
def test_a_slow_site_trains_on_until_it_has_enough_rows(lead, terms):
    lead.welcome |= terms
    work = {"epochs": 1, "deadline_seconds": 60, "fraction": 0.1, "min_fraction": 0.1}
    (report,) = lead.ask(lead.order("train", 1, work=work))
    assert not report.get("declined")
    assert 20 <= len(set(lead.calls)) < 40


@pytest.mark.parametrize(("epochs", "is_withheld"), [(0.4, True), (0.5, False)])
def test_a_task_that_learns_its_count_by_training_is_checked_afterwards(
    lead, monkeypatch, epochs, is_withheld
):
    monkeypatch.setattr(BatchedClinic, "samples", lambda _: None)
    (report,) = train(lead, epochs)
    assert bool(report.get("declined")) == is_withheld


@pytest.mark.parametrize(("rows", "is_withheld"), [(19, True), (20, False)])
def test_a_stream_counts_with_the_rows_that_it_has_read(lead, monkeypatch, rows, is_withheld):
    monkeypatch.setattr(BatchedClinic, "fedcore_notes", ScriptNotes(rows=rows), raising=False)
    lead.welcome["local_steps"] = 10
    (report,) = lead.ask(lead.order("train", 1))
    assert bool(report.get("declined")) == is_withheld


def test_refusals_cannot_be_used_to_search_for_the_exact_count(lead):
    for number in range(1, 5):
        lead.ask(lead.order("train", number, epochs=number / 10))
    assert lead.status.cause is PublicCause.FAILURES


@pytest.mark.integration
def test_no_round_of_steps_has_fewer_rows_than_a_site_counts():
    for samples, batch_size, steps in product([1, 9, 10, 12, 23], [1, 4, 32], range(1, 8)):
        counted = batches.fewest_samples_in_steps(samples, batch_size, steps)
        state = {}
        for _ in range(50):
            taken = batches.StepBatches(samples, batch_size, steps, 0, state)
            assert len(set(np.concatenate(list(taken)))) >= counted >= 1
            taken.save_position(1)
