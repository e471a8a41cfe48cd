"""Two stores: obstore's in memory, and a real SeaweedFS."""

import itertools

import pytest
from obstore.store import MemoryStore

from support.programs import leave_out
from support.seaweedfs import BUCKET, find_seaweedfs, start_seaweedfs

_prefixes = itertools.count()


@pytest.fixture
def memory(monkeypatch):
    """Let every URL lead to one empty store in this process."""
    store = MemoryStore()
    monkeypatch.setattr("fedcore.runs.object_storage.bucket.open_store", lambda *_: store)
    return store


@pytest.fixture(scope="module")
def seaweedfs():
    with start_seaweedfs(
        find_seaweedfs() or leave_out("SeaweedFS needs micromamba, or weed on the PATH")
    ) as variables:
        yield variables


@pytest.fixture
def url(seaweedfs, monkeypatch):
    """Return an empty location in SeaweedFS, which this process and its children can reach."""
    for name, value in seaweedfs.items():
        monkeypatch.setenv(name, value)
    return f"s3://{BUCKET}/runs/{next(_prefixes)}"
