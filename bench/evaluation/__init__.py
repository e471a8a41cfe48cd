"""The accuracy of pooled metrics, confidence intervals and baselines."""
