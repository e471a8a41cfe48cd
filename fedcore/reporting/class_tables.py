"""The tables of the metrics that are reported by class, such as the Dice score of each organ."""

from __future__ import annotations

from collections import defaultdict
from statistics import fmean
from typing import TYPE_CHECKING

from fedcore._util.text import count, metric_value, printable
from fedcore.metrics.segmentation import FALSE_ALARMS
from fedcore.reporting.html_page import Table
from fedcore.reporting.interval_formatting import describe_intervals, with_interval
from fedcore.spec.main_metric import main_first

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from fedcore.protocol.interval_types import ClassResult
    from fedcore.runs.summary import RunSummary


def class_tables(summary: RunSummary) -> list[Table]:
    """Return a table for each such metric of the final model, with a row for each class."""
    names = main_first(summary.metrics_by_class, summary.main_metric)
    return [_table(name, summary.metrics_by_class[name]) for name in names]


def describe_class(result: ClassResult) -> str:
    """Return a class in a few words, such as ``tumor 0.812 (3 false alarms)``."""
    value = "n/a" if result.value is None else metric_value(result.value)
    text = f"{printable(result.name)} {value}"
    # A Dice score does not suffer from them.
    false_alarms = int(result.columns.get(FALSE_ALARMS, 0))
    if false_alarms:
        text += f" ({count(false_alarms, 'false alarm')})"
    return text


def _table(metric: str, results: Sequence[ClassResult]) -> Table:
    rows = [_cells(metric, result) for result in results]
    means = _mean_columns(results)
    if means:
        rows.append({"class": "mean", **means})
    # Some columns exist only for some classes.
    headings = list(dict.fromkeys(heading for row in rows for heading in row))
    cells = [[row.get(heading, "") for heading in headings] for row in rows]
    return Table(f"{metric} by class", headings, cells, " ".join(_notes(metric, results)))


def _cells(metric: str, result: ClassResult) -> dict[str, str]:
    """Return the cells of one class by heading."""
    cells = {
        "class": f"{result.name} (partial)" if result.partial else result.name,
        metric: "n/a" if result.value is None else with_interval(result.value, result.interval),
        "patients": f"{result.patients:,}",
    }
    for heading, number in result.columns.items():
        cells[heading] = f"{number:,}" if isinstance(number, int) else metric_value(number)
    if result.infinite:
        cells["infinite"] = f"{result.infinite:,}"
    return cells


def _mean_columns(results: Sequence[ClassResult]) -> dict[str, str]:
    """Return the mean over the classes of each column that has scores, such as AP50, not counts."""
    scores = defaultdict(list)
    for result in results:
        for heading, number in result.columns.items():
            if isinstance(number, float):
                scores[heading].append(number)
    return {heading: metric_value(fmean(numbers)) for heading, numbers in scores.items()}


def _notes(metric: str, results: Sequence[ClassResult]) -> Iterator[str]:
    yield f"The final model's {metric} is the mean over the classes that have a value."
    if any(result.infinite for result in results):
        yield "A class's value leaves out its infinite cases."
    if any(result.partial for result in results):
        yield "Partial: too few patients (minCount) have the class, or none, at a site or in all."
    with_value = [result for result in results if result.value is not None]
    yield describe_intervals((result.name, result.interval) for result in with_value)
