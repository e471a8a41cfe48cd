"""A pytest plugin that keeps a test's changes to ``os.environ`` from reaching later tests.

``monkeypatch`` undoes only its own changes, but commands and libraries set variables too.
"""

import os
from contextlib import contextmanager

import pytest


@contextmanager
def restored_environment():
    """Undo the block's changes to ``os.environ``."""
    before = dict(os.environ)
    try:
        yield
    finally:
        # Never clear it: another thread may be starting a process.
        for name in os.environ.keys() - before.keys():
            del os.environ[name]
        changed = before.items() - os.environ.items()
        os.environ.update(changed)


@pytest.fixture(autouse=True)
def _restore_environment():
    with restored_environment():
        yield
