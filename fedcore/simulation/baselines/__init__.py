"""``evaluation.baselines``: compare the global model with a model trained by each site alone, and
one trained on the pooled data.

The baselines are trained after the last round. Read `rounds`, the coordinator's side, and then
`trainer`, the worker's.
"""
