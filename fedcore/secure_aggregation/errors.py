"""Exceptions of secure aggregation; both are `ValueError`.

ValueError
├── LieError         the coordinator asks for something by which it could learn a single update; its `lie` names it
└── CannotOpenError  the masks of a sum cannot be removed with the shares that are there
"""

from __future__ import annotations

from enum import StrEnum


class Lie(StrEnum):
    """What a coordinator that follows the protocol never asks for. Values are API: logs and exit messages use them."""

    SMALL_COHORT = "small_cohort"
    """The sum would have too few members, or could be opened by too few."""
    UNKNOWN_KEY = "unknown_key"
    """A member is not in the worker's own roster, or its keys are not signed by it."""
    OTHER_CELL = "other_cell"
    """The list has a member that is not of this worker's cell."""
    OLD_COHORT = "old_cohort"
    """The list does not have this worker's latest keys."""
    SECOND_COHORT = "second_cohort"
    """There was another list for the same keys."""
    OTHER_BASE = "other_base"
    """The list is for another round, base or grid than this worker has trained for."""
    OTHER_COHORT = "other_cohort"
    """Another member was given another list: its box cannot be opened, or its signature is for another one."""
    SMALL_SUM = "small_sum"
    """Too few members would count."""
    SECOND_SUM = "second_sum"
    """This worker has signed another list of members that count for this round, or a later round."""
    UNSIGNED_SUM = "unsigned_sum"
    """Too few members have signed this list of those that count."""
    CLEAR_UPLOAD = "clear_upload"
    """The coordinator wants updates without masks."""


class LieError(ValueError):
    """The worker refuses, and has told nothing."""

    def __init__(self, lie: Lie, detail: str) -> None:
        super().__init__(f"{lie}: {detail}")
        self.lie = lie


class CannotOpenError(ValueError):
    """There are too few shares, or one of them is wrong."""
