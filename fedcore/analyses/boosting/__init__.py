"""Gradient-boosted trees from summed histograms.

They equal the trees of the pooled rows. See docs/guides/boosting.md.

- `Boosting`: the strategy, for ``spec.strategy.entrypoint``
- `BoostingTask`: a site's table, for ``spec.task.entrypoint``
- `to_xgboost`: converts the weights of a run, such as best.safetensors, to XGBoost's JSON format
"""

from fedcore.analyses.boosting.export import to_xgboost
from fedcore.analyses.boosting.task import BoostingTask
from fedcore.analyses.boosting.tree_growing_strategy import Boosting

__all__ = ["Boosting", "BoostingTask", "to_xgboost"]
