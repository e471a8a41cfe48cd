"""Exceptions of sweeps.

Exception
└── SweepError  a sweep cannot start or continue
"""


class SweepError(Exception):
    """A sweep cannot start or continue. Its finished runs are intact.

    Parameters
    ----------
    message : str
        What is wrong, and what to do.
    *problems : str
        Lines to show before the message, such as the errors in a job.
    """

    def __init__(self, message: str, *problems: str) -> None:
        super().__init__(message)
        self.problems = problems
