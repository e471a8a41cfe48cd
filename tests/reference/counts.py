"""Compare every count in a job's summary with the reference model, or with what the harness did."""

from collections import Counter

import pytest

from tests.reference.jobs import required_updates
from tests.reference.model import Client
from tests.reference.task import AwkwardTask

_CHECKED_ELSEWHERE = {
    *("schema", "exit_code", "best", "best_since_round", "target_round", "target_unconfirmed"),
    # These repeat the evaluations, which `check_metrics` compares.
    *("client_metrics", "metrics_clients", "metrics_failed", "metrics_partial", "metrics_workers"),
    "rounds_not_compared",
    # These are measured times.
    *("balancing_saves_percent", "idle"),
}
_RESULTS = {"stale": "late", "duplicate": "duplicate", "rejected": "rejected"}


def check_counts(scenario, job, record, timing, expected):
    """Raise AssertionError for a wrong count, and for one that nothing compares."""
    summary = record.summary
    rounds = len(expected.rounds)
    exact = {
        "rounds_completed": rounds,
        "rounds_target": job.rounds,
        "quorum": {"required": required_updates(scenario.spec), "rounds_with_quorum": rounds},
        "evaluators": job.evaluators,
        "coordinator_restarts": record.coordinator_restarts,
    }
    for key, count in exact.items():
        assert summary.get(key, 0) == count, f"{key} in the summary: {summary.get(key)} != {count}"

    checks = {
        "updates": _check_updates,
        "participation": _check_participation,
        "worker_restarts": _check_worker_restarts,
        "workers_with_state": _check_workers_with_state,
        "bytes": _check_bytes,
        "rollbacks": _check_rollbacks,
    }
    for key, check in checks.items():
        try:
            check(scenario, job, record, timing, expected)
        except AssertionError as error:
            raise AssertionError(f"{key} in the summary: {summary.get(key)}; {error}") from error

    keys_with_counts = {key for key, value in summary.items() if _has_count(value)}
    unchecked = keys_with_counts - exact.keys() - checks.keys() - _CHECKED_ELSEWHERE
    assert not unchecked, f"nothing compares {unchecked} in the summary"


def _has_count(value):
    if isinstance(value, dict):
        return any(map(_has_count, value.values()))
    if isinstance(value, list):
        return any(map(_has_count, value))
    return type(value) is int


def _check_updates(scenario, job, record, timing, expected):
    counts = Counter()
    updates = [event for event in record.events if event["event"] == "update"]

    # 1. Each update of a completed round counts once, however often it was sent. A process of a
    #    simulation sends one for all of its clients, and leaves out those that it cannot use.
    for number, one in expected.rounds.items():
        if not job.simulated:
            counts["accepted"] += len(one.counted)
            continue
        answered = timing.answered[number]
        counts["accepted"] += len({_process_of(job, client) for client in answered})
        if not job.client_private:
            unusable = set(one.order[: job.per_round]) - expected.clients.keys()
            empty = {index for index in unusable if not Client(job, index, AwkwardTask).samples}
            counts["empty"] += len(empty & answered)
            counts["rejected"] += len((one.rejected | (unusable - empty)) & answered)

    # 2. So does each update in a round that an early stop has aborted.
    counts["accepted"] += len(_find_last_senders(record, len(expected.rounds) + 1))

    # 3. The timing decides how many uploads are turned away.
    counts.update(_RESULTS[event["result"]] for event in updates if event["result"] in _RESULTS)

    found = Counter(record.summary["updates"])
    # The model knows neither the budgets of clients, nor a round that was aborted.
    is_aborted = record.summary["reason"] != "Completed"
    if job.simulated and (job.private or is_aborted):
        for name in "empty", "rejected", "budget_spent":
            assert found[name] <= job.per_round * (len(expected.rounds) + 1) + counts[name]
            counts[name] = found[name]
    assert +found == +counts, f"expected {dict(counts)}"


def _process_of(job, client):
    return next(n for n in range(job.workers) if client < job.clients * (n + 1) // job.workers)


def _find_last_senders(record, number):
    """Return the workers whose updates were accepted since this round was last opened."""
    senders = set()
    for event in record.events:
        if event["event"] == "round_opened":
            senders = set()
        elif event["event"] == "update" and (event["round"], event["result"]) == (
            number,
            "accepted",
        ):
            senders.add(event["worker"])
    return senders


def _check_participation(scenario, job, record, timing, expected):
    shares = record.summary.get("participation", {})
    if job.simulated or job.client_private or not expected.rounds:
        assert not shares
        return
    by_index = {int(name.rpartition("-")[2]): share for name, share in shares.items()}
    assert by_index.keys() >= set().union(*(one.counted for one in expected.rounds.values()))
    for index, share in by_index.items():
        counted = [number for number, one in expected.rounds.items() if index in one.counted]
        epochs = sum(timing.epochs[index, number] for number in counted)
        assert share["rounds_counted"] == len(counted), f"expected {counted} for {index}"
        assert len(counted) <= share["rounds_selected"] <= len(expected.rounds)
        assert share["epochs"] == pytest.approx(epochs, abs=1e-4)


def _check_worker_restarts(scenario, job, record, timing, expected):
    """A coordinator cannot see a process that does not register."""
    assert record.summary["worker_restarts"] <= record.worker_restarts
    registered = {
        (event["worker"], event["attempt"])
        for event in record.events
        if event["event"] == "worker_registered"
    }
    is_continued = any(event["event"] == "run_continued" for event in record.events)
    if not is_continued and not record.coordinator_restarts:
        by_attempts = sum(attempt - 1 for attempt in dict(sorted(registered)).values())
        # Each process of a site has the attempt 1.
        at_sites = sum(
            event.get("kind") == "restart" and event["attempt"] == 1 for event in record.events
        )
        assert record.summary["worker_restarts"] == by_attempts + at_sites


def _check_workers_with_state(scenario, job, record, timing, expected):
    """A worker whose update came too late may have saved a state as well."""
    counted = set().union(*(one.counted for one in expected.rounds.values()))
    with_state = [index for index in counted if expected.clients[index].state]
    at_least = 0 if job.simulated else len(with_state)
    assert at_least <= record.summary.get("workers_with_state", 0) <= job.workers


def _check_rollbacks(scenario, job, record, timing, expected):
    """No checkpoint is damaged, so only a run that is continued can have discarded a sum."""
    is_continued = any(event["event"] == "run_continued" for event in record.events)
    assert len(record.summary.get("rollbacks", ())) <= is_continued


def _check_bytes(scenario, job, record, timing, expected):
    """A coordinator that crashes loses the count of its last round."""
    received = record.summary["bytes"]["received"]
    assert received <= record.uploaded_bytes
    if not record.coordinator_restarts:
        assert received == record.uploaded_bytes, f"expected {record.uploaded_bytes}"
