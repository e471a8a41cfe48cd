"""A neural network on tables, whose weights include its preprocessing.

See docs/reference/analyses.md.
"""

from fedcore_studies.analyses.network.task import TableNetwork

__all__ = ["TableNetwork"]
