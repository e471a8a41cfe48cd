"""``fedcore privacy``: show the privacy budget spent by the jobs in a ledger."""

from __future__ import annotations

import json
import sys
from typing import TYPE_CHECKING, Any

from rich.console import Console
from rich.table import Table

from fedcore._util.text import printable
from fedcore.privacy.accounting import compute_epsilon
from fedcore.privacy.errors import AccountingError
from fedcore.privacy.ledger import Charge, read_ledger

if TYPE_CHECKING:
    from pathlib import Path


def show_ledger(path: Path, delta: float, *, as_json: bool) -> int:
    """Print the epsilon of each run, and the total. Return the exit code: 0, or 2 if the ledger
    cannot be read.
    """
    try:
        spent = _summarize(read_ledger(path), delta)
    except AccountingError as error:
        print(f"error: {error}", file=sys.stderr)
        return 2
    if as_json:
        print(json.dumps(spent))
        return 0
    if spent["runs"]:
        table = Table(*spent["runs"][0], box=None, pad_edge=False)
        for run in spent["runs"]:
            table.add_row(
                *(
                    f"{value:.3f}" if isinstance(value, float) else printable(str(value))
                    for value in run.values()
                )
            )
        Console(markup=False).print(table)
    print(f"Total spent: epsilon {spent['epsilon']:.3f} at delta {delta:g}")
    return 0


def _summarize(charges: list[Charge], delta: float) -> dict[str, Any]:
    runs: dict[str, list[Charge]] = {}
    for charge in charges:
        runs.setdefault(charge.run, []).append(charge)
    rows = [
        {
            "job": own[0].job,
            "run": run,
            "began": own[0].at.date().isoformat(),
            "unit": own[0].unit,
            "trainings": sum(one.metrics is None for one in own),
            "steps": sum(one.steps for one in own if one.metrics is None),
            "evaluations": sum(one.metrics is not None for one in own),
            "epsilon": compute_epsilon(own, delta),
        }
        for run, own in runs.items()
    ]
    return {"epsilon": compute_epsilon(charges, delta), "delta": delta, "runs": rows}
