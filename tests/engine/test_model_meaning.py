"""The agreed values stay with the model, as far as its workers have released them."""

import pytest

from fedcore.protocol.agreed_values import AgreedValues
from fedcore.protocol.fingerprints import named_hash

PETS = '["cat", "dog"]'


def register(job, index, classes=PETS, *, agreed=..., **more):
    agreed = {"classes": classes} if agreed is ... else agreed
    job.register(index, fingerprint=named_hash("classes", classes), agreed=agreed, **more)


def train_a_round(job, **report):
    job.ask(0)
    job.submit(0, 0, base="")
    job.ask(0)
    job.submit(0, 1, **report)
    assert job.engine.version == 1


def header_of(job):
    events = [record for record in job.records if record.event == "values_agreed"]
    return events[-1].agreed.to_header() if events else None


def test_the_model_gets_the_hashes_and_the_values(bottle):
    job = bottle(1)
    register(job, 0)
    train_a_round(job)
    header = header_of(job)
    assert header == {"fedcore.agreed": named_hash("classes", PETS), "fedcore.agreed.classes": PETS}
    assert AgreedValues.of_header(header).to_header() == header


def test_the_hashes_of_a_site_are_checked_but_never_enter_the_model(bottle):
    job = bottle(1)
    register(job, 0, agreed=None)
    train_a_round(job)
    assert header_of(job) == {}
    job = job.restarted()
    register(job, 0, '["dog", "cat"]', agreed=None, attempt=2)
    assert 'training in "classes", so' in job.engine.end.message


def test_nothing_is_kept_of_a_script_that_adds_noise(bottle):
    job = bottle(1)
    register(job, 0)
    train_a_round(job, claimed_epsilon=0.5)
    assert header_of(job) is None
    assert "agreed" not in job.versions[1]


@pytest.mark.parametrize("is_evaluator", [False, True])
def test_a_resumed_run_refuses_other_classes(bottle, is_evaluator):
    job = bottle(1)
    register(job, 0)
    train_a_round(job)
    job = job.restarted(bottle(2, workers={"replicas": 2, "evaluators": 1}).spec)
    register(job, int(is_evaluator), '["Dog", "cat"]', attempt=2)
    assert job.engine.end.reason == "NonRetryableExit"
    assert '["Dog", "cat"] instead of ["cat", "dog"]' in job.engine.end.message


def test_classes_can_be_corrected_until_they_have_trained_the_model(bottle):
    job = bottle(1)
    register(job, 0, '["Cat", "dog"]')
    job.ask(0)
    job.submit(0, 0, base="")
    job = job.restarted()
    register(job, 0, attempt=2)
    assert job.engine.end is None


def test_a_run_that_has_trained_without_them_keeps_its_header(bottle):
    job = bottle(1)
    job.register(0)
    train_a_round(job)
    job = job.restarted()
    register(job, 0, attempt=2)
    job.ask(0, attempt=2)
    job.submit(0, 2, attempt=2)
    assert header_of(job) == {}
