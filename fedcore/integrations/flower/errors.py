"""Errors of Flower apps."""

from fedcore.strategy.errors import StrategyError


class FlowerAppError(StrategyError):
    """A Flower app is invalid, or does something that is not supported."""
