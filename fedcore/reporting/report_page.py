"""Content of a run's report.

To bound its size, only the worst rounds, workers and incidents are shown when there are many.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any

from fedcore._util.text import count, first_names
from fedcore.protocol.reasons import EndReason, Phase
from fedcore.protocol.run_files import EVENTS, ROUNDS, UPDATES
from fedcore.reporting.advice import describe_speed
from fedcore.reporting.html_page import Page, Section, Table, number, picture, size, span
from fedcore.reporting.incidents import FAULTS
from fedcore.reporting.model_plots import model_plots
from fedcore.reporting.model_sections import model_sections
from fedcore.reporting.shared_phrases import describe_phase, describe_progress
from fedcore.runs.caveats import describe_caveats
from fedcore.runs.csv_tables import metric_columns

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from fedcore.reporting.run_history import RunHistory
    from fedcore.runs.summary import RunSummary

_MAX_ROUNDS = 100
_MAX_METRICS = 4
_MAX_WORKERS = 25
_MAX_INCIDENTS = 60
_ROUND_COLUMNS = {
    "outcome": "outcome",
    "duration_s": "duration, s",
    "accepted": "accepted",
    "required": "required",
    "participants": "participants",
    "late": "late",
    "stragglers": "stragglers",
    "round_trip_p50_s": "round trip p50, s",
    "round_trip_max_s": "round trip max, s",
    "slowest_worker": "slowest worker",
    "epsilon": "epsilon",
}
"""The columns of rounds.csv that follow the metrics in the table of rounds, with their headings."""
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
        "Epochs that each worker trained in each round, or was assigned if its update did not "
        "count. If they differ, they are colored by the adjacent scale."
    ),
    "bytes": (
        "Bytes of weights sent to the workers and of updates received in each round. The last "
        "round also includes sending the final model for evaluation."
    ),
}


def report_page(
    summary: RunSummary,
    history: RunHistory,
    pictures: Mapping[str, Mapping[str, bytes]],
    *,
    job: str = "",
    results: Sequence[Section] = (),
    privacy: Sequence[str] = (),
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
    results
        Sections that come first.
    privacy
        Sentences on what protects the job's data.
    """
    messages = [summary.message] if summary.message else []
    messages += describe_caveats(summary)
    messages += describe_speed(summary)
    if not history.rounds and summary.rounds_target != 0:
        messages.append("There are no plots, because no round was started.")
    plots = model_plots(history, taken=_CAPTIONS.keys())  # the file names of the other plots
    return Page(
        title=f"{summary.job}: {summary.phase}",
        heading=summary.job,
        phase=summary.phase,
        ending=describe_ending(summary),
        is_degraded=summary.degradation is not None,
        notes=messages,
        facts=[*list_sites(summary), *_list_origin(summary)],
        sections=[
            *results,
            *model_sections(summary, history, plots, pictures),
            Section("Privacy", notes=privacy),
            _operations(summary, history, pictures),
        ],
        job=job,
    )


def describe_ending(summary: RunSummary) -> str:
    """Return a run's phase and rounds, and the reason if it has ended early."""
    progress = describe_progress(summary)
    is_complete = summary.phase == Phase.SUCCEEDED and summary.reason == EndReason.COMPLETED
    if is_complete or summary.phase == Phase.RUNNING:
        return f"{summary.phase}: {progress}"
    return f"{describe_phase(summary.phase, summary.reason)} after {progress}"


def list_sites(summary: RunSummary) -> list[tuple[str, str]]:
    """Return the sites of a run as facts of a page."""
    facts = []
    if summary.sites:
        facts.append(("sites", first_names(summary.sites, _MAX_WORKERS)))
    if summary.validation_sites:
        facts.append(("validation sites", first_names(summary.validation_sites, _MAX_WORKERS)))
    return facts


def _list_origin(summary: RunSummary) -> list[tuple[str, str]]:
    """Return the model that a run has started from as facts of a page."""
    origin = summary.started_from
    if origin is None:
        return []
    source = origin.source
    if origin.job:
        source += f" ({origin.job}, {origin.uid})"
    return [("started from", source), ("SHA-256 of that model", origin.sha256)]


def _operations(
    summary: RunSummary, history: RunHistory, pictures: Mapping[str, Mapping[str, bytes]]
) -> Section:
    """Return the section on how the run went: its counts, timing and incidents."""
    tables = [_incidents(history), _participation(summary), _workers(history), _rounds(history)]
    return Section(
        "Operations",
        facts=_facts(summary, history),
        pictures=[
            picture(name, files, _CAPTIONS[name])
            for name, files in pictures.items()
            if name in _CAPTIONS
        ],
        tables=[table.without_empty_columns() for table in tables if table.rows],
    )


