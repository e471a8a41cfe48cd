"""Exceptions of the privacy accounting.

Exception
└── AccountingError  a budget cannot be kept: the ledger is unusable, no noise fits, or the accountant is not installed
"""


class AccountingError(Exception):
    """A budget cannot be kept, so nothing may be trained. The message says what to do, and has nothing of the data."""
