"""Disclosure levels: how much the outputs of a job can show about single records.

See docs/explanation/disclosure.md.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal, TypeAlias

if TYPE_CHECKING:
    from collections.abc import Iterable

DATASET_NAME = "^[a-z][a-z0-9_-]*$"
Level: TypeAlias = Literal["noisy", "aggregate", "detailed"]
MEANINGS: dict[Level, str] = {
    "noisy": "updates and metrics are differentially private",
    "aggregate": "model updates, and statistics that meet the dataset's thresholds",
    "detailed": "the outputs can show single records",
}
"""The levels, from the least revealing to the most."""


def exceeds(level: Level, allowed: Level) -> bool:
    """Return whether ``level`` reveals more than ``allowed``."""
    levels = list(MEANINGS)
    return levels.index(level) > levels.index(allowed)


def declared_level(declared: Level | None, methods: Iterable[str], *, private: bool) -> Level:
    """Return the level of a job that runs its author's code: the declared one, or a default."""
    if declared:
        return declared
    if private:
        return "noisy"
    # Methods other than train can return anything.
    if any(method != "train" for method in methods):
        return "detailed"
    return "aggregate"
