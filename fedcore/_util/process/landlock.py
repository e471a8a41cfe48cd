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

# Numbers of system calls
_CREATE_RULESET = 444
_ADD_RULE = 445
_RESTRICT_SELF = 446
# Their arguments
_ASK_VERSION = 1
_RULE_PATH_BENEATH = 1
_PR_SET_NO_NEW_PRIVS = 38
_RIGHTS_BY_VERSION = {
    1: 0b1_1111_1111_0010,  # write to a file; create or remove an entry of any kind
    2: 1 << 13,  # move or link a file into another folder
    3: 1 << 14,  # truncate a file
}


def landlock_version() -> int:
    """Return the version of Landlock, or 0 if this system does not have it or does not allow it."""
    if sys.platform != "linux":
        return 0
    try:
        return _call("syscall", _CREATE_RULESET, 0, 0, _ASK_VERSION)
    except OSError:
        return 0


def restrict_writes(folders: Iterable[Path]) -> None:
    """Let this thread write only below these folders.

    This cannot be undone, and also applies to the threads and processes that it starts.

    Raises
    ------
    OSError
        The system has no Landlock, or a folder does not exist.
    """
    # A ruleset denies the rights that it names, except where a rule allows them. Name all rights to
    # write that this kernel's version of Landlock knows, because it refuses unknown ones.
    version = landlock_version()
    rights = sum(bits for since, bits in _RIGHTS_BY_VERSION.items() if since <= version)
    attributes = struct.pack("=Q", rights)
    ruleset = _call("syscall", _CREATE_RULESET, attributes, len(attributes), 0)
    try:
        for folder in folders:
            _allow_below(folder, rights, ruleset)
        # An unprivileged process may restrict itself only after it has given up gaining privileges.
        _call("prctl", _PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
        _call("syscall", _RESTRICT_SELF, ruleset, 0)
    finally:
        os.close(ruleset)


def _allow_below(folder: Path, rights: int, ruleset: int) -> None:
    descriptor = os.open(folder, os.O_PATH)
    try:
        rule = struct.pack("=Qi", rights, descriptor)
        _call("syscall", _ADD_RULE, ruleset, _RULE_PATH_BENEATH, rule, 0)
    finally:
        os.close(descriptor)


def _call(function: str, *arguments: int | bytes) -> int:
    """Call a function of the C library, and raise OSError if it fails."""
    c_arguments = [ctypes.c_long(value) if isinstance(value, int) else value for value in arguments]
    libc = ctypes.CDLL(None, use_errno=True)
    result: int = getattr(libc, function)(*c_arguments)
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result
