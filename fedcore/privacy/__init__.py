"""Differential privacy and secure aggregation. The latter is the subpackage `secure_aggregation`.

The modules here protect the records or patients of each site with DP-SGD
(docs/guides/differential-privacy.md). Read `task_runner` and `budget` first: they are the worker's
side.

`accounting` computes epsilon, `ledger` records what a dataset has spent, `noise` is the Gaussian
mechanism, and `metrics` makes validation metrics private. The training steps are in
`fedcore.tasks.private_steps`, and the coordinator's side is `rounds`. The subpackage `client_level`
protects whole clients instead.
"""
