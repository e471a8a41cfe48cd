"""Read the ``Range`` header with which a worker resumes a download."""

from __future__ import annotations

import re

from fedcore.http_server.errors import HttpError

_RANGE = re.compile(r"bytes=([0-9]{0,19})-([0-9]{0,19})")


def byte_range(text: str, size: int) -> tuple[int, int]:
    """Return the start and end of a requested range.

    As RFC 9110 says, anything but a single byte range means the whole file.

    Raises
    ------
    HttpError
        416: the range is outside the file.
    """
    match = _RANGE.fullmatch(text.strip().lower())
    if match is None or match.groups() == ("", ""):
        return 0, size
    first, last = match.groups()
    start = 0
    stop = size
    if not first:  # "-10" means the last ten bytes
        start = max(size - int(last), 0)
    elif not last:  # "10-" means from byte 10 to the end
        start = int(first)
    elif int(first) <= int(last):  # a range that runs backwards is ignored
        start = int(first)
        stop = min(int(last) + 1, size)
    if start >= stop:
        raise HttpError(
            416, "the range is outside the file", headers={"Content-Range": f"bytes */{size}"}
        )
    return start, stop
