import os

import pytest

from fedcore._util.files import sync


@pytest.mark.parametrize(("options", "steps"), [({}, 2), ({"durable": False}, 1)])
def test_syncs_the_content_before_the_rename_and_the_directory_after_it(
    tmp_path, monkeypatch, options, steps
):
    path = tmp_path / "record"
    path.write_text("old")
    synced = []

    def record(descriptor):
        synced.append((os.fstat(descriptor).st_ino, path.read_text()))

    monkeypatch.setattr(sync, "sync_file", record)
    sync.write_atomically(path, "new", **options)
    assert synced == [(path.stat().st_ino, "old"), (tmp_path.stat().st_ino, "new")][:steps]
