"""Serve one file through FUSE, with the throughput and the operations of a cloud volume.

Version 1 of control groups does not throttle writeback, so a slow disk is a loop device on such a
file. The few messages that it needs are those of linux/fuse.h, in version 7.31.
"""

from __future__ import annotations

import contextlib
import ctypes
import enum
import errno
import math
import os
import stat
import struct
import time

# Like EBS gp3, which counts each 256 KiB as an operation.
_OPERATIONS_PER_SECOND = 3000
_OPERATION_BYTES = 2**18

_CATCH_UP_SECONDS = 0.05
"""A late wake-up of up to so long is made up for."""
_MIN_SLEEP_SECONDS = 0.002
_PAGE_BYTES = 4096
_SECTOR_BYTES = 512
_MAX_TRANSFER_BYTES = 2**20

_REQUEST_HEADER = struct.Struct("=4xIQ24x")  # operation, ID
_TRANSFER = struct.Struct("=8xQI20x")  # offset, size
_REPLY_HEADER = struct.Struct("=IiQ")  # length, negative error number, ID
_WRITTEN = struct.Struct("=I4x")  # size
_OPENED = struct.Struct("=8xI4x")  # flags
_FOPEN_DIRECT_IO = 1
_FUSE_BIG_WRITES = 1 << 5
_FUSE_MAX_PAGES = 1 << 22


class _FuseOperation(enum.IntEnum):
    FORGET = 2
    GETATTR = 3
    SETATTR = 4
    OPEN = 14
    READ = 15
    WRITE = 16
    RELEASE = 18
    FSYNC = 20
    FLUSH = 25
    INIT = 26
    INTERRUPT = 36
    BATCH_FORGET = 42


_WITHOUT_REPLY = {_FuseOperation.FORGET, _FuseOperation.INTERRUPT, _FuseOperation.BATCH_FORGET}


class DiskMeter(ctypes.Structure):
    """What the benchmark and the file's server have in shared memory."""

    _fields_ = (
        ("read_bytes", ctypes.c_int64),
        ("written_bytes", ctypes.c_int64),
        ("bytes_per_second", ctypes.c_int64),
    )
    read_bytes: int
    written_bytes: int
    bytes_per_second: int
    """For reads and writes together; 0 sets no limit."""


class ThrottledFile:
    """The server of a file whose bytes are kept in the file ``store``."""

    def __init__(self, fuse: int, store: int, meter: DiskMeter) -> None:
        self._fuse = fuse
        self._store = store
        self._meter = meter
        self._busy_until = 0.0
        attributes = _attributes_reply(os.fstat(store).st_size)
        self._fixed_replies: dict[int, bytes] = {
            _FuseOperation.INIT: _init_reply(),
            _FuseOperation.GETATTR: attributes,
            _FuseOperation.SETATTR: attributes,
            _FuseOperation.OPEN: _OPENED.pack(_FOPEN_DIRECT_IO),  # a cache would hide the rate
            _FuseOperation.RELEASE: b"",
            _FuseOperation.FSYNC: b"",
            _FuseOperation.FLUSH: b"",
        }

    def serve(self) -> None:
        """Answer the kernel's requests until the process is killed."""
        request = memoryview(bytearray(_MAX_TRANSFER_BYTES + 2 * _PAGE_BYTES))
        arguments = request[_REQUEST_HEADER.size :]
        while True:
            os.readv(self._fuse, [request])
            operation, request_id = _REQUEST_HEADER.unpack_from(request)
            if operation == _FuseOperation.READ:
                self._reply(request_id, self._read(arguments))
            elif operation == _FuseOperation.WRITE:
                self._reply(request_id, self._write(arguments))
            elif operation in self._fixed_replies:
                self._reply(request_id, self._fixed_replies[operation])
            elif operation not in _WITHOUT_REPLY:
                self._reply(request_id, b"", error=errno.ENOSYS)

    def _read(self, arguments: memoryview) -> bytes:
        offset, size = _TRANSFER.unpack_from(arguments)
        self._occupy(size)
        data = os.pread(self._store, size, offset)
        self._meter.read_bytes += size
        self._wait_until_done()
        return data

    def _write(self, arguments: memoryview) -> bytes:
        offset, size = _TRANSFER.unpack_from(arguments)
        self._occupy(size)
        data = arguments[_TRANSFER.size : _TRANSFER.size + size]
        written_bytes = os.pwrite(self._store, data, offset)
        self._meter.written_bytes += written_bytes
        self._wait_until_done()
        return _WRITTEN.pack(written_bytes)

    def _occupy(self, size_bytes: int) -> None:
        """Book the time that a transfer takes on the volume."""
        bytes_per_second = self._meter.bytes_per_second
        if not bytes_per_second:
            return
        operations = math.ceil(size_bytes / _OPERATION_BYTES)
        seconds = max(size_bytes / bytes_per_second, operations / _OPERATIONS_PER_SECOND)
        starts_at = max(self._busy_until, time.monotonic() - _CATCH_UP_SECONDS)
        self._busy_until = starts_at + seconds

    def _wait_until_done(self) -> None:
        seconds = self._busy_until - time.monotonic()
        # A shorter wait adds up with the next.
        if seconds > _MIN_SLEEP_SECONDS:
            time.sleep(seconds)

    def _reply(self, request_id: int, body: bytes, error: int = 0) -> None:
        header = _REPLY_HEADER.pack(_REPLY_HEADER.size + len(body), -error, request_id)
        with contextlib.suppress(FileNotFoundError):  # the request was interrupted
            os.writev(self._fuse, [header, body])


def _init_reply() -> bytes:
    """Return a ``fuse_init_out`` that allows large transfers."""
    fields = {
        "major": 7,
        "minor": 31,
        "max_readahead": 0,
        "flags": _FUSE_BIG_WRITES | _FUSE_MAX_PAGES,
        "max_background": 16,
        "congestion_threshold": 12,
        "max_write": _MAX_TRANSFER_BYTES,
        "time_gran": 1,
        "max_pages": _MAX_TRANSFER_BYTES // _PAGE_BYTES,
    }
    return struct.pack("=4I2H2IH34x", *fields.values())


def _attributes_reply(size_bytes: int) -> bytes:
    """Return the ``fuse_attr_out`` of a file that belongs to root, with all its times at 0."""
    fields = {
        "valid_seconds": 3600,
        "inode": 1,
        "size": size_bytes,
        "blocks": size_bytes // _SECTOR_BYTES,
        "mode": stat.S_IFREG | 0o600,
        "links": 1,
        "block_size": _PAGE_BYTES,
    }
    return struct.pack("=Q8x3Q36x2I12xI4x", *fields.values())
