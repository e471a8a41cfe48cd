"""Differential privacy for the records or patients of each site, with DP-SGD. See docs/differential-privacy.md.

Read `budget` first: it is the worker's side, and ties the rest together. `accounting` computes epsilon, `ledger` records what a dataset has
spent, `noise` is the Gaussian mechanism, and `metrics` makes validation metrics private. The training steps are in
`fedcore.tasks.private_steps`, and the coordinator's side is `rounds`. The subpackage `client_level` protects whole clients instead.
"""
