"""Summarize a run for summary.json.

Its keys are public: new ones may be added, but existing ones never change.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from fedcore._util.text import count, first_names, printable
from fedcore.protocol.events import RunFinished, current_time
from fedcore.protocol.reasons import EXIT_CODE, EndReason, Phase
from fedcore.protocol.run_files import worker_name
from fedcore.runs.state import RunState
from fedcore.spec.main_metric import TEST_PREFIX

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping
    from pathlib import Path

    from fedcore.protocol.events import Event, VersionEvaluated

_POOR_RESOLUTION = 0.05
"""Above this, the result has a caveat. The actual error is usually a small part of the
resolution."""


@dataclass(frozen=True, slots=True)
class End:
    """Result of a run according to its supervisor, for runs without a ``run_finished`` event."""

    phase: Phase
    reason: EndReason
    message: str

    @property
    def exit_code(self) -> int:
        """Exit code of ``fedcore run``."""
        return EXIT_CODE[self.reason]


def summarize(
    events: Iterable[Event],
    *,
    run_dir: Path,
    job: str = "",
    end: End | None = None,
    worker_restarts: int | None = None,
    coordinator_restarts: int | None = None,
) -> dict[str, Any]:
    """Return the summary of a run.

    Parameters
    ----------
    events
        All events of the run, oldest first.
    run_dir
        Run directory.
    job
        Name of the job, for a run without a ``run_started`` event.
    end
        Result of a run without a ``run_finished`` event. By default, such a run is ``Interrupted``.
    worker_restarts, coordinator_restarts
        Starts after the first, as counted by the supervisor, including those that continued the
        run.
        By default, they are derived from the events.
    """
    state = RunState.of(events)
    started, finished, size, evaluated = state.started, state.finished, state.size, state.evaluated
    if finished is not None:
        end_fields = {
            "phase": str(finished.phase),
            "reason": finished.reason,
            "message": finished.message,
            "exit_code": finished.exit_code,
        }
    else:
        end = end or End(
            Phase.INTERRUPTED, EndReason.INTERRUPTED, "the run has not ended; it can be resumed"
        )
        end_fields = {
            "phase": str(end.phase),
            "reason": str(end.reason),
            "message": end.message,
            "exit_code": end.exit_code,
        }
    until = finished or state.last
    undelivered = [
        site for site in (finished and finished.undelivered) or () if site not in state.delivered
    ]
    final = evaluated is not None and evaluated.version == max(state.with_quorum, default=0)
    evaluators, rollbacks = (
        state.evaluators,
        [{"round": one.version or 0, "problem": one.problem} for one in state.rollbacks],
    )
    names, trainers = ({}, 0) if size is None else (size.sites or {}, size.workers - evaluators)
    validators = [
        names[name]
        for name in map(worker_name, range(trainers, trainers + evaluators))
        if name in names
    ]
    sites = {
        "sites": [name for name in names.values() if name not in validators],
        "validation_sites": validators,
        "site_notes": {site: note for site, note in state.notes.items() if note},
        "sites_undelivered": undelivered,
        "sites_without_results": sorted(state.without_results - set(undelivered))
        if end_fields["phase"] == Phase.SUCCEEDED
        else [],
    }
    return {
        "schema": 1,
        "job": job if started is None else started.job,
        "aggregation": None if started is None else started.aggregation,
        "run_id": "" if started is None else started.run_id,
        **end_fields,
        "rounds_completed": len(state.with_quorum),
        "rounds_target": None if size is None else size.rounds,
        "metrics": (dict(evaluated.metrics) or None) if final and evaluated is not None else None,
        **({} if evaluated is None else _selection(state, evaluated)),
        **({"evaluators": evaluators} if evaluators else {}),
        **({} if state.epsilon is None else {"epsilon": state.epsilon}),
        "duration_s": 0.0 if until is None else round(state.seconds_until(until), 3),
        "quorum": {
            "required": None if size is None else size.required,
            "rounds_with_quorum": sum(state.with_quorum.values()),
        },
        "updates": state.updates,
        "workers_left_out": [
            names.get(name, name)
            for name in _left_out(state.trainers, state.contributors, trainers)
        ],
        "workers_unfinished": {
            names.get(name, name): why for name, why in state.unfinished.items()
        },
        **{key: value for key, value in sites.items() if value},
        **({"tensors_imprecise": sorted(state.imprecise)} if state.imprecise else {}),
        **({"clients_unbatched": list(state.unbatched)} if state.unbatched else {}),
        **(
            {"best_damaged": state.damaged[best]}
            if (best := evaluated and evaluated.best_version) in state.damaged
            else {}
        ),
        **({"workers_with_state": state.workers_with_state} if state.workers_with_state else {}),
        **(
            {
                "workers_lost_state": {
                    names.get(name, name): number for name, number in state.state_lost.items()
                }
            }
            if state.state_lost
            else {}
        ),
        **({"rollbacks": rollbacks} if rollbacks else {}),
        "worker_restarts": state.worker_restarts
        if worker_restarts is None
        else max(worker_restarts - state.continued_workers, 0),
        "coordinator_restarts": state.coordinator_restarts
        if coordinator_restarts is None
        else max(coordinator_restarts - state.continued_coordinators, 0),
        "bytes": {"sent": state.traffic.sent, "received": state.traffic.received},
        "run_dir": str(run_dir.absolute()),
    }


def _selection(state: RunState, last: VersionEvaluated) -> dict[str, Any]:
    """Return what the evaluations say besides the final metrics.

    Keys without a value are omitted.
    """
    main, partial = last.main_metric or "", last.metric_samples or {}
    evaluations = state.selectable

    def is_test(name: str) -> bool:
        return bool(state.evaluators) and name.startswith(TEST_PREFIX)

    def total(event: VersionEvaluated, name: str) -> int:
        return event.test_samples or 0 if is_test(name) else event.samples

    def covered(event: VersionEvaluated) -> int:
        return (
            (event.metric_samples or {}).get(main, total(event, main))
            if main in event.metrics
            else 0
        )

    def describe(best: VersionEvaluated) -> dict[str, Any]:
        found: dict[str, Any] = {"round": best.version, "metrics": dict(best.metrics)}
        widest = max(evaluations.values(), key=covered)
        if covered(best) < covered(widest):
            found["coverage"] = {"samples": [covered(best), covered(widest)]}
            holders = (
                {"clients": [best.clients or 0, widest.clients]}
                if widest.clients
                else {"workers": [best.workers, widest.workers]}
            )
            found["coverage"] |= {
                name: pair
                for name, pair in holders.items()
                if pair[0] < pair[1] and not is_test(main)
            }
        return found

    best = None if last.best_version is None else evaluations.get(last.best_version)
    first = min(
        (event for event in state.evaluations if event.reached_target),
        key=lambda event: event.version,
        default=None,
    )
    is_missed = first is not None and first.version == last.version and main in last.metrics
    is_missed &= not (last.reached_target or last.not_compared)
    failed: dict[str, set[int]] = {}
    for event in state.evaluations:
        for name in event.failed or ():
            failed.setdefault(name, set()).add(event.version)
    is_final = last.version == max(state.with_quorum, default=0)
    known = {
        "metrics_failed": {name: sorted(versions) for name, versions in sorted(failed.items())}
        or None,
        "rounds_not_compared": sorted(
            {event.version for event in state.evaluations if event.not_compared}
        )
        or None,
        "metrics_intervals": last.model_dump(mode="json", include={"intervals"})["intervals"]
        if is_final
        else None,
        "metrics_pooled": last.pooled,
        "metrics_noisy": last.noisy,
        "metrics_server": last.server,
        "metrics_partial": {name: [samples, total(last, name)] for name, samples in partial.items()}
        or None,
        "metrics_resolution": dict(last.resolution or {}) or None,
        "metrics_clients": last.clients,
        "initial_metrics": dict(evaluations[0].metrics) if 0 in evaluations else None,
        "main_metric": last.main_metric,
        "mode": last.mode,
        "best": None if best is None else describe(best),
        "target_round": None if first is None else first.version,
        "target_unconfirmed": {
            "value": last.metrics[main],
            "samples": [covered(first), covered(last)],
        }
        if first and is_missed
        else None,
    }
    return {key: value for key, value in known.items() if value is not None}


def _left_out(registered: Iterable[str], contributors: set[str], replicas: int) -> list[str]:
    """Return the workers whose updates are not in the model.

    Workers that never registered are named by their index.
    """
    missing = replicas - len(contributors)
    known = [name for name in registered if name not in contributors]
    never = [
        name
        for name in (f"worker-{index}" for index in range(replicas))
        if name not in contributors and name not in known
    ]
    return sorted([*known, *never][: max(missing, 0)], key=lambda name: (len(name), name))


def metric_source(
    name: str,
    pooled: Collection[str] | None,
    evaluators: int,
    noisy: Collection[str] | None = None,
    server: Collection[str] | None = None,
) -> str:
    """Say how a metric of the global model was computed: ``pooled``, ``mean of sites``, or on the
    ``test set`` of the evaluators.

    ``pooled`` has the names of the pooled metrics, or is None if they are unknown. Those in
    ``noisy`` are labeled ``with noise``, and those in ``server`` as the ``strategy``'s.
    """
    if name in (server or ()):
        return "strategy"
    if evaluators and name.startswith(TEST_PREFIX):
        return (
            "test set"
            if pooled is None or name in pooled or evaluators == 1
            else "test set, mean of sites"
        )
    source = "all sites" if pooled is None else "pooled" if name in pooled else "mean of sites"
    return f"{source} with noise" if name in (noisy or ()) else source


def describe_best_coverage(summary: Mapping[str, Any]) -> str:
    """Return a warning if the best value covers less data than another evaluation of the run,
    otherwise an empty string.
    """
    coverage = summary.get("best", {}).get("coverage", {})
    nouns = {"clients": "simulated clients", "workers": "workers", "samples": "samples"}
    parts = [
        f"{coverage[name][0]:,} of {coverage[name][1]:,} {noun}"
        for name, noun in nouns.items()
        if name in coverage
    ]
    return f"covers only {' and '.join(parts)}, so it may be due to chance" if parts else ""


def _name_rounds(numbers: Collection[int]) -> str:
    return f"{'round' if len(numbers) == 1 else 'rounds'} {first_names([*map(str, numbers)], 5)}"


def describe_note(site: str, note: str) -> str:
    """Quote a site's note, which is untrusted text."""
    return f'{site} says: "{printable(note)}"'


