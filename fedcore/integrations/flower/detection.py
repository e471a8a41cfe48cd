"""Recognize a Flower app. Every ``fedcore run`` imports this module, so it imports little."""

from __future__ import annotations

import tomllib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pathlib import Path

PYPROJECT = "pyproject.toml"


def is_flower_app(path: Path) -> bool:
    """Return whether a file is a ``pyproject.toml`` with the table ``tool.flwr.app``."""
    if path.name != PYPROJECT or not path.is_file():
        return False
    text = path.read_text("utf-8", "replace")
    try:
        return "app" in tomllib.loads(text)["tool"]["flwr"]
    except (KeyError, TypeError):
        return False
    except tomllib.TOMLDecodeError:
        return "tool.flwr.app" in text  # reading it reports the error
