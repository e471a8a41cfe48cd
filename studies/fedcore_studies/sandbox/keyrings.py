"""Close the kernel's keyrings, which no namespace does. They may hold Kerberos tickets."""

import errno
import platform
import struct

ARCHITECTURES = {
    "x86_64": (0xC000003E, range(248, 251)),
    "aarch64": (0xC00000B7, range(217, 220)),
}
"""The kernel's ID of each, and its numbers of ``add_key``, ``request_key`` and ``keyctl``."""

_LOAD = 0x20
_IF_EQUAL = 0x15
_IF_AT_LEAST = 0x35
_RETURN = 0x06
_CALL_OFFSET = 0
_ARCHITECTURE_OFFSET = 4
_FIRST_X32_CALL = 0x40000000
_ALLOW = 0x7FFF0000
_REFUSE = 0x00050000 | errno.ENOSYS


def build_keyring_filter() -> bytes:
    """Return a program for seccomp(2) that refuses the system calls for keyrings."""
    architecture, calls = ARCHITECTURES[platform.machine()]
    # An instruction has an operation, how many to skip if true and if false, and an operand.
    refuse = (_RETURN, 0, 0, _REFUSE)
    program = [
        # 32-bit calls have other numbers, so all of them are refused.
        (_LOAD, 0, 0, _ARCHITECTURE_OFFSET),
        (_IF_EQUAL, 1, 0, architecture),
        refuse,
        (_LOAD, 0, 0, _CALL_OFFSET),
        (_IF_AT_LEAST, 0, 1, _FIRST_X32_CALL),
        refuse,
    ]
    for call in calls:
        program += [(_IF_EQUAL, 0, 1, call), refuse]
    program.append((_RETURN, 0, 0, _ALLOW))
    return b"".join(struct.pack("HBBI", *instruction) for instruction in program)
