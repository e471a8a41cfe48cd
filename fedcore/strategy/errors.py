"""Errors of strategies."""


class StrategyError(Exception):
    """Raise this in a strategy to end the job with a message for the user.

    An example is a fit that does not converge.
    """


class StrategyMistakeError(Exception):
    """A method of a strategy has returned something that cannot be used.

    ``method`` is that method, for its file and line.
    """

    def __init__(self, message: str, method: object = None) -> None:
        super().__init__(message)
        self.method = method
