"""Scratch buffers have the same bytes in memory and on disk, and those on disk take
little memory.
"""

import os
import sys
import tempfile

import numpy as np
import pytest

from fedcore._util.files import scratch
from fedcore.aggregation.tensors.weights_file import WeightsFile
from support.memory import resident


@pytest.fixture(params=["memory", "disk", "full disk"])
def place(request, monkeypatch):
    def refuse(*_):
        raise OSError(28, "No space left on device")

    if request.param != "memory":
        monkeypatch.setattr(scratch, "MAX_IN_MEMORY_BYTES", 0)
    if request.param == "full disk":
        monkeypatch.setattr(os, "posix_fallocate", refuse, raising=False)
    return request.param


@pytest.mark.parametrize("sizes", [[], [0], [5, 3_000_000, 0, 7, 70_000]])
def test_pieces_come_back_in_order(place, sizes, tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    pieces, buffer = [os.urandom(size) for size in sizes], scratch.ScratchBuffer(sum(sizes))
    for piece in pieces:
        buffer.write(piece)
    whole = buffer.finish()
    assert isinstance(whole.obj, bytearray) == (place != "disk" or not sum(sizes))
    assert (whole.readonly, list(tmp_path.iterdir())) == (True, [])
    assert b"".join(scratch.in_pieces(scratch.scratch_copy(whole))) == b"".join(pieces)


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_reading_a_large_buffer_leaves_little_of_it_resident():
    size = 2 * scratch.MAX_IN_MEMORY_BYTES
    copy = scratch.scratch_copy(memoryview(bytes(size)))
    before = resident("VmRSS")
    assert not any(
        np.frombuffer(piece, np.uint8).any()
        for piece in scratch.in_pieces(np.frombuffer(copy, np.uint8)[1:].data)
    )
    assert resident("VmRSS") - before < size / 4


@pytest.mark.usefixtures("place")
@pytest.mark.parametrize("keeps", [False, True])
def test_a_copy_of_the_weights_may_be_changed_and_kept(keeps):
    file, kept = WeightsFile.encode({"w": np.arange(5.0)}), []

    def spoil(weights):
        weights["w"] += 1
        kept.append(weights["w"] if keeps else weights["w"].copy())
        return "result"

    assert file.use_copy(spoil) == "result"
    file.tensors()["w"] *= 2
    assert (file.tensors()["w"].tolist(), kept[0].tolist()) == ([0, 2, 4, 6, 8], [1, 2, 3, 4, 5])


@pytest.mark.parametrize("size_bytes", [0, 5, 16, 37])
def test_memory_is_allocated_in_pieces(monkeypatch, size_bytes):
    monkeypatch.setattr(scratch, "_GROWTH_BYTES", 16)
    assert scratch.allocate(size_bytes) == bytearray(size_bytes)


@pytest.mark.linux
def test_a_buffer_in_a_file_is_reused_only_without_views(tmp_path, monkeypatch):
    monkeypatch.setattr(scratch, "MAX_IN_MEMORY_BYTES", 10)
    assert scratch.allocate_in_file(10, tmp_path / "small") is None
    assert scratch.allocate_in_file(2**60, tmp_path / "huge") is None
    buffer = scratch.allocate_in_file(100, tmp_path / "buffer")
    with memoryview(buffer):
        assert not scratch.is_unused(buffer)
    assert scratch.is_unused(buffer)
