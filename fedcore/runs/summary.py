"""Summarize a run for summary.json.

Its keys are public: new ones may be added, but existing ones never change.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Self

from pydantic import BaseModel, ConfigDict, Field

from fedcore.protocol.caveats import Caveat  # noqa: TC001 - pydantic reads the annotations
from fedcore.protocol.events import RunFinished, current_time
from fedcore.protocol.idle_time import IdleTime  # noqa: TC001 - pydantic reads the annotations
from fedcore.protocol.interval_types import ClassResult, Uncertainty  # noqa: TC001 - pydantic reads the annotations
from fedcore.protocol.privacy_delta import DEFAULT_DELTA
from fedcore.protocol.reasons import (
    EXIT_CODE,
    EndReason,
    FullWork,
    Phase,
    Uncompressed,
)
from fedcore.protocol.run_files import RUN_FORMAT, worker_name
from fedcore.protocol.start_model import ModelOrigin  # noqa: TC001 - pydantic reads the annotations
from fedcore.runs.degradation import Degradation, find_degradation
from fedcore.runs.state import RunState
from fedcore.spec.main_metric import MODES, TEST_PREFIX

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from pathlib import Path

    from fedcore.protocol.events import Event, VersionEvaluated

_MIN_SAVED_SHARE = 0.3
_MIN_SAVED_SECONDS = 10.0
"""Below either, the policy ``balanced`` is not worth recommending."""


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


_INTERRUPTED = End(
    Phase.INTERRUPTED, EndReason.INTERRUPTED, "the run has not ended; it can be resumed"
)

_NOTABLE_LACK = 0.1 - 1e-9
"""The summary says so if the last round has lacked this share of the samples, or more."""


class _SummaryModel(BaseModel):
    model_config = ConfigDict(defer_build=True)


class BestModel(_SummaryModel):
    """The global model with the best value of the main metric."""

    round: int
    metrics: dict[str, float]
    coverage: dict[str, tuple[int, int]] = {}
    """If another evaluation covered more data: the ``samples``, and the ``clients`` or ``workers``,
    of the best evaluation and of the widest one."""
    earlier_code: bool = False
    """Whether its metrics were measured before the run's code was changed."""


class UnconfirmedTarget(_SummaryModel):
    """A model that reached the target during training, but misses it in its final evaluation."""

    value: float
    samples: tuple[int, int]
    """Of the evaluation that reached the target, and of the final one."""


class QuorumCounts(_SummaryModel):
    """How many updates a round requires, and how many rounds had them."""

    required: int | None = None
    rounds_with_quorum: int = 0


class Rollback(_SummaryModel):
    """A return to the model of an earlier round."""

    round: int
    problem: str


class ByteCounts(_SummaryModel):
    """The coordinator's traffic."""

    sent: int | None = None
    received: int | None = None


class WorkerSummary(_SummaryModel):
    """A `fedcore.runs.participation.WorkerShare`."""

    data_share: float
    """Its share of all training samples, 0 to 1."""
    effective_share: float | None = None
    """With the policy ``balanced``: its mean share of a round's total weight, 0 to 1."""
    rounds_selected: int
    rounds_counted: int
    epochs: float
    seconds: dict[str, float]


