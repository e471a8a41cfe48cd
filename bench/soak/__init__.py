"""A long study with three sites, under random faults."""
