"""The result of each worker or site in a job that only evaluates."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore._util.text import printable
from fedcore.protocol.events import SiteEvaluated
from fedcore.reporting.html_page import Table
from fedcore.reporting.intervals import describe_intervals, with_interval
from fedcore.spec.main_metric import main_first

if TYPE_CHECKING:
    from collections.abc import Iterable

    from fedcore.protocol.events import Event


def validation_table(events: Iterable[Event]) -> Table | None:
    """Return a table with a row for each metric and a column for each site, or None if no site has
    a result.
    """
    if not (
        sites := {
            printable(one.site or ""): one
            for one in events
            if isinstance(one, SiteEvaluated) and one.evaluator
        }
    ):
        return None
    rows = [["samples", *(str(one.samples) for one in sites.values())]]
    for name in main_first({name for one in sites.values() for name in one.metrics}, "roc_auc"):
        cells = [
            with_interval(one.metrics[name], (one.intervals or {}).get(name))
            if name in one.metrics
            else "-"
            for one in sites.values()
        ]
        rows.append([printable(name), *cells])
    note = describe_intervals(
        (printable(name), (one.intervals or {}).get(name))
        for one in sites.values()
        for name in one.metrics
    )
    return Table("Validation", ["metric", *sites], rows, note=note)
