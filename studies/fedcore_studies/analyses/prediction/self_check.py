"""Check that an exported model predicts what it did when it was exported.

Another version of a library may misread it without an error.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

import numpy as np
import polars as pl

if TYPE_CHECKING:
    from collections.abc import Callable

_TOLERANCE = 1e-3
"""Allowed difference, relative to the largest prediction. XGBoost and ONNX compute in float32."""
_ROUNDING = 1e-6
"""Allowed in addition, for probabilities that are all close to 0."""


def run_check(predict: Callable[[pl.DataFrame], pl.DataFrame], check: bytes) -> None:
    """Raise RuntimeError unless ``predict`` gives the predictions that ``check``, the content of
    check.json, has for its rows.
    """
    content = json.loads(check)
    expected = np.array(content["predictions"])
    if not len(expected):
        return
    rows = pl.DataFrame(content["rows"])
    rows = rows.with_columns(
        rows[name].cast(pl.String).str.to_date("%Y-%m-%d") for name in content["dates"]
    )
    difference = np.abs(predict(rows).to_numpy() - expected)
    allowed = _TOLERANCE * np.abs(expected).max() + _ROUNDING
    if not (difference <= allowed).all():
        raise RuntimeError(
            "the model gives wrong predictions for the rows in check.json, off by up to "
            f"{difference.max():.3g}. Install the versions in requirements.txt; if that does not "
            "help, export the model again"
        )
