"""What slow workers cost, in time and in accuracy: ``python -m bench stragglers``."""
