"""``fedcore predict``: use a finished model on tables."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from fedcore._util.text import printable
from fedcore.cli.finished_model import REFUSALS, locate_model, refuse
from fedcore_studies.analyses.prediction import load_model
from fedcore_studies.analyses.prediction.output import write_predictions

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path


def predict(run: str, table: Path, output: Path | None, *, best: bool, keep: Sequence[str]) -> int:
    """Write the predictions. Return 0, or 2 if there is no model or the table does not fit it."""
    try:
        model = load_model(locate_model(run, best=best))
        write_predictions(model.predict, model.codebook, model.inputs, table, output, keep)
    except REFUSALS as error:
        return refuse(error)
    print(printable(model.summary), file=sys.stderr)
    for name, meaning in model.outputs.items():
        print(printable(f"{name} is {meaning}"), file=sys.stderr)
    return 0
