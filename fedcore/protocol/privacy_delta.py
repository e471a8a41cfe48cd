"""Default and range of delta in differential privacy.

The command line shows them in its help, so this module imports nothing.
"""

DEFAULT_DELTA = 1e-5
MIN_DELTA = 1e-10
"""Below this, the accountant's rounding errors matter."""
MAX_DELTA = 0.01
"""Above this, an epsilon promises little."""
