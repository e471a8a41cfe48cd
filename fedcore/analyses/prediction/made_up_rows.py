"""Make up the rows with which an exported model checks itself (see `self_check`).

They reveal nothing about a site's records: their numbers and dates are constants, and their
categories are those that the model lists.
"""

from __future__ import annotations

import json
import random
import re
from datetime import date
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np

from fedcore.analyses.regression.features import OPERATIONS, walk

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    import polars as pl

    from fedcore.analyses.tables.encoding import TableEncoding

_NUMBERS = (0.5, 1.0, 2.0, 3.0, 5.0, 10.0, 20.0, 40.0, 60.0, 80.0, 150.0)
_DATES = (date(2020, 1, 10), date(2020, 1, 20), date(2020, 2, 1))
_ROWS = 8
_ATTEMPTS = 200
_MATCHES = {"==", "!=", "%in%"}


class _CheckedModel(Protocol):
    """What the check needs of a model."""

    def made_up_values(self) -> Mapping[str, Sequence[Any]]: ...

    def predict(self, table: pl.DataFrame, /) -> pl.DataFrame: ...


def make_check(model: _CheckedModel) -> bytes:
    """Return the content of check.json: a few made-up rows, and the model's predictions for them.

    Rows for which a formula is undefined are skipped. If it is undefined for all that are tried,
    the check is empty.
    """
    import polars as pl

    choices = model.made_up_values()
    generator = random.Random(0)
    rows: list[dict[str, Any]] = []
    predictions: dict[str, list[float]] = {}
    for _ in range(_ATTEMPTS):
        row = {name: generator.choice(values) for name, values in choices.items()}
        try:
            predicted = model.predict(pl.DataFrame([*rows, row]))
        except ValueError:
            continue
        if np.isfinite(predicted.to_numpy()).all():
            rows.append(row)
            predictions = predicted.to_dict(as_series=False)
        if len(rows) == _ROWS:
            break
    dates = [name for name, values in choices.items() if isinstance(values[0], date)]
    check = {"rows": rows, "dates": dates, "predictions": predictions}
    return (json.dumps(check, indent=2, ensure_ascii=False, default=date.isoformat) + "\n").encode()


def values_for_encoding(encoding: TableEncoding) -> dict[str, Sequence[Any]]:
    """Return possible values for each feature of trees or a network. None is a missing value."""
    choices: dict[str, Sequence[Any]] = {}
    for name in encoding.features:
        if name in encoding.categories:
            choices[name] = (*encoding.categories[name], None)
        elif name in encoding.dates:
            choices[name] = (*_DATES, None)
        else:
            choices[name] = (*_NUMBERS, None)
    return choices


def values_for_formula(description: Mapping[str, Any]) -> dict[str, Sequence[Any]]:
    """Return possible values for each column of a regression.

    Its description has no types, so they follow from how a column is used.
    """
    choices: dict[str, Sequence[Any]] = dict.fromkeys(description["columns"], _NUMBERS)
    variables = [*description["predictors"], *description["offsets"]]
    operations = [
        part
        for variable in variables
        for part in walk(variable["expression"])
        if part[0] in OPERATIONS
    ]

    # 1. A column that is compared with text has that text, or dates.
    in_arithmetic = set()
    for operation, *operands in operations:
        texts = [operand[1] for operand in operands if operand[0] == "text"]
        for name in _column_names(operands):
            if texts and all(re.fullmatch(r"\d{4}-\d\d-\d\d", text) for text in texts):
                choices[name] = _DATES
            elif texts and operation in _MATCHES:
                choices[name] = texts
            else:
                in_arithmetic.add(name)

    # 2. A column that is compared with or subtracted from a date is a date too.
    for _operation, *operands in operations:
        names = _column_names(operands)
        if any(choices[name] is _DATES for name in names):
            choices |= dict.fromkeys(names, _DATES)

    # 3. A factor has its categories. They are numbers if the formula also computes with the column.
    for predictor in description["predictors"]:
        kind, name, *_ = predictor["expression"]
        if kind == "column" and predictor["categories"]:
            choices[name] = predictor["categories"]
            if name in in_arithmetic:
                choices[name] = [_as_number(category) for category in predictor["categories"]]
    return choices


def _column_names(operands: Sequence[Sequence[Any]]) -> list[str]:
    return [operand[1] for operand in operands if operand[0] == "column"]


def _as_number(category: str) -> float | str:
    try:
        return float(category)
    except ValueError:  # true or false, or text that is compared with another column
        return category
