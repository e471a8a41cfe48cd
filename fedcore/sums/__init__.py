"""Sums across sites, which code makes before it trains (docs/guides/preprocessing.md).

- `calls` has `fedcore.sum_across_sites`, and `estimators` builds `fedcore.fit_across_sites` on it.
- `min_count` keeps the values of too few people out of an estimator's sums.
- `fedcore.worker.sums` takes a call to the coordinator, through the gate and under masks.
- `feature` adds the workers' values up there. `fedcore.protocol.sums` has the messages.

The totals are stored in the header of every global model (`Layout.totals`), so they go wherever the
model goes.
"""
