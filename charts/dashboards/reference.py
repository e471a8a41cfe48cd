"""Write the tables of docs/reference/metrics.md from the metrics catalogs:
``python -m charts.dashboards.reference``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from charts.dashboards.page import DOCS, fill
from fedcore._util.process.metrics import EPOCHS, OPERATIONS, ROUNDS, Kind
from fedcore.coordinator.metrics.catalogue import CATALOGUE as COORDINATOR
from fedcore.coordinator.metrics.catalogue import PER_WORKER
from fedcore.worker.metrics import CATALOGUE as WORKER
from fedcore_operator.metrics.catalogue import CATALOGUE as OPERATOR

if TYPE_CHECKING:
    from fedcore._util.process.metrics import Label, MetricDefinition

PAGE = DOCS / "reference/metrics.md"
_BUCKETS = {ROUNDS: "ROUNDS", OPERATIONS: "OPERATIONS", EPOCHS: "EPOCHS"}


def reference(page: str) -> str:
    """Return the page with its tables regenerated."""
    for name, catalogue in (
        ("coordinator", COORDINATOR),
        ("worker", WORKER),
        ("operator", OPERATOR),
    ):
        page = fill(
            page,
            f"metrics of the {name}",
            ("metric", "type", "labels", "help"),
            map(_row, catalogue),
        )
    return fill(
        page,
        "buckets",
        ("name", "upper bounds"),
        ((name, _bounds(bounds)) for bounds, name in _BUCKETS.items()),
    )


def _row(metric: MetricDefinition) -> tuple[str, ...]:
    kind = str(metric.kind)
    if metric.kind is Kind.HISTOGRAM:
        kind += f", {_BUCKETS.get(metric.buckets) or _bounds(metric.buckets)}"
    text = metric.help + (" (not for all workers, see below)" if metric in PER_WORKER else "")
    return f"`{metric.name}`", kind, ", ".join(map(_label, metric.labels)), text


def _label(label: Label) -> str:
    return f"`{label.name}` {{{', '.join(label.values)}}}" if label.values else f"`{label.name}`"


def _bounds(bounds: tuple[float, ...]) -> str:
    return " ".join(f"{bound:g}" for bound in bounds)


if __name__ == "__main__":
    PAGE.write_text(reference(PAGE.read_text(encoding="utf-8")), encoding="utf-8")
