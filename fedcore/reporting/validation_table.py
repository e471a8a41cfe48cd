"""The result of each worker or site in a job that only evaluates."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore._util.text import printable
from fedcore.protocol.events import SiteEvaluated
from fedcore.reporting.html_page import Table
from fedcore.reporting.interval_formatting import describe_intervals, with_interval
from fedcore.spec.main_metric import main_first

if TYPE_CHECKING:
    from collections.abc import Iterable

    from fedcore.protocol.events import Event
    from fedcore.protocol.interval_types import Uncertainty


def validation_table(events: Iterable[Event]) -> Table | None:
    """Return a table with a row for each metric and a column for each site; None if it is empty."""
    result_by_site = {
        printable(event.site or ""): event
        for event in events
        if isinstance(event, SiteEvaluated) and event.evaluator  # the site only evaluates
    }
    if not result_by_site:
        return None

    metric_names = set()
    intervals = []
    for result in result_by_site.values():
        for name in result.metrics:
            metric_names.add(name)
            intervals.append((printable(name), _interval(result, name)))

    rows = [["samples", *(str(result.samples) for result in result_by_site.values())]]
    for name in main_first(metric_names, main="roc_auc"):
        cells = [_cell(result, name) for result in result_by_site.values()]
        rows.append([printable(name), *cells])
    return Table(
        "Validation", ["metric", *result_by_site], rows, note=describe_intervals(intervals)
    )


def _cell(result: SiteEvaluated, metric: str) -> str:
    if metric not in result.metrics:
        return "-"
    return with_interval(result.metrics[metric], _interval(result, metric))


def _interval(result: SiteEvaluated, metric: str) -> Uncertainty | None:
    return (result.intervals or {}).get(metric)
