"""The README and the FAQ neither deny features that FedCore has, nor promise more privacy than it
gives.
"""

import re

import pytest

from tests.cluster.places import REPOSITORY

LINES = (REPOSITORY / "README.md").read_text(encoding="utf-8").splitlines()


@pytest.mark.parametrize(
    "feature", ["slow workers", "sites that approve jobs", "compression of weights"]
)
def test_the_comparison_does_not_deny_a_feature(feature):
    (row,) = (line for line in LINES if line.startswith("|") and feature in line)
    assert row.split("|")[2].strip() != "no"


@pytest.mark.parametrize("page", ["README.md", "SECURITY.md", "docs/explanation/faq.md"])
def test_claims_about_privacy_come_with_their_limits(page):
    text = " ".join((REPOSITORY / page).read_text(encoding="utf-8").split())
    assert "must trust the organizer not to try" in text
    assert "not available for regression, boosting, Flower apps or validation sites" in text
    assert re.search(r"with Opacus\S*, which a site cannot enforce", text)
    assert "Run directories and buckets can hold patient data" in text
    assert not re.search(r"(?i)\b(data|records?) (never leaves?|stays on|leaving)", text)
