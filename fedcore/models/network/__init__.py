"""A neural network on tables, whose weights include its preprocessing. See docs/prediction.md."""

from fedcore.models.network.task import TableNetwork

__all__ = ["TableNetwork"]
