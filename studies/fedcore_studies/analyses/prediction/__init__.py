"""Apply a finished regression, boosting model or table network to a raw table.

See docs/guides/prediction.md.

- `load_model`: reads a model from its safetensors file
- `TableModel`: a model with its preprocessing
"""

from fedcore_studies.analyses.prediction.models import TableModel, load_model

__all__ = ["TableModel", "load_model"]