class RunSummary(_SummaryModel):
    """The content of summary.json, which docs/reference/run-directory.md describes key by key.

    The fields have the names and the order of the keys. A field that was never set has no key.
    """

    job: str = ""
    aggregation: str | None = None
    run_id: str = ""
    started_from: ModelOrigin | None = None

    phase: str = ""
    reason: str = ""
    message: str = ""
    exit_code: int = 0

    rounds_completed: int = 0
    rounds_target: int | None = None

    metrics: dict[str, float] | None = None
    """Of the final model; None if it was not evaluated."""
    metrics_missing: bool = False
    """Whether the final model was not evaluated, although workers could have done so."""
    metrics_not_reported: list[str] = []
    metrics_failed: dict[str, list[int]] = {}
    """The rounds in which a metric was NaN or infinite at some worker."""
    metrics_undefined: dict[str, list[str]] = {}
    """The workers at which a plain number has stayed at 0 or -1, and is probably undefined."""
    rounds_not_compared: list[int] = []
    rounds_inexact: list[int] = []
    """The rounds whose main metric looks better than the best, but is too inexact to say so."""
    best_since_round: int | None = None
    """Set if earlier models may be better than the best, but were evaluated by other workers."""
    metrics_intervals: dict[str, Uncertainty] = {}
    metrics_pooled: list[str] | None = []
    """None if it is unknown which metrics are pooled."""
    metrics_noisy: list[str] = []
    metrics_server: list[str] = []
    metrics_workers: tuple[int, int] | None = None
    """How many workers have evaluated the final model, and an earlier one, if that was more."""
    metrics_same_rows: bool = False
    """Whether all workers have evaluated the same rows."""
    metrics_partial: dict[str, tuple[int, int]] = {}
    """The samples that a metric covers, and all evaluated samples, where these differ."""
    metrics_resolution: dict[str, float] = {}
    metrics_mismatched: list[str] = []
    metrics_by_class: dict[str, list[ClassResult]] = {}
    metrics_clients: int | None = None
    client_metrics: dict[str, dict[str, float]] = {}
    """By metric: the unweighted ``mean`` of the simulated clients' values, and the ``worst``."""

    initial_metrics: dict[str, float] | None = None
    main_metric: str | None = None
    mode: str | None = None
    best: BestModel | None = None
    target_round: int | None = None
    target_unconfirmed: UnconfirmedTarget | None = None
    degradation: Degradation | None = None

    evaluators: int = 0
    epsilon: float | None = None
    """Includes the `earlier_runs`."""
    job_epsilon: float | None = None
    """If there are any: the epsilon of this job alone."""
    earlier_runs: int = 0
    """The runs with client-level privacy that have trained the start file."""
    epsilon_incomplete: bool = False
    """Whether the start file has had training that `epsilon` does not cover."""
    noise_multiplier: float | None = None
    """With differential privacy, the smallest that was reported."""
    claimed_epsilons: dict[str, float] = {}
    """By worker: the epsilon that its script claims, at ``claimed_delta``."""
    claimed_delta: float | None = None
    duration_s: float = 0.0
    quorum: QuorumCounts = Field(default_factory=QuorumCounts)
    updates: dict[str, int | None] = {}
    """Number of updates by their result."""
    participation: dict[str, WorkerSummary] = {}
    goodput: float | None = None
    balancing_saves_percent: int | None = None
    workers_full_work: dict[str, FullWork] = {}
    worker_versions: dict[str, list[str]] = {}
    """The workers that have run each version of their software."""
    workers_left_out: list[str] = []
    workers_not_evaluating: dict[str, str] = {}
    """The workers that are missing from the final evaluation, and why."""
    workers_unfinished: dict[str, str] = {}
    caveats: list[Caveat] = []
    """What workers have noticed, oldest first."""
    speed_remarks: list[Caveat] = []
    """What they have noticed that only costs time."""
    stated_caveats: list[str] = []
    """In a summary that is made from a job's status: the coordinator's sentences about all flaws,
    in place of the keys from which it has made them."""
    sums: dict[str, list[str]] = {}
    """The workers or sites whose data is in each sum across sites."""
    sums_inherited: list[str] = []
    """Those with which the job has trained, although they come from its start file."""

    sites: list[str] = []
    validation_sites: list[str] = []
    site_notes: dict[str, str] = {}
    site_versions: dict[str, dict[str, str]] = {}
    sites_undelivered: list[str] = []
    sites_without_results: list[str] = []

    tensors_imprecise: list[str] = []
    workers_outweighed: list[str] = []
    best_damaged: str = ""
    events_damaged: bool = False
    workers_with_state: int = 0
    last_round_lacked: dict[str, float] = {}
    rollbacks: list[Rollback] = []

    worker_restarts: int = 0
    coordinator_restarts: int = 0
    bytes: ByteCounts = Field(default_factory=ByteCounts)
    idle: IdleTime | None = None
    uncompressed: list[Uncompressed] = []
    run_dir: str = ""

    @property
    def has_ended(self) -> bool:
        """Whether the run has succeeded, failed or stopped."""
        return self.phase in {Phase.SUCCEEDED, Phase.FAILED, Phase.INTERRUPTED}

    @classmethod
    def from_json(cls, content: Mapping[str, Any]) -> Self:
        """Return the summary for the content of a summary.json. Unknown keys are ignored."""
        return cls.model_validate(content)

    def to_json(self) -> dict[str, Any]:
        """Return the content of summary.json."""
        return {"schema": RUN_FORMAT, **self.model_dump(mode="json", exclude_unset=True)}


