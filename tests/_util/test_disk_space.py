"""The free space of a folder under a pod's limits."""

import json
import os

import pytest

from fedcore._util.files import disk_space

MB = 10**6


@pytest.fixture
def volumes(tmp_path, monkeypatch):
    """Two volumes of 10 MB. The first holds 1 MB under two names, and the second 2 MB."""
    first, second = tmp_path / "first", tmp_path / "second"
    (first / "run").mkdir(parents=True)
    second.mkdir()
    (first / "run/model").write_bytes(os.urandom(MB))
    (first / "best").hardlink_to(first / "run/model")
    (second / "cache").write_bytes(os.urandom(2 * MB))
    limits = {str(first): 10 * MB, str(second): 10 * MB}
    monkeypatch.setenv(disk_space.VOLUME_LIMITS_VARIABLE, json.dumps(limits))
    return first, second


@pytest.mark.parametrize(("storage_limit", "free"), [(0, 9), (50, 9), (7, 4), (2, 0)])
def test_the_tightest_limit_counts(volumes, monkeypatch, storage_limit, free):
    monkeypatch.setenv(disk_space.STORAGE_LIMIT_VARIABLE, str(storage_limit * MB))
    assert disk_space.free_bytes(volumes[0] / "run") == pytest.approx(free * MB, abs=MB / 10)
    assert disk_space.is_ephemeral_storage(volumes[0] / "run")


def test_other_folders_have_the_space_of_their_disk(volumes, tmp_path, monkeypatch):
    monkeypatch.setenv(disk_space.STORAGE_LIMIT_VARIABLE, str(MB))
    assert disk_space.free_bytes(tmp_path) > 10 * MB
    assert not disk_space.is_ephemeral_storage(tmp_path)
