"""Differential privacy for each record: what training costs (`accounting`), and what a data set has spent (`ledger`).

The steps themselves are in `fedcore.tasks.private_steps`; `fedcore.worker.privacy_budget` joins the three. See
docs/differential-privacy.md.
"""

DEFAULT_DELTA = 1e-5
LEAST_DELTA, MOST_DELTA = 1e-10, 0.01
"""Range of delta. Below it the accountant's rounding errors matter; above it an epsilon promises little."""
