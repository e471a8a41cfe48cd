"""Validate a regression: `analysis` asks for `measures`, and `pooling` combines folds."""
