"""The memory of a process on Linux."""

import re
from pathlib import Path


def resident(name: str, pid: int | str = "self") -> int:
    """Return VmRSS, the resident memory of a process, or VmHWM, its peak, in bytes."""
    found = re.search(rf"{name}:\s+(\d+)", Path(f"/proc/{pid}/status").read_text("ascii"))
    assert found is not None
    return int(found[1]) * 1024
