"""The files that accompany a table. A site can name them without having polars."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pathlib import Path

ACCOUNT_FILE = ".account"
"""In a frozen copy, the `CohortAccount`. Only built-in analyses get it."""


def mapping_file(table: Path) -> Path:
    """Return where the mapping of ``stays.csv``, or of a folder ``stays``, is: beside it."""
    return table.with_name(f"{table.stem}.mapping.yaml")


def typed_file(table: Path) -> Path:
    """Return the Parquet file in which a frozen copy has a table with the codebook's types."""
    return table.with_name(f".{table.name}.typed")
