"""The overhead of a round, with workers that do not train."""
