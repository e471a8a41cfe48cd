"""Default and range of delta in differential privacy.

The command line shows them in its help, so this module imports nothing.
"""

DEFAULT_DELTA = 1e-5
MIN_DELTA, MAX_DELTA = 1e-10, 0.01
"""Range of delta. Below it the accountant's rounding errors matter; above it an epsilon promises
little."""