def summarize(
    events: Iterable[Event], *, run_dir: Path, job: str = "", end: End | None = None
) -> RunSummary:
    """Return the summary of a run from all its events, oldest first; see `summarize_state`."""
    return summarize_state(RunState.of(events), run_dir=run_dir, job=job, end=end)


def summarize_state(
    state: RunState,
    *,
    run_dir: Path,
    job: str = "",
    end: End | None = None,
    worker_restarts: int | None = None,
    coordinator_restarts: int | None = None,
) -> RunSummary:
    """Return the summary of a run.

    Parameters
    ----------
    state
        The state after all events of the run.
    run_dir
        Run directory.
    job
        Name of the job, for a run without a ``run_started`` event.
    end
        Result of a run without a ``run_finished`` event. By default, such a run is ``Interrupted``.
    worker_restarts, coordinator_restarts
        Starts after the first, as counted by the supervisor, including those that continued the
        run. By default, they are derived from the events.
    """
    summary = RunSummary(
        job=job, aggregation=None, run_id="", metrics=None, run_dir=str(run_dir.absolute())
    )
    if state.started is not None:
        summary.job = state.started.job
        summary.aggregation = state.started.aggregation
        summary.run_id = state.started.run_id
    _add_origin(summary, state)
    _add_end(summary, state.finished or end or _INTERRUPTED)
    _add_progress(summary, state)
    _add_inheritance(summary, state)
    if state.evaluated is not None:
        _add_metrics(summary, state, state.evaluated)
        _add_metric_sources(summary, state.evaluated)
        _add_client_metrics(summary, state, state.evaluated)
        _add_gaps_in_metrics(summary, state)
        _add_model_selection(summary, state, state.evaluated)
        _add_inexact_rounds(summary, state)
        _add_target(summary, state, state.evaluated)
    _add_failed_evaluations(summary, state)
    _add_workers(summary, state)
    _add_participation(summary, state)
    _add_sites(summary, state)
    _add_flaws(summary, state)
    _add_restarts(summary, state, worker_restarts, coordinator_restarts)
    return summary


def summarize_workers(state: RunState) -> RunSummary:
    """Return the part of a summary that says whose data is in the model so far."""
    summary = RunSummary(rounds_completed=len(state.with_quorum))
    _add_origin(summary, state)
    _add_inheritance(summary, state)
    _add_workers(summary, state)
    _add_participation(summary, state)
    return summary


def _add_origin(summary: RunSummary, state: RunState) -> None:
    if state.started is not None and state.started.started_from is not None:
        summary.started_from = state.started.started_from


def _add_end(summary: RunSummary, end: RunFinished | End) -> None:
    summary.phase = str(end.phase)
    summary.reason = str(end.reason)
    summary.message = end.message
    if end.exit_code is None:  # optional in the event, although FedCore always writes it
        summary.exit_code = 0 if end.phase is Phase.SUCCEEDED else 1
    else:
        summary.exit_code = end.exit_code


