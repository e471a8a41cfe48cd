"""Gradient-boosted trees from summed histograms.

They equal the trees of the pooled rows. See docs/guides/boosting.md.

- `to_xgboost`: converts the weights of a run, such as best.safetensors, to XGBoost's JSON format
"""

from fedcore_studies.analyses.boosting.export import to_xgboost

__all__ = ["to_xgboost"]
