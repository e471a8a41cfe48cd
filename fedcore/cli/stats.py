"""``fedcore stats``: show statistics across all sites' tables."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from safetensors import SafetensorError
from safetensors.numpy import load_file

from fedcore.analyses.statistics.description import describe_summaries
from fedcore.analyses.statistics.schema import Schema
from fedcore.analyses.statistics.summary import summarize
from fedcore.analyses.statistics.sums import from_sums
from fedcore.analyses.tables import read_table
from fedcore.cli.error_output import fail
from fedcore.jobs.local.runs import find_or_copy_run
from fedcore.jobs.messenger import TerminalMessenger
from fedcore.protocol.run_files import EVENTS, MODEL
from fedcore.reporting.views.terminal import align

if TYPE_CHECKING:
    from collections.abc import Sequence

    from fedcore.analyses.statistics.summary import Summary


def stats(
    paths: Sequence[str],
    *,
    person: str | None,
    min_count: int,
    as_json: bool,
    schema: Path | None,
    outcome: Sequence[str] = (),
) -> int:
    """Print the statistics and return the exit code: 0, or 2 if a path has none."""
    try:
        summaries = [_read(path, person, min_count) for path in paths]
        combined = Schema.combine(summaries, outcome)
        if schema is not None:
            schema.write_text(combined.model_dump_json(indent=2) + "\n", encoding="utf-8")
    except (ImportError, OSError, ValueError) as error:
        return fail(error)
    if as_json:
        print(combined.model_dump_json())
    else:
        print(describe(summaries))
    return 0


def _read(text: str, person: str | None, min_count: int) -> Summary:
    """Return the statistics in a model file or a run, or compute those of a table."""
    path = Path(text)
    # A run directory has CSV files too, but they are not data. A run's name or URL is no path.
    is_run = (path / EVENTS).exists() or not path.exists()
    if path.suffix == ".safetensors":
        file = path
    elif is_run:
        file = find_or_copy_run(text, TerminalMessenger()) / MODEL
    else:
        return summarize(read_table(path, person=person), person, min_count)
    try:
        return from_sums(load_file(file))
    except (KeyError, ValueError, SafetensorError):
        raise ValueError(
            f"{file} has no statistics; the job's entrypoint must be "
            "fedcore.analyses.statistics.task:task"
        ) from None


def describe(summaries: Sequence[Summary]) -> str:
    """Return the combined statistics of tables or jobs as human-readable text."""
    title, rows, notes = describe_summaries(summaries)
    blocks = [title, align(rows), "\n".join(notes)]
    return "\n\n".join(filter(None, blocks))
