"""Keep a process from writing outside some folders, with Linux's Landlock.

It needs no privileges, and unlike a hook in Python it also covers compiled code, such as that of
``torch.save``. The constants are those of ``linux/landlock.h``.
"""

from __future__ import annotations

import ctypes
import os
import struct
import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

_CREATE_RULESET, _ADD_RULE, _RESTRICT_SELF = 444, 445, 446
_ASK_VERSION = _RULE_PATH_BENEATH = 1
_PR_SET_NO_NEW_PRIVS = 38
_RIGHTS_BY_VERSION = {
    1: 0b1_1111_1111_0010,  # write to a file; create or remove an entry of any kind
    2: 1 << 13,  # move or link a file into another folder
    3: 1 << 14,  # truncate a file
}


def landlock_version() -> int:
    """Return the version of Landlock, or 0 if this system does not have it or does not allow it."""
    try:
        return (
            _call("syscall", _CREATE_RULESET, 0, 0, _ASK_VERSION) if sys.platform == "linux" else 0
        )
    except OSError:
        return 0


def restrict_writes(folders: Iterable[Path]) -> None:
    """Let this thread, and the threads and processes that it starts, write only below these
    folders.

    This cannot be undone.

    Raises
    ------
    OSError
        The system has no Landlock, or a folder does not exist.
    """
    rights = sum(
        bits for version, bits in _RIGHTS_BY_VERSION.items() if version <= landlock_version()
    )
    ruleset = _call("syscall", _CREATE_RULESET, struct.pack("=Q", rights), 8, 0)
    try:
        for folder in folders:
            descriptor = os.open(folder, os.O_PATH)
            try:
                _call(
                    "syscall",
                    _ADD_RULE,
                    ruleset,
                    _RULE_PATH_BENEATH,
                    struct.pack("=Qi", rights, descriptor),
                    0,
                )
            finally:
                os.close(descriptor)
        _call("prctl", _PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
        _call("syscall", _RESTRICT_SELF, ruleset, 0)
    finally:
        os.close(ruleset)


def _call(function: str, *arguments: int | bytes) -> int:
    converted = [ctypes.c_long(one) if isinstance(one, int) else one for one in arguments]
    result: int = getattr(ctypes.CDLL(None, use_errno=True), function)(*converted)
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result
