"""Errors of batched training."""


class NotBatchableError(Exception):
    """Training in a batch might give another result than training in turn.

    The message says why, and contains no data.
    """
