"""The epsilon that a script claims. tests/integrations/scripts/test_opacus.py has whole jobs."""

from fedcore.engine import inputs_and_effects as msg
from fedcore.protocol.messages import UpdateReport


def test_the_claim_of_an_upload_that_is_turned_away_is_recorded(bottle):
    job = bottle(1, task={"script": {"path": "train.py"}})
    job.register(0)
    report = UpdateReport(base="old", claimed_epsilon=2.5)
    answer = job.reply(lambda ticket: msg.OfferUpload("s0.1", ticket, 7, "old", 100, report))
    assert answer.result != "accepted"
    assert [event["epsilon"] for event in job.events("epsilon_claimed")] == [2.5]
