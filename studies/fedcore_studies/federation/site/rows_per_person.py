"""Find out how many rows people have in a site's table.

A worker needs to know, because confidence intervals assume that the rows are independent, and
because ``minCount`` counts people.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore._util.process.log import log_event
from fedcore.tasks.context import Context, context_arguments
from fedcore.tasks.sums import SumThreshold
from fedcore_studies.analyses.tables.categories import as_text
from fedcore_studies.analyses.tables.reading import read_table, site_table

if TYPE_CHECKING:
    import polars as pl

    from fedcore.client.options import WorkerOptions
    from fedcore.protocol.messages import Welcome


def has_one_row_per_person(context: Context) -> bool:
    """Return whether nobody has several rows; False if the table cannot be read to find out."""
    if context.dataset is None or context.dataset.person is None:
        return True
    people = _read_people(context, context.dataset.person)
    if people is None:
        why = "the dataset has a person column, but cannot be read as a table"
        log_event("no_intervals", why=why)
        return False
    return not people.has_nulls() and people.is_unique().all()


def find_sum_threshold(welcome: Welcome, options: WorkerOptions) -> SumThreshold:
    """Return the ``minCount`` of a worker's dataset, in people and in rows."""
    rules = options.dataset
    assert rules is not None
    min_count = rules.min_count
    if rules.person is None or min_count == 1:
        return SumThreshold(people=min_count, rows=min_count)

    context = Context(**context_arguments(welcome), data_dir=options.data_dir, dataset=rules)
    people = _read_people(context, rules.person)
    if people is None:
        return SumThreshold(people=min_count, rows=None)

    # Add up the rows of the `min_count - 1` people who have the most. Any larger number of rows
    # must come from at least `min_count` people. Rows without an identifier count as one person's.
    rows_of_too_few = people.unique_counts().top_k(min_count - 1).sum()
    return SumThreshold(people=min_count, rows=int(rows_of_too_few) + 1)


def _read_people(context: Context, column: str) -> pl.Series | None:
    """Return the person of each row, or None if the data is no table with this column."""
    try:
        table = read_table(site_table(context), person=column, usecols=())
        return as_text(table[column])
    except Exception:  # noqa: BLE001 - the task may read its data in a way that we cannot, which must not end the job
        return None