def _add_progress(summary: RunSummary, state: RunState) -> None:
    """Add the rounds, and what they have cost."""
    size = state.size
    summary.rounds_completed = len(state.with_quorum)
    summary.rounds_target = None if size is None else size.rounds
    required = None if size is None else size.required
    summary.quorum = QuorumCounts(
        required=required, rounds_with_quorum=sum(state.with_quorum.values())
    )
    summary.updates = dict(state.updates)
    summary.bytes = ByteCounts(sent=state.traffic.sent, received=state.traffic.received)
    if state.idle is not None:
        worker = state.display_name(state.idle.worker)
        summary.idle = state.idle.model_copy(update={"worker": worker})
    if state.uncompressed:
        summary.uncompressed = sorted(state.uncompressed)
    if state.noise_multiplier is not None:
        summary.noise_multiplier = state.noise_multiplier
    # Events after the end only record deliveries to sites, which do not prolong the run.
    until = state.finished or state.last
    summary.duration_s = 0.0 if until is None else round(state.seconds_until(until), 3)


def _add_inheritance(summary: RunSummary, state: RunState) -> None:
    """Add what may depend on the start file: epsilon, and the sums."""
    # A job that only evaluates a model needs that model's sums.
    if state.inherited_sums and state.declared_trainers:
        summary.sums_inherited = sorted(state.inherited_sums)
    if state.epsilon is None:
        return
    summary.epsilon = state.epsilon
    if state.job_epsilon is not None:
        summary.job_epsilon = state.job_epsilon
    if state.accounting is None:
        return
    earlier = state.accounting.earlier
    if earlier.runs:
        summary.earlier_runs = earlier.runs
    if not earlier.complete:
        summary.epsilon_incomplete = True


def _add_metrics(summary: RunSummary, state: RunState, last: VersionEvaluated) -> None:
    """Add the values of the last evaluation, and how exact they are."""
    is_of_final_model = last.version == max(state.with_quorum, default=0)
    if is_of_final_model:
        summary.metrics = dict(last.metrics) or None
        if last.intervals is not None:
            summary.metrics_intervals = dict(last.intervals)
        if last.classes is not None:
            summary.metrics_by_class = dict(last.classes)
        if last.same_rows:
            summary.metrics_same_rows = True
        most_workers = max(event.workers for event in state.evaluations)
        if 0 < last.workers < most_workers:
            summary.metrics_workers = (last.workers, most_workers)
    if last.metric_samples:
        summary.metrics_partial = {
            name: (samples, _evaluated_samples(state, last, name))
            for name, samples in last.metric_samples.items()
        }
    if last.mismatched:
        summary.metrics_mismatched = list(last.mismatched)
    if last.resolution:
        summary.metrics_resolution = dict(last.resolution)


def _add_failed_evaluations(summary: RunSummary, state: RunState) -> None:
    """Add who is missing from the evaluation of the final model, and whether that left any."""
    final_version = max(state.with_quorum, default=0)
    reasons = {
        state.display_name(worker): event.reason
        for worker, event in state.failed_evaluations.items()
        if event.version == final_version
    }
    if not reasons:
        return
    summary.workers_not_evaluating = reasons
    if state.evaluated is None or state.evaluated.version != final_version:
        summary.metrics_missing = True


def _add_metric_sources(summary: RunSummary, last: VersionEvaluated) -> None:
    if last.pooled is not None:
        summary.metrics_pooled = last.pooled
    if last.noisy is not None:
        summary.metrics_noisy = last.noisy
    if last.server is not None:
        summary.metrics_server = last.server
    if last.clients is not None:
        summary.metrics_clients = last.clients


def _add_client_metrics(summary: RunSummary, state: RunState, last: VersionEvaluated) -> None:
    """Add the mean and the worst of the clients, unless the results of some are missing."""
    if not last.clients or len(state.client_results.by_client) < last.clients:
        return
    summary.client_metrics = {}
    for name in summary.metrics or ():
        mode = last.mode if name == last.main_metric else MODES.get(name)
        if described := state.client_results.describe(name, mode):
            summary.client_metrics[name] = described


