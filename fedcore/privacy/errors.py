"""Exceptions of the privacy accounting.

Exception
└── AccountingError  the ledger is unusable, no noise fits, or the accountant is not installed
"""


class AccountingError(Exception):
    """A budget cannot be enforced, so no training is allowed.

    The message says what to do, and contains no data.
    """
