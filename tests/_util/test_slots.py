"""A file with two slots has the old line or the new one, wherever a write is cut short."""

import os

import pytest

from fedcore._util.files.slots import TwoSlotFile


def test_lines_of_any_length_replace_each_other(tmp_path):
    file = TwoSlotFile(tmp_path / "state")
    assert file.line is None
    for line in (b"one two", b"x", b"y" * 9000, b"", *[b"again"] * 9, b"last"):
        file.write(line)
        assert file.line == TwoSlotFile(tmp_path / "state").line == line
    assert [
        (path.stat().st_mode & 0o77, b"y" in path.read_bytes()) for path in tmp_path.iterdir()
    ] == [(0, False)] * 2


@pytest.mark.parametrize("writes", [2, 3])
def test_a_crash_leaves_the_line_before(tmp_path, monkeypatch, writes):
    def crash(descriptor):
        os.pwrite(descriptor, b"?", 3)
        raise SystemExit

    monkeypatch.setattr(os, "fdatasync", lambda _descriptor: None, raising=False)
    for life in range(3):
        file = TwoSlotFile(tmp_path / "state")
        for number in range(writes):
            file.write(b"%d %d" % (life, number))
        with monkeypatch.context() as patch:
            patch.setattr(os, "fdatasync", crash)
            with pytest.raises(SystemExit):
                file.write(b"new")
        assert TwoSlotFile(tmp_path / "state").line == b"%d %d" % (life, writes - 1)


def test_damage_is_not_taken_for_a_first_start(tmp_path):
    TwoSlotFile(tmp_path / "state").write(b"first")
    (tmp_path / "state.0").write_bytes(b"")
    with pytest.raises(ValueError, match=r"state\.0 is damaged"):
        TwoSlotFile(tmp_path / "state")
