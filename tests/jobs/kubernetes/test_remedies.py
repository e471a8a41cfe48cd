"""Every remedy of ``why`` has a test. tests/e2e/test_remedies.py applies them."""

from support.remedies import NO_CHANGE_OF_THE_JOB, REMEDIES, Scenario, clauses_with_states
from tests.cluster.places import REPOSITORY

PHRASES = (*REMEDIES, *NO_CHANGE_OF_THE_JOB)
CLAUSES = sorted({clause for clause, _ in clauses_with_states()})


def test_all_advice_is_listed():
    unlisted = [clause for clause in CLAUSES if not any(phrase in clause for phrase in PHRASES)]
    assert unlisted == [], "add them to tests/support/remedies.py"


def test_nothing_is_listed_that_is_not_advised():
    assert [phrase for phrase in PHRASES if not any(phrase in clause for clause in CLAUSES)] == []


def test_the_scenarios_exist():
    for remedy in REMEDIES.values():
        if isinstance(remedy, Scenario):
            path, name = remedy.test.split("::")
            assert f"def {name}(" in (REPOSITORY / path).read_text("utf-8")