def describe_phase(phase: str, reason: str) -> str:
    """Return a phase, and its reason unless that is the same word."""
    return phase if phase == reason else f"{phase}: {reason}"


def describe_progress(summary: Mapping[str, Any]) -> str:
    """Return the completed and the planned rounds, as in ``3 of 10 rounds``."""
    target = summary["rounds_target"]
    return (
        "no training"
        if target == 0
        else f"{summary['rounds_completed']} of {count(target, 'round') if target else '? rounds'}"
    )


def describe_caveats(summary: Mapping[str, Any]) -> list[str]:
    """Return a sentence for each flaw of the result, such as workers whose data is not in it, or a
    metric that covers only some.
    """
    sentences = []
    names, rounds = summary.get("workers_left_out") or [], summary["rounds_completed"]
    if names and rounds:
        whose = "its data is" if len(names) == 1 else "their data is"
        sentences.append(
            f"{first_names(names, 5)} took part in 0 of {count(rounds, 'round')}: {whose} not in "
            "this model"
        )
    unfinished = summary.get("workers_unfinished") or {}
    if unfinished:
        listed = first_names([f"{name} ({why})" for name, why in unfinished.items()], 5)
        sentences.append(f"{listed} could not finish with the final model")
    if lost := summary.get("workers_lost_state"):
        listed = first_names([f"{name} (after round {number})" for name, number in lost.items()], 5)
        sentences.append(
            f"{listed} lost the client state and continued from the initial state, so the result "
            "differs from an undisturbed run"
        )
    if away := summary.get("sites_undelivered"):
        sentences.append(f"the final model has not reached {first_names(away, 5)} yet")
    if away := summary.get("sites_without_results"):
        sentences.append(f"the results have not reached {first_names(away, 5)} yet")
    sentences += [describe_note(site, note) for site, note in summary.get("site_notes", {}).items()]
    if summary.get("main_metric") and "best" not in summary:
        reported = first_names(
            sorted(summary["metrics"] or summary.get("initial_metrics") or ["none"]), 8
        )
        sentences.append(
            f"no evaluation had {summary['main_metric']} (evaluation.metric), so there is no best "
            f"model; reported: {reported}"
        )
    if (
        summary.get("evaluators")
        and summary["metrics"] is not None
        and not any(
            name.startswith(TEST_PREFIX)
            for name in (*summary["metrics"], *summary.get("metrics_omitted", ()))
        )
    ):
        whose = first_names(summary.get("validation_sites", ["workers.evaluators"]), 5)
        sentences.append(
            f"no worker of {whose} sent metrics for the final model, so there is no result on the "
            "test set"
        )
    if failed := summary.get("metrics_failed"):
        advice = "return None for a metric that is only undefined on a site's data"
        when = _name_rounds(sorted({number for numbers in failed.values() for number in numbers}))
        sentences.append(
            f"NaN or infinity at some worker left {when} without a value of "
            f"{first_names(list(failed), 8)}; {advice}"
        )
    if ignored := summary.get("rounds_not_compared"):
        sentences.append(
            f"{summary['main_metric']} covers too little data in {_name_rounds(ignored)} to "
            "compare it with earlier rounds"
        )
    for name, error in summary.get("metrics_resolution", {}).items() if summary["metrics"] else ():
        if error > _POOR_RESOLUTION:
            sentences.append(
                f"{name} may be off by up to {error:.2f}, because many scores share a bin and "
                "count as ties"
            )
    by_coverage: dict[tuple[int, int], list[str]] = {}
    for name, (samples, total) in (
        summary.get("metrics_partial", {}).items() if summary["metrics"] else ()
    ):
        by_coverage.setdefault((samples, total), []).append(name)
    for (samples, total), partial in by_coverage.items():
        covers = (
            f"{'covers' if len(partial) == 1 else 'cover'} only {samples:,} of the {total:,} "
            "evaluated samples"
        )
        sentences.append(
            f"{first_names(partial, 8)} {covers}; at the other sites, the value is withheld or "
            "undefined"
        )
    if unconfirmed := summary.get("target_unconfirmed"):
        before, after = (count(samples, "sample") for samples in unconfirmed["samples"])
        result = (
            f"{summary['main_metric']} is {unconfirmed['value']:.4g} in its final evaluation on "
            f"{after}"
        )
        sentences.append(
            f"the final model misses the target: {result}; it had reached the target on {before}"
        )
    sentences += [
        f"the run went back to the model after {count(one['round'], 'round')}: {one['problem']}"
        for one in summary.get("rollbacks", ())
    ]
    if problem := summary.get("best_damaged"):
        sentences.append(f"best.safetensors is missing, because {problem}")
    sentences += [
        f"simulated clients trained in turn, not in batches: {printable(why)}"
        for why in summary.get("clients_unbatched", ())
    ]
    if imprecise := summary.get("tensors_imprecise"):
        advice = "raise transport.exactBytes, or use transport.upload: fixed64"
        sentences.append(
            f"secure aggregation lost precision in {first_names(imprecise, 5)}; {advice}"
        )
    return sentences


def end_event(end: End, last: Event | None) -> RunFinished:
    """Return the last event for a job whose coordinator has ended.

    The runner writes it, because the log has no other writer now.
    """
    return RunFinished(
        time=current_time(),
        seq=0 if last is None else last.seq + 1,
        resume=0 if last is None else last.resume,
        phase=end.phase,
        reason=str(end.reason),
        message=end.message,
        exit_code=end.exit_code,
    )
