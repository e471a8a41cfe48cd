"""Exceptions of secure aggregation; all are `ValueError`.

ValueError
├── ProtocolViolationError  the coordinator made a request that could reveal an individual update
├── InvalidSharesError      a member cannot use the encrypted shares of some others
└── InvalidResultError
    └── UnmaskingError      a sum cannot be unmasked with the available shares
"""

from __future__ import annotations

from enum import StrEnum

from fedcore.aggregation.tensors.errors import InvalidResultError


class Violation(StrEnum):
    """Requests that an honest coordinator never makes.

    The values are API: logs and exit messages use them.
    """

    SMALL_COHORT = "small_cohort"
    """The sum would have too few members, or could be unmasked by too few."""
    UNKNOWN_KEY = "unknown_key"
    """A member is not in the worker's own roster, or its keys are not signed by it."""
    OTHER_GROUP = "other_group"
    """The list contains a member outside this worker's group."""
    OLD_COHORT = "old_cohort"
    """The list does not contain this worker's latest keys."""
    SECOND_COHORT = "second_cohort"
    """A different list was already sent for the same keys."""
    OTHER_BASE = "other_base"
    """The list is for a different round or global model, or for other terms, than this worker
    trained for."""
    OTHER_MEMBERS = "other_members"
    """The sum's members are not the ones that this worker requires: its whole group, or those of an
    earlier sum from the same model."""
    OTHER_WORK = "other_work"
    """The number of epochs is outside the range that all members have signed."""
    SMALL_SUM = "small_sum"
    """Too few members would be included."""
    SECOND_SUM = "second_sum"
    """This worker has already signed a different list of included members for this or a later
    round."""
    UNSIGNED_SUM = "unsigned_sum"
    """Too few members have signed this list of included members."""
    CLEAR_UPLOAD = "clear_upload"
    """The coordinator requests unmasked updates."""


class ProtocolViolationError(ValueError):
    """The worker refused a request that violates the protocol, and revealed nothing."""

    def __init__(self, violation: Violation, detail: str) -> None:
        super().__init__(f"{violation}: {detail}")
        self.violation = violation


class InvalidSharesError(ValueError):
    """Encrypted shares are missing or damaged, or were made for another list of members.

    ``senders`` has the indexes of their senders.
    """

    def __init__(self, senders: list[int]) -> None:
        names = ", ".join(f"worker-{index}" for index in senders)
        super().__init__(f"invalid encrypted shares from {names}")
        self.senders = senders


class UnmaskingError(InvalidResultError):
    """There are too few shares, or one of them is wrong."""
