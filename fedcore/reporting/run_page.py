"""Content of a run's report.

To bound its size, only the worst rounds, workers and incidents are shown when there are many.
"""

from __future__ import annotations

from collections import Counter
from statistics import median
from typing import TYPE_CHECKING, Any

from fedcore._util.text import count as pluralize
from fedcore._util.text import first_names
from fedcore.protocol.reasons import EndReason, Phase
from fedcore.protocol.run_files import EVENTS, ROUNDS, UPDATES
from fedcore.reporting.history import FAULTS
from fedcore.reporting.html_page import Page, Section, Table, number, picture, size, span
from fedcore.reporting.model import model_plots, model_sections
from fedcore.runs.csv_tables import metric_columns
from fedcore.runs.summary import describe_caveats, describe_phase, describe_progress

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from fedcore.protocol.events import UpdateCompared
    from fedcore.reporting.history import RunHistory

_MAX_ROUNDS = 100
_MAX_METRICS = 4
_MAX_WORKERS = 25
_MAX_INCIDENTS = 60
_CAPTIONS = {
    "round_trip": (
        "Time from sending a task to receiving its update. Above: all accepted updates. Below: "
        "each worker in each round, colored by the adjacent scale; gray means an unknown time, "
        "and an empty cell means no task. Names in bold are stragglers: late, missing, or twice "
        "as slow as the median worker."
    ),
    "quorum": "Accepted and late updates in each round, and the number required.",
    "round_duration": "Duration of each round. Marks show incidents.",
    "epochs": (
        "Epochs assigned to each worker in each round. If they differ, they are colored by the "
        "adjacent scale."
    ),
    "bytes": (
        "Bytes of weights sent to the workers and of updates received in each round. The last "
        "round also includes sending the final model for evaluation."
    ),
}


def run_page(
    summary: Mapping[str, Any],
    history: RunHistory,
    pictures: Mapping[str, Mapping[str, bytes]],
    *,
    job: str = "",
    notes: Sequence[str] = (),
    results: Sequence[Section] = (),
    disclosure: Sequence[str] = (),
) -> Page:
    """Return the content of the report.

    Parameters
    ----------
    summary, history
        Data of the run.
    pictures
        Plots by name, each as ``png`` and ``svg``.
    job
        Text of the job file.
    notes
        Notes to show at the top, for example about missing data.
    results
        Sections that come first.
    disclosure
        Sentences on the job's disclosure level.
    """
    phase = summary["phase"]
    messages = [summary["message"]] if summary["message"] else []
    messages += describe_caveats(summary)
    if not history.rounds and summary["rounds_target"] != 0:
        messages.append("There are no plots, because no round was started.")
    tables = [_incidents(history), _workers(history), _differences(history), _rounds(history)]
    operations = Section(
        "Operations",
        facts=_facts(summary, history),
        pictures=[
            picture(name, files, _CAPTIONS[name])
            for name, files in pictures.items()
            if name in _CAPTIONS
        ],
        tables=[table.without_empty_columns() for table in tables if table.rows],
    )
    return Page(
        title=f"{summary['job']}: {phase}",
        heading=summary["job"],
        phase=phase,
        ending=describe_ending(summary),
        notes=[*messages, *notes],
        facts=list_sites(summary),
        sections=[
            *results,
            *model_sections(summary, history, model_plots(history, _CAPTIONS), pictures),
            Section("Disclosure", notes=disclosure),
            operations,
        ],
        job=job,
    )


def describe_ending(summary: Mapping[str, Any]) -> str:
    """Return a run's phase and rounds, and the reason if it has ended early."""
    phase, done = summary["phase"], describe_progress(summary)
    is_regular = phase == Phase.RUNNING or (phase, summary["reason"]) == (
        Phase.SUCCEEDED,
        EndReason.COMPLETED,
    )
    return (
        f"{phase}: {done}"
        if is_regular
        else f"{describe_phase(phase, summary['reason'])} after {done}"
    )