def _add_gaps_in_metrics(summary: RunSummary, state: RunState) -> None:
    """Add the rounds in which a metric had no value, or could not be compared."""
    failed: dict[str, set[int]] = {}
    not_compared = set()
    for event in state.evaluations:
        for name in event.failed or ():
            failed.setdefault(name, set()).add(event.version)
        if event.not_compared:
            not_compared.add(event.version)
    if failed:
        summary.metrics_failed = {name: sorted(failed[name]) for name in sorted(failed)}
    if state.evaluated and (undefined := state.undefined_metrics.find(state.evaluated)):
        summary.metrics_undefined = undefined
    if not_compared:
        summary.rounds_not_compared = sorted(not_compared)


def _add_inexact_rounds(summary: RunSummary, state: RunState) -> None:
    """Add the rounds that would have been the best, had their main metric been exact enough."""
    metric = summary.main_metric or ""
    sign = 1 if summary.mode == "max" else -1
    best = None if summary.best is None else summary.best.metrics.get(metric)
    rounds = set()
    for event in state.evaluations:
        if metric not in (event.inexact or ()) or metric not in event.metrics:
            continue
        if best is None or sign * (event.metrics[metric] - best) > 0:
            rounds.add(event.version)
    if rounds:
        summary.rounds_inexact = sorted(rounds)


def _add_model_selection(summary: RunSummary, state: RunState, last: VersionEvaluated) -> None:
    initial = state.evaluations.find_selectable(0)
    if initial is not None:
        summary.initial_metrics = dict(initial.metrics)
    if last.main_metric is not None:
        summary.main_metric = last.main_metric
    if last.mode is not None:
        summary.mode = last.mode
    if last.best_since_version is not None:
        summary.best_since_round = last.best_since_version
    best = state.evaluations.find_selectable(last.best_version)
    if best is not None:
        summary.best = BestModel(round=best.version, metrics=dict(best.metrics))
        coverage = _compare_coverage(state, best, last.main_metric or "")
        if coverage:
            summary.best.coverage = coverage
        # A run whose code changes before its first round has closed starts over.
        has_changed = state.first_round_of_code > 1
        if has_changed and best.version < min(state.first_round_of_code, last.version):
            summary.best.earlier_code = True


def _compare_coverage(
    state: RunState, best: VersionEvaluated, metric: str
) -> dict[str, tuple[int, int]]:
    """Compare how much data the best model's evaluation covers with the widest evaluation.

    The result maps ``samples``, and possibly ``clients`` or ``workers``, to a pair of counts: that
    of the best evaluation and that of the widest. It is empty if no evaluation covers more samples
    than the best.
    """
    widest = max(
        state.evaluations.selectable(), key=lambda event: _covered_samples(state, event, metric)
    )
    best_samples = _covered_samples(state, best, metric)
    widest_samples = _covered_samples(state, widest, metric)
    if best_samples >= widest_samples:
        return {}
    coverage = {"samples": (best_samples, widest_samples)}
    # The numbers of clients and workers refer to the validation data, not to the test set.
    if _is_test_metric(state, metric):
        return coverage
    if widest.clients:
        best_clients = best.clients or 0
        if best_clients < widest.clients:
            coverage["clients"] = (best_clients, widest.clients)
    elif best.workers < widest.workers:
        coverage["workers"] = (best.workers, widest.workers)
    return coverage


def _add_target(summary: RunSummary, state: RunState, last: VersionEvaluated) -> None:
    """Add when ``evaluation.target`` was reached, and whether the final evaluation disagrees."""
    reaching = (event for event in state.evaluations if event.reached_target)
    first = min(reaching, key=lambda event: event.version, default=None)
    if first is None:
        return
    summary.target_round = first.version

    # The model that has reached the target is evaluated again at the end, possibly on more data.
    metric = last.main_metric or ""
    is_same_model = last.version == first.version
    is_comparable = metric in last.metrics and not last.not_compared
    if is_same_model and is_comparable and not last.reached_target:
        samples = (_covered_samples(state, first, metric), _covered_samples(state, last, metric))
        summary.target_unconfirmed = UnconfirmedTarget(value=last.metrics[metric], samples=samples)


