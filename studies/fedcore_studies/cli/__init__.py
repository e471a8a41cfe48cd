"""The commands and templates that studies add to ``fedcore``."""
