"""What docs/guides/storage.md promises is what the examples set and the cluster tests try."""

import re

from tests.cluster.places import REPOSITORY
from tests.e2e.test_deletions import WAYS, documented_ways


def test_each_documented_way_of_deleting_is_tried_and_keeps_the_model():
    documented = documented_ways()
    assert list(documented) == list(WAYS)
    assert all(row.model.startswith("Stays") for row in documented.values())


def test_no_example_turns_on_the_deletion_of_models():
    deleting = re.compile(r"whenDeleted: Delete|ttlSecondsAfterFinished|ephemeral: true")
    examples = (REPOSITORY / "examples").rglob("*.yaml")
    assert [path for path in examples if deleting.search(path.read_text("utf-8"))] == []
