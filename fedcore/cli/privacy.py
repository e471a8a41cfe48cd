"""``fedcore privacy``: show the privacy budget spent by the jobs in a ledger."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from rich.console import Console
from rich.table import Table

from fedcore._util.text import count, printable
from fedcore.cli.error_output import fail
from fedcore.privacy.accounting import compute_epsilon
from fedcore.privacy.client_level.lineage import compute_total_epsilon
from fedcore.privacy.ledger import Charge, read_ledger
from fedcore.protocol.errors import AccountingError
from fedcore.protocol.events import PrivacyAccounted
from fedcore.protocol.lineage import Lineage
from fedcore.protocol.run_files import EVENTS
from fedcore.runs.event_reader import read_events

if TYPE_CHECKING:
    from pathlib import Path


def show_ledger(path: Path, delta: float, *, as_json: bool) -> int:
    """Print the epsilon of each run, and the total. Return 0, or 2 if the ledger cannot be read."""
    try:
        charges = read_ledger(path)
        runs = _summarize_runs(charges, delta)
        earlier = _find_lineage(path, charges)
        epsilon = compute_total_epsilon(earlier, charges, delta)
    except AccountingError as error:
        return fail(error)
    if as_json:
        content = {"epsilon": epsilon, "delta": delta, "runs": runs}
        if earlier.runs or not earlier.complete:
            content |= {"earlier_runs": earlier.runs, "epsilon_incomplete": not earlier.complete}
        print(json.dumps(content))
        return 0
    if runs:
        table = Table(*runs[0].keys(), box=None, pad_edge=False)
        for run in runs:
            table.add_row(*map(_format_cell, run.values()))
        Console(markup=False).print(table)
    print(f"Total spent: epsilon {epsilon:.3f} at delta {delta:g}")
    if earlier.runs:
        print(f"This includes {count(earlier.runs, 'earlier run')}, from the start file.")
    if not earlier.complete:
        print("The start file has had training that this does not cover.")
    return 0


def _find_lineage(ledger: Path, charges: list[Charge]) -> Lineage:
    """Return the runs before that of a coordinator's ledger, which lies beside its events."""
    earlier = Lineage.empty(complete=True)
    if any(charge.unit == "client" for charge in charges):
        for event in read_events(ledger.with_name(EVENTS), PrivacyAccounted):
            earlier = event.earlier
    return earlier


def _format_cell(value: object) -> str:
    return f"{value:.3f}" if isinstance(value, float) else printable(str(value))


def _summarize_runs(ledger: list[Charge], delta: float) -> list[dict[str, Any]]:
    """Return a row for each run in a ledger."""
    charges_by_run: dict[str, list[Charge]] = {}
    for charge in ledger:
        charges_by_run.setdefault(charge.run, []).append(charge)
    rows = []
    for run, charges in charges_by_run.items():
        first = charges[0]
        trainings = [charge for charge in charges if charge.metrics is None]
        rows.append(
            {
                "job": first.job,
                "run": run,
                "began": first.at.date().isoformat(),
                "unit": first.unit,
                "trainings": len(trainings),
                "steps": sum(training.steps for training in trainings),
                "evaluations": len(charges) - len(trainings),
                "epsilon": compute_epsilon(charges, delta),
            }
        )
    return rows