def _is_test_metric(state: RunState, metric: str) -> bool:
    return state.evaluators > 0 and metric.startswith(TEST_PREFIX)


def _evaluated_samples(state: RunState, event: VersionEvaluated, metric: str) -> int:
    """Return the size of the data that a metric refers to: the test set or the validation data."""
    if _is_test_metric(state, metric):
        return event.test_samples or 0
    return event.samples


def _covered_samples(state: RunState, event: VersionEvaluated, metric: str) -> int:
    """Return the number of samples from which a metric was computed."""
    if metric not in event.metrics:
        return 0
    if event.metric_samples and metric in event.metric_samples:
        return event.metric_samples[metric]
    return _evaluated_samples(state, event, metric)


def _add_workers(summary: RunSummary, state: RunState) -> None:
    if state.evaluators:
        summary.evaluators = state.evaluators
    summary.workers_left_out = [state.display_name(worker) for worker in _find_left_out(state)]
    summary.workers_unfinished = {
        state.display_name(worker): reason for worker, reason in state.unfinished.items()
    }
    if state.workers_by_version:
        summary.worker_versions = {
            version: sorted({state.display_name(worker) for worker in workers})
            for version, workers in state.workers_by_version.items()
        }
    if state.caveats:
        summary.caveats = [
            caveat.model_copy(update={"worker": state.display_name(caveat.worker)})
            for caveat in state.caveats
        ]
    if state.speed_remarks:
        summary.speed_remarks = [
            remark.model_copy(update={"worker": state.display_name(remark.worker)})
            for remark in state.speed_remarks
        ]
    if state.workers_with_state:
        summary.workers_with_state = state.workers_with_state
    if state.claimed_epsilons:
        summary.claimed_epsilons = dict(state.claimed_epsilons)
        summary.claimed_delta = DEFAULT_DELTA


def _add_participation(summary: RunSummary, state: RunState) -> None:
    """Add each worker's share, the goodput, and what the workload policy could or could not do."""
    participation = state.participation
    if participation.goodput is None:
        return
    summary.goodput = round(participation.goodput, 4)
    data_shares = participation.data_shares()
    lacking_shares = {worker: data_shares[worker] for worker in sorted(participation.last_missed)}
    if sum(lacking_shares.values()) >= _NOTABLE_LACK:
        summary.last_round_lacked = {
            state.display_name(worker): round(share, 4) for worker, share in lacking_shares.items()
        }
    summary.participation = {}
    for worker in sorted(participation.workers, key=lambda name: (len(name), name)):
        share = participation.workers[worker]
        summary.participation[state.display_name(worker)] = WorkerSummary(
            data_share=round(data_shares[worker], 4),
            rounds_selected=share.rounds_selected,
            rounds_counted=share.rounds_counted,
            epochs=round(share.epochs, 4),
            seconds={name: round(seconds, 3) for name, seconds in share.seconds.items()},
        )
    for worker, effective_share in participation.effective_shares().items():
        worker_summary = summary.participation[state.display_name(worker)]
        worker_summary.effective_share = round(effective_share, 4)

    saved_share = state.balancing_saves_s / participation.round_seconds
    if saved_share >= _MIN_SAVED_SHARE and state.balancing_saves_s >= _MIN_SAVED_SECONDS:
        summary.balancing_saves_percent = round(100 * saved_share)
    if state.full_work:
        summary.workers_full_work = {
            state.display_name(worker): cause for worker, cause in sorted(state.full_work.items())
        }


