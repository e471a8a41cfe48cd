"""The texts with which workers decline a task or leave a job."""

import pytest

from fedcore.protocol.causes import REDACTED_PERMANENT_DECLINE, Decline, DeclineCause, Departure
from fedcore.protocol.messages import BUDGET_SPENT, MAX_REASON_CHARS, UpdateReport


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("declined: only 10 rows", DeclineCause.PERMANENT),
        (REDACTED_PERMANENT_DECLINE, DeclineCause.PERMANENT),
        (BUDGET_SPENT, DeclineCause.BUDGET_SPENT),
        ("busy", DeclineCause.OTHER),
    ],
)
def test_the_cause_of_a_decline(text, cause):
    decline = Decline.of(UpdateReport(base="", declined=text))
    assert (decline.cause, decline.text) == (cause, text)


def test_a_permanent_decline_fits_into_a_report():
    assert Decline.permanent("only 10 rows").text == "declined: only 10 rows"
    assert len(Decline.permanent("x" * 1000).text) == MAX_REASON_CHARS


@pytest.mark.parametrize(
    ("text", "departure"),
    [
        ("left", Departure("left")),
        ("crashed: ", Departure("crashed", ("",))),
        ("crashed: at a.py: 3\nmore", Departure("crashed", ("at a.py: 3", "more"))),
    ],
)
def test_a_departure_is_recorded_as_it_was_sent(text, departure):
    assert Departure.from_wire(text) == departure
    assert departure.to_wire() == text
