"""Conditions: transition times and order."""

from fedcore.spec import Status
from fedcore_operator.api.conditions import ConditionType, condition, set_condition
from support.operator_objects import NOW, later, make_status


def test_transition_time_changes_only_with_the_state():
    status = set_condition(
        Status(), ConditionType.QUORUM_MET, "False", "BelowQuorum", "1 of 3", generation=1, now=NOW
    )
    status = set_condition(
        status,
        ConditionType.QUORUM_MET,
        "False",
        "BelowQuorum",
        "2 of 3",
        generation=2,
        now=later(5),
    )
    quorum = condition(status, ConditionType.QUORUM_MET)
    assert (quorum.last_transition_time, quorum.message, quorum.observed_generation) == (
        NOW,
        "2 of 3",
        2,
    )
    status = set_condition(
        status, ConditionType.QUORUM_MET, "True", "Enough", "", generation=2, now=later(5)
    )
    assert [one.last_transition_time for one in status.conditions] == [later(5)]


def test_conditions_have_a_fixed_order():
    status = make_status(
        ("Failed", "True", "QuorumLost"),
        ("Accepted", "True", "Valid"),
        ("QuorumMet", "False", "BelowQuorum"),
    )
    assert [one.type for one in status.conditions] == ["Accepted", "QuorumMet", "Failed"]


def test_a_message_cannot_write_to_a_terminal():
    """The API server quotes values of a template, for example."""
    status = set_condition(
        Status(),
        ConditionType.ACCEPTED,
        "False",
        "PodForbidden",
        "a\n\x1b[2Jb",
        generation=1,
        now=NOW,
    )
    assert condition(status, ConditionType.ACCEPTED).message == "a \\x1b[2Jb"