def _facts(summary: RunSummary, history: RunHistory) -> list[tuple[str, str]]:
    """Return the run's key figures with their labels. Unknown ones are left out."""
    # `number` formats None as an empty text, and the last line drops the facts without a text.
    facts = {
        "privacy budget spent, epsilon": number(summary.epsilon),
        "smallest noise multiplier": number(summary.noise_multiplier),
        "duration": span(summary.duration_s),
        "workers": number(history.declared),
        "of which only evaluate": number(history.evaluators or None),
        "required for a round": number(summary.quorum.required),
    }
    if history.rounds:
        facts["rounds with quorum"] = (
            f"{summary.quorum.rounds_with_quorum} of {summary.rounds_completed}"
        )
    if summary.goodput is not None:
        facts["goodput"] = f"{summary.goodput:.0%}"
    facts["updates accepted"] = number(summary.updates["accepted"])
    for result in ("late", "duplicate", "rejected", "empty"):
        if summary.updates.get(result):
            facts[f"updates {result}"] = number(summary.updates[result])
    facts |= {
        "updates declined, privacy budget spent": number(summary.updates.get("budget_spent")),
        "worker restarts": number(summary.worker_restarts),
        "coordinator restarts": number(summary.coordinator_restarts),
        "sent": size(summary.bytes.sent),
        "received": size(summary.bytes.received),
        "run": summary.run_id,
    }
    if history.rounds and history.rounds[0]["opened_at"] is not None:
        facts["first round opened"] = f"{history.rounds[0]['opened_at']:%Y-%m-%d %H:%M:%S} UTC"
    return [(label, text) for label, text in facts.items() if text]


def _incidents(history: RunHistory) -> Table:
    """Return the table of the first incidents. If there are more, its note counts them by kind."""
    incidents = history.incidents
    note = ""
    if len(incidents) > _MAX_INCIDENTS:
        totals = []
        for kind, times in Counter(incident.kind for incident in incidents).most_common():
            label = FAULTS.get(kind, kind.replace("_", " "))
            totals.append(f"{label}: {times}")
        note = (
            f"The first {_MAX_INCIDENTS} of {len(incidents)} are shown ({', '.join(totals)}). See "
            f"{EVENTS} for all of them."
        )
    rows = [
        (f"{incident.time:%H:%M:%S}", str(incident.round or ""), incident.text)
        for incident in incidents[:_MAX_INCIDENTS]
    ]
    return Table("Incidents", ("time, UTC", "round", "incident"), rows, note, words=True)


def _participation(summary: RunSummary) -> Table:
    """Return the table of each worker's part in the model, and of how it has spent its time."""
    workers = list(summary.participation.items())
    note = (
        "The last four columns divide up the time of the rounds that a worker was selected for. "
        "Transfer includes evaluation. Goodput is the share of training over all workers."
    )
    if len(workers) > _MAX_WORKERS:
        note += f" Of {len(workers)} workers, those with the fewest epochs are shown."
        workers = sorted(workers, key=lambda item: item[1].epochs)[:_MAX_WORKERS]
    share_names = ["share of the data"]
    is_balanced = any(worker.effective_share for _, worker in workers)
    if is_balanced:
        share_names.append("weight in the mean")
        note += " The weight is an average over the rounds. It rises for a worker that stops early."
    activities = ("training", "transfer", "waiting", "missed")
    rows = []
    for name, worker in workers:
        total = sum(worker.seconds.values())
        times = [
            f"{worker.seconds[activity] / total:.0%}" if total else "" for activity in activities
        ]
        rounds = f"{worker.rounds_counted} of {worker.rounds_selected}"
        counts_steps = worker.rounds_counted and not worker.epochs
        epochs = "" if counts_steps else number(worker.epochs)
        shares = [f"{worker.data_share:.1%}"]
        if is_balanced:
            shares.append(f"{worker.effective_share:.1%}")
        rows.append((name, *shares, rounds, epochs, *times))
    head = ("worker", *share_names, "rounds counted", "epochs counted", *activities)
    return Table("Participation", head, rows, note)


def _workers(history: RunHistory) -> Table:
    """Return the table of the workers' totals, worst first."""
    workers = history.worker_totals()
    note = ""
    if len(workers) > _MAX_WORKERS:
        missed = sum(totals.late + totals.missing for totals in workers[_MAX_WORKERS:])
        note = (
            f"The {_MAX_WORKERS} worst of {len(workers)} workers. The others missed "
            f"{count(missed, 'round')} in total. See {UPDATES} for all workers."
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
            totals.worker,
            number(totals.rounds),
            number(totals.accepted),
            number(totals.late),
            number(totals.missing),
            number(totals.trip_median_s),
            number(totals.trip_max_s),
            _range(totals.epochs),
            number(totals.restarts),
        )
        for totals in workers[:_MAX_WORKERS]
    ]
    return Table("Workers", head, rows, note)


def _range(between: tuple[float, float] | None) -> str:
    if between is None:
        return ""
    low, high = between
    return number(low) if low == high else f"{number(low)} to {number(high)}"


def _rounds(history: RunHistory) -> Table:
    """Return the table of the rounds, or of the longest ones if there are many."""
    rows = history.rounds
    note = ""
    if len(rows) > _MAX_ROUNDS:
        note = f"The {_MAX_ROUNDS} longest of {len(rows)} rounds. See {ROUNDS} for all rounds."
        longest_first = sorted(rows, key=lambda row: row["duration_s"] or 0.0, reverse=True)
        rows = sorted(longest_first[:_MAX_ROUNDS], key=lambda row: int(row["round"]))
    metrics = metric_columns(rows, history.main_metric)[:_MAX_METRICS]
    columns = ("round", *metrics, *_ROUND_COLUMNS)
    head = ("round", *metrics, *_ROUND_COLUMNS.values())
    cells = [tuple(_cell(row[column]) for column in columns) for row in rows]
    return Table("Rounds", head, cells, note)


def _cell(value: Any) -> str:
    return number(value) if isinstance(value, (int, float)) or value is None else str(value)