def _find_left_out(state: RunState) -> list[str]:
    """Return the workers that should train, but whose updates are not in the model."""
    # Workers may register under any name, so those that did are listed first. The rest are named
    # by their index.
    by_index = map(worker_name, range(state.declared_trainers))
    candidates = dict.fromkeys([*state.trainers, *by_index])
    left_out = [name for name in candidates if name not in state.contributors]
    missing = max(state.declared_trainers - len(state.contributors), 0)
    return sorted(left_out[:missing], key=lambda name: (len(name), name))


def _add_sites(summary: RunSummary, state: RunState) -> None:
    """Add the sites by role, their notes, and what has not reached them yet."""
    # The evaluators have the highest indexes.
    first_evaluator = state.declared_trainers
    worker_count = state.declared_trainers + state.evaluators
    evaluators = map(worker_name, range(first_evaluator, worker_count))
    site_by_worker = state.site_names
    validating = [site_by_worker[worker] for worker in evaluators if worker in site_by_worker]
    if validating:
        summary.validation_sites = validating
    training = [site for site in site_by_worker.values() if site not in validating]
    if training:
        summary.sites = training

    notes = {site: note for site, note in state.notes.items() if note}
    if notes:
        summary.site_notes = notes
    if state.sums:
        summary.sums = state.sums
    if state.site_versions:
        summary.site_versions = state.site_versions

    # Sites that were away when the run ended may have received the final model since.
    away_at_end = None if state.finished is None else state.finished.undelivered
    undelivered = [site for site in away_at_end or () if site not in state.delivered]
    if undelivered:
        summary.sites_undelivered = undelivered
    # Other sites may have taken part, and still be owed the results.
    without_results = state.without_results - set(undelivered)
    if without_results and summary.phase == Phase.SUCCEEDED:
        summary.sites_without_results = sorted(without_results)


def _find_unreported_metrics(state: RunState) -> list[str]:
    """Return the metrics that the study has asked for, and no round has had."""
    if state.started is None or not state.started.requested_metrics or not state.with_quorum:
        return []
    reported = set(state.train_metric_names)
    for evaluation in state.evaluations:
        reported.update(name.removeprefix(TEST_PREFIX) for name in evaluation.metrics)
        reported.update(evaluation.metrics)
    return [name for name in state.started.requested_metrics if name not in reported]


def _add_flaws(summary: RunSummary, state: RunState) -> None:
    if unreported := _find_unreported_metrics(state):
        summary.metrics_not_reported = unreported
    if degradation := find_degradation(state):
        summary.degradation = degradation
    if state.imprecise:
        summary.tensors_imprecise = sorted(state.imprecise)
    if state.outweighed:
        summary.workers_outweighed = sorted(map(state.display_name, state.outweighed))
    if state.evaluated is not None and state.evaluated.best_version in state.damaged:
        summary.best_damaged = state.damaged[state.evaluated.best_version]
    if state.has_damaged_events:
        summary.events_damaged = True
    if state.rollbacks:
        summary.rollbacks = [
            Rollback(round=event.version or 0, problem=event.problem) for event in state.rollbacks
        ]


def _add_restarts(
    summary: RunSummary, state: RunState, of_workers: int | None, of_coordinator: int | None
) -> None:
    """Add the restarts: the supervisor's counts without the continuations, or else the log's."""
    summary.worker_restarts = state.worker_restarts
    if of_workers is not None:
        summary.worker_restarts = max(of_workers - state.continued_workers, 0)
    summary.coordinator_restarts = state.coordinator_restarts
    if of_coordinator is not None:
        summary.coordinator_restarts = max(of_coordinator - state.continued_coordinators, 0)


def end_event(end: End, last: Event | None) -> RunFinished:
    """Return the last event for a job whose coordinator has ended.

    The runner writes it, because the log has no other writer now.
    """
    seq = 0 if last is None else last.seq + 1
    resume = 0 if last is None else last.resume
    return RunFinished(
        time=current_time(),
        seq=seq,
        resume=resume,
        phase=end.phase,
        reason=str(end.reason),
        message=end.message,
        exit_code=end.exit_code,
    )
