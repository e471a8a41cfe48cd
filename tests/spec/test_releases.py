"""What a spec looks like to an older release."""

import pytest

from fedcore.spec.releases import ADDED_IN, additions_in

SPEC = {
    "workers": {"sites": [{"name": "a"}, {"name": "b", "tier": 2}]},
    "study": {"kinds": ["code", "quiz"], "variables": {"age": {"unit": "years"}}},
}


@pytest.mark.parametrize(
    ("addition", "is_used"),
    [
        ("spec.study", True),
        ("spec.quorum.spare", False),
        ("spec.workers.sites.*.tier", True),
        ("spec.workers.sites.*.region", False),
        ("spec.study.kinds.*=quiz", True),
        ("spec.study.kinds.*=poll", False),
        ("spec.study.variables.*.unit=years", True),
    ],
)
def test_an_addition_is_found_in_lists_and_mappings(monkeypatch, addition, is_used):
    monkeypatch.setitem(ADDED_IN, addition, "0.2.0")
    assert (addition in additions_in(SPEC)) is is_used