def list_sites(summary: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Return the sites of a run as facts of a page."""
    return [
        (key.replace("_", " "), first_names(summary[key], _MAX_WORKERS))
        for key in ("sites", "validation_sites")
        if key in summary
    ]


def _facts(summary: Mapping[str, Any], history: RunHistory) -> list[tuple[str, str]]:
    updates, quorum = summary["updates"], summary["quorum"]
    facts = [
        ("privacy budget spent, epsilon", number(summary.get("epsilon"))),
        ("duration", span(summary["duration_s"])),
        ("workers", number(history.declared)),
        ("of which only evaluate", number(history.evaluators or None)),
        ("required for a round", number(quorum["required"])),
        (
            "rounds with quorum",
            f"{quorum['rounds_with_quorum']} of {summary['rounds_completed']}"
            if history.rounds
            else "",
        ),
        ("updates accepted", number(updates["accepted"])),
        *(
            (f"updates {result}", number(updates[result]))
            for result in ("late", "duplicate", "rejected", "empty")
            if updates.get(result)
        ),
        *(
            [("updates declined, privacy budget spent", number(updates["budget_spent"]))]
            if "budget_spent" in updates
            else []
        ),
        ("worker restarts", number(summary["worker_restarts"])),
        ("coordinator restarts", number(summary["coordinator_restarts"])),
        ("sent", size(summary["bytes"]["sent"])),
        ("received", size(summary["bytes"]["received"])),
        ("run", summary["run_id"]),
    ]
    if history.rounds and history.rounds[0]["opened_at"] is not None:
        facts.append(
            ("first round opened", f"{history.rounds[0]['opened_at']:%Y-%m-%d %H:%M:%S} UTC")
        )
    return [(name, value) for name, value in facts if value]


def _incidents(history: RunHistory) -> Table:
    incidents = list(history.incidents)
    note = ""
    if len(incidents) > _MAX_INCIDENTS:
        counts = Counter(one.kind for one in incidents)
        named = ", ".join(
            f"{FAULTS.get(kind, kind.replace('_', ' '))}: {count}"
            for kind, count in counts.most_common()
        )
        note = (
            f"The first {_MAX_INCIDENTS} of {len(incidents)} are shown ({named}). See {EVENTS} "
            "for all of them."
        )
    rows = [
        (f"{one.time:%H:%M:%S}", str(one.round or ""), one.text)
        for one in incidents[:_MAX_INCIDENTS]
    ]
    return Table("Incidents", ("time, UTC", "round", "incident"), rows, note, words=True)


def _workers(history: RunHistory) -> Table:
    parts = history.parts()
    shown = parts[:_MAX_WORKERS]
    note = ""
    if len(shown) < len(parts):
        rest = parts[len(shown) :]
        missed = sum(part.late + part.missing for part in rest)
        note = (
            f"The {len(shown)} worst of {len(parts)} workers. The others missed "
            f"{pluralize(missed, 'round')} in total. See {UPDATES} for all workers."
        )
    head = (
        "worker",
        "rounds",
        "accepted",
        "late",
        "no update",
        "median round trip, s",
        "longest, s",
        "epochs",
        "restarts",
    )
    rows = [
        (
            *(
                part.worker,
                number(part.rounds),
                number(part.accepted),
                number(part.late),
                number(part.missing),
            ),
            *(
                number(part.trip_median_s),
                number(part.trip_max_s),
                _range(part.epochs),
                number(part.restarts),
            ),
        )
        for part in shown
    ]
    return Table("Workers", head, rows, note)


def _differences(history: RunHistory) -> Table:
    """Return how each worker's updates differ from the others', largest norm first."""
    by_name: dict[str, dict[int, UpdateCompared]] = {}
    for entries in history.entries.values():
        for event in filter(None, (entry.compared for entry in entries.values())):
            by_name.setdefault(event.worker if event.group is None else f"group {event.group}", {})[
                event.round
            ] = event
    found = []
    for worker, rounds in by_name.items():
        compared = rounds.values()
        norms, cosines = (
            [one.norm for one in compared if one.norm is not None],
            [one.cosine for one in compared if one.cosine is not None],
        )
        if norms:
            found.append((worker, norms, cosines))
    found.sort(key=lambda one: -max(one[1]))
    note = (
        "Norm: the size of an update. Cosine: 1 if the update points in the same direction as the "
        "mean of the others, -1 if it points the opposite way."
    )
    if len(found) > _MAX_WORKERS:
        half = _MAX_WORKERS // 2
        note += (
            f" Of {len(found)} workers, those with the largest norms and the lowest cosines are "
            f"shown. See {EVENTS} for all workers."
        )
        found = found[:half] + sorted(found[half:], key=lambda one: median(one[2] or [0.0]))[:half]
    rows = [
        (
            worker,
            number(median(norms)),
            number(max(norms)),
            *(f"{pick(cosines):.2f}" if cosines else "" for pick in (median, min)),
        )
        for worker, norms, cosines in found
    ]
    return Table(
        "Updates compared",
        ("worker", "median norm", "largest", "median cosine", "lowest"),
        rows,
        note,
    )


def _range(between: tuple[float, float] | None) -> str:
    if between is None:
        return ""
    low, high = between
    return number(low) if low == high else f"{number(low)} to {number(high)}"


def _rounds(history: RunHistory) -> Table:
    rows, note = list(history.rounds), ""
    if len(rows) > _MAX_ROUNDS:
        worst = sorted(rows, key=lambda row: row["duration_s"] or 0.0, reverse=True)[:_MAX_ROUNDS]
        note = f"The {_MAX_ROUNDS} longest of {len(rows)} rounds. See {ROUNDS} for all rounds."
        rows = sorted(worst, key=lambda row: int(row["round"]))
    metrics = metric_columns(rows, history.main_metric)[:_MAX_METRICS]
    keys = (
        "outcome",
        "duration_s",
        "accepted",
        "required",
        "participants",
        "late",
        "stragglers",
        "round_trip_p50_s",
        "round_trip_max_s",
    )
    others = (*keys, "slowest_worker", "epsilon")
    cells = [tuple(_cell(row[key]) for key in ("round", *metrics, *others)) for row in rows]
    head = (
        "round",
        *metrics,
        *(
            key.removesuffix("_s").replace("_", " ") + (", s" if key.endswith("_s") else "")
            for key in others
        ),
    )
    return Table("Rounds", head, cells, note)


def _cell(value: Any) -> str:
    return number(value) if isinstance(value, (int, float)) or value is None else str(value)
