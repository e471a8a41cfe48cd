"""Reading a JSON Lines file that another process may still be writing."""

import json
from pathlib import Path
from typing import Any


def read_json_lines(path: Path) -> list[dict[str, Any]]:
    """Return the complete lines.

    A reader can see the first part of a write that crosses a page boundary.
    """
    return [json.loads(line) for line in path.read_bytes().split(b"\n")[:-1]]
