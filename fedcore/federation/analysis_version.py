"""The version of the built-in analyses, which a hub and its sites must have in common."""

from functools import cache
from pathlib import Path

from fedcore.version import hash_sources


@cache
def analysis_version() -> str:
    """Return a checksum of the source files of the analyses and their metrics."""
    package = Path(__file__).parents[1]
    return hash_sources(package / "analyses", package / "metrics")
