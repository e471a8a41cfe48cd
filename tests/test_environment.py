"""Changes to the environment end with their test."""

import os

from support.environment import restored_environment


def test_added_changed_and_removed_variables_are_restored(monkeypatch):
    monkeypatch.setenv("CHANGED", "old")
    monkeypatch.setenv("REMOVED", "old")
    with restored_environment():
        os.environ.update(ADDED="new", CHANGED="new")
        del os.environ["REMOVED"]
    assert "ADDED" not in os.environ
    assert os.environ["CHANGED"] == os.environ["REMOVED"] == "old"
