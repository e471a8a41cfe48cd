"""The metrics of a coordinator.

The label ``federatedjob`` is added to all series when they are collected.
"""

from __future__ import annotations

from fedcore._util.process.metrics import (
    BUILD_INFO,
    EPOCHS,
    OPERATIONS,
    ROUNDS,
    Label,
    counter,
    gauge,
    histogram,
)
from fedcore.protocol.methods import METHOD_LABELS, RPC_CODES
from fedcore.protocol.reasons import EndReason, Outcome, Phase, Rejection, Result

_ENDS = tuple(
    str(reason)
    for reason in EndReason
    if reason not in {EndReason.COORDINATOR_FAILED, EndReason.INTERRUPTED}
)
"""The end reasons that a coordinator can report. Those that are left out come only from its
supervisor."""
_PHASES = tuple(str(phase) for phase in Phase if phase is not Phase.INTERRUPTED)
_CLOSED = (str(Outcome.FULL), str(Outcome.QUORUM))
_RESULTS = tuple(str(result) for result in Result)
_TRIP_RESULTS = (str(Result.ACCEPTED), str(Result.STALE), "superseded")
_REFUSALS = (
    "unauthorized",
    "certificate",
    "too_large",
    "no_length",
    "gzip",
    "bad_xml",
    "unknown_method",
    "stalled",
    "incomplete",
    "busy",
    "damaged",
)
_WORKER = Label("worker")

RUN_INFO = gauge(
    "fedcore_run_info",
    "Always 1; labels describe the run",
    Label("run_id"),
    Label("task"),
    Label("workload"),
    Label("aggregation"),
    Label("tls"),
)
PHASE = gauge(
    "fedcore_phase", "1 for the current phase of the job, 0 for the others", Label("phase", _PHASES)
)
FINISHED = gauge(
    "fedcore_finished",
    "1 for the reason why the job ended; all 0 before the end",
    Label("reason", _ENDS),
)
RUN_START = gauge("fedcore_run_start_timestamp_seconds", "First start of the run, Unix time")
RUN_END = gauge("fedcore_run_end_timestamp_seconds", "End of the run, Unix time; 0 before the end")
CHECKPOINT_TIME = gauge(
    "fedcore_checkpoint_timestamp_seconds",
    "Time of the last checkpoint, Unix time; 0 before the first",
)
RESTARTS = gauge("fedcore_coordinator_restarts", "Restarts of the coordinator")

CURRENT_ROUND = gauge(
    "fedcore_current_round", "Number of the open round, or of the last one if none is open"
)
TARGET_ROUNDS = gauge("fedcore_target_rounds", "Number of rounds to complete (spec.rounds)")
ROUND_START = gauge(
    "fedcore_round_start_timestamp_seconds",
    "Start of the open round, Unix time, later by the coordinator's downtime; 0 if none is open",
)
ROUND_TIMEOUT = gauge("fedcore_round_timeout_seconds", "Time limit of the round, with extensions")
ROUND_PROGRESS = gauge(
    "fedcore_round_progress_ratio", "Share of the open round's work that is done"
)
ROUND_AWAITED = gauge("fedcore_round_awaited_workers", "Workers that the open round waits for")
ROUND_REMAINING = gauge(
    "fedcore_round_remaining_seconds",
    "Estimated time until the open round closes, without a wait for lost workers",
)
RUN_REMAINING = gauge("fedcore_run_remaining_seconds", "Estimated time until the last round closes")
USUAL_DURATION = gauge(
    "fedcore_usual_round_duration_seconds", "Median duration of the last five closed rounds"
)
ROUNDS_ENDED = counter(
    "fedcore_rounds_total",
    (
        "Rounds that ended with all updates (full), with enough of them (quorum), or with the job "
        "(aborted)"
    ),
    Label("outcome", tuple(str(outcome) for outcome in Outcome)),
)
ROUND_DURATION = histogram(
    "fedcore_round_duration_seconds", "Duration of a round", ROUNDS, Label("outcome", _CLOSED)
)
ROUND_OVERHEAD = histogram(
    "fedcore_round_overhead_seconds",
    "Time between the starts of two rounds, minus the longest training time of an accepted update",
    OPERATIONS,
)
AGGREGATION = histogram(
    "fedcore_aggregation_seconds",
    "Time to aggregate the new global model after a round closes",
    OPERATIONS,
)
CHECKPOINT = histogram(
    "fedcore_checkpoint_seconds", "Time to write a checkpoint to disk", OPERATIONS
)

DECLARED_WORKERS = gauge(
    "fedcore_declared_workers", "Declared workers (spec.workers.replicas), without evaluators"
)
REQUIRED_UPDATES = gauge("fedcore_quorum_required_updates", "Updates required for a round's quorum")
ACCEPTED_UPDATES = gauge(
    "fedcore_quorum_accepted_updates",
    "Accepted updates of the current round; for graphs use fedcore_last_round_accepted_updates",
)
QUORUM_MET = gauge("fedcore_quorum_met", "1 if enough workers are live for a quorum, else 0")
QUORUM_LOST_TIME = gauge(
    "fedcore_quorum_lost_timestamp_seconds",
    "When the quorum was lost, Unix time; 0 while it is met",
)
LOSS_GRACE = gauge(
    "fedcore_quorum_loss_grace_seconds",
    "How long the job continues without a quorum; 0 means forever",
)
QUORUM_WAIT = histogram(
    "fedcore_quorum_wait_seconds",
    "Time from the first accepted update of a round to its quorum",
    ROUNDS,
)
LAST_DURATION = gauge("fedcore_last_round_duration_seconds", "Duration of the last closed round")
LAST_ACCEPTED = gauge(
    "fedcore_last_round_accepted_updates", "Accepted updates of the last closed round"
)
LAST_PARTICIPANTS = gauge(
    "fedcore_last_round_participants", "Participants of the last closed round"
)
LAST_STRAGGLERS = gauge(
    "fedcore_last_round_stragglers",
    "Live participants without an accepted update when the last round closed",
)
LAST_SAMPLES = gauge(
    "fedcore_last_round_samples",
    "Training samples of the accepted updates of the last closed round",
)

WORKERS = gauge(
    "fedcore_workers",
    "Registered workers by state, without evaluators; training and idle ones are live",
    Label("state", ("training", "idle", "lost")),
)
REGISTRATIONS = counter(
    "fedcore_worker_registrations_total",
    "Registrations of new workers, after restarts, and after lost sessions (reconnect)",
    Label("kind", ("new", "restart", "reconnect")),
)
ROUND_TRIP = histogram(
    "fedcore_worker_round_trip_seconds",
    "Time from sending a task to the last byte of its update",
    ROUNDS,
    Label("result", _TRIP_RESULTS),
)
LAST_ROUND_TRIPS = gauge(
    "fedcore_last_round_trip_seconds",
    "The fastest, median and slowest of all workers' last round trips",
    Label("rank", ("fastest", "median", "slowest")),
)
UPDATES = counter(
    "fedcore_updates_total",
    "Submitted updates by result; stale means too late",
    Label("result", _RESULTS),
)
UPDATES_REJECTED = counter(
    "fedcore_updates_rejected_total",
    "Rejected updates by failed check",
    Label("reason", tuple(str(reason) for reason in Rejection)),
)
RECENT_STALE = gauge(
    "fedcore_recent_stale_updates_ratio",
    "Share of the updates during the last five closed rounds that came too late",
)
RECENT_REJECTED = gauge(
    "fedcore_recent_rejected_updates",
    "Updates rejected during the last closed round or since, by failed check",
    Label("reason", tuple(str(reason) for reason in Rejection)),
)
STALENESS = histogram(
    "fedcore_update_staleness_rounds",
    "How many rounds late the stale updates arrived",
    (1, 2, 3, 5, 10),
)
STRAGGLERS = counter(
    "fedcore_stragglers_total",
    "Live participants without an accepted update at the end of their round",
)
WORKERS_LOST = counter("fedcore_workers_lost_total", "Workers lost after three missed heartbeats")
DEADLINES_MISSED = counter(
    "fedcore_quorum_deadlines_missed_total", "Round deadlines that passed without a quorum"
)
SAMPLES = counter("fedcore_samples_total", "Training samples of accepted updates")
ASSIGNED_EPOCHS = histogram("fedcore_assigned_epochs", "Epochs per task", EPOCHS)
ADJUSTMENTS = counter(
    "fedcore_workload_adjustments_total",
    "Changes of a worker's epochs by the workload policy",
    Label("direction", ("increase", "decrease")),
)
GOODPUT = gauge(
    "fedcore_goodput_ratio",
    "Share of the workers' time so far that went into training that counted",
)
PAYLOAD = counter(
    "fedcore_payload_bytes_total",
    "Bytes of weights sent and of updates received by the coordinator",
    Label("direction", ("sent", "received")),
)
MODEL_BYTES = gauge("fedcore_model_bytes", "Size of the global model")
UPLOADS_IN_FLIGHT = gauge("fedcore_uploads_in_flight", "Uploads being received")
TRAIN_LOSS = gauge(
    "fedcore_train_loss", "Training loss of the last closed round, weighted by samples"
)
EPSILON_SPENT = gauge(
    "fedcore_privacy_spent_epsilon",
    "Maximum privacy budget spent by any worker in this job alone; only with spec.privacy",
)
EPSILON_BUDGET = gauge(
    "fedcore_privacy_budget_epsilon", "Privacy budget of each worker; only with spec.privacy"
)

RPC_REQUESTS = counter(
    "fedcore_rpc_requests_total",
    "Handled requests; get_weights and put_upload transfer weights over HTTP",
    Label("method", METHOD_LABELS),
    Label("code", RPC_CODES, initial=("ok",)),
)
RPC_DURATION = histogram(
    "fedcore_rpc_duration_seconds",
    "Time to answer a request, without the waiting time of long polls",
    OPERATIONS,
    Label("method", METHOD_LABELS),
)
REQUESTS_REFUSED = counter(
    "fedcore_requests_refused_total",
    "Requests that were refused early, or aborted",
    Label("reason", _REFUSALS),
)

EVAL_ACCURACY = gauge(
    "fedcore_eval_accuracy_ratio", "Accuracy of the global model, weighted by samples"
)
EVAL_LOSS = gauge("fedcore_eval_loss", "Loss of the global model, weighted by samples")
EVAL_VERSION = gauge(
    "fedcore_eval_version", "Round of the global model that the evaluation metrics refer to"
)
EVAL_METRIC = gauge(
    "fedcore_eval_metric",
    "Other metrics of the task; do not sum over the label metric",
    Label("metric"),
)
EVAL_MAIN = gauge(
    "fedcore_eval_main_metric",
    "The job's main metric, for the last evaluated global model",
    Label("metric"),
)
EVAL_BEST = gauge(
    "fedcore_eval_best_metric", "Best value of the main metric so far", Label("metric")
)
EVAL_BEST_VERSION = gauge(
    "fedcore_eval_best_version", "Round of the global model with the best value of the main metric"
)
TRAIN_METRIC = gauge(
    "fedcore_train_metric",
    "Other training metrics of the last closed round, weighted by samples",
    Label("metric"),
)
TRACKER_ERRORS = counter(
    "fedcore_tracker_errors_total", "Failed calls to a tracker", Label("tracker")
)

SERIES_DROPPED = gauge(
    "fedcore_worker_series_dropped", "Workers without series of their own (spec.metrics.perWorker)"
)
WORKER_UP = gauge("fedcore_worker_up", "1 if the worker is live, else 0", _WORKER)
WORKER_LAST_SEEN = gauge(
    "fedcore_worker_last_seen_timestamp_seconds",
    "Time of the last contact with the worker, Unix time",
    _WORKER,
)
WORKER_ROUND_TRIP = gauge(
    "fedcore_worker_last_round_trip_seconds", "Duration of the worker's last round trip", _WORKER
)
WORKER_PROGRESS = gauge(
    "fedcore_worker_progress_ratio",
    "Share of its work in the open or last round that the worker has done",
    _WORKER,
)
WORKER_REMAINING = gauge(
    "fedcore_worker_remaining_seconds", "Estimated time until the worker has trained", _WORKER
)
WORKER_AWAITED = gauge(
    "fedcore_worker_awaited", "1 if the open round waits for the worker, else 0", _WORKER
)
WORKER_LAST_ROUND = gauge(
    "fedcore_worker_last_accepted_round",
    "Last round with an accepted update from the worker",
    _WORKER,
)
WORKER_EPOCHS = gauge("fedcore_worker_assigned_epochs", "Epochs in the worker's last task", _WORKER)
WORKER_SAMPLES = gauge("fedcore_worker_samples", "Training samples of the worker", _WORKER)
WORKER_DATA = gauge(
    "fedcore_worker_data_ratio", "The worker's share of all training samples", _WORKER
)
WORKER_COUNTED = gauge(
    "fedcore_worker_counted_ratio",
    "Share of the rounds that the worker was selected for in which it counted",
    _WORKER,
)
WORKER_COUNTED_EPOCHS = gauge(
    "fedcore_worker_counted_epochs", "Epochs in all of the worker's updates that counted", _WORKER
)
WORKER_TIME = gauge(
    "fedcore_worker_spent_seconds",
    "How the worker has spent the rounds that it was selected for",
    _WORKER,
    Label("activity", ("training", "transfer", "waiting", "missed")),
)

PER_WORKER = (
    WORKER_UP,
    WORKER_LAST_SEEN,
    WORKER_ROUND_TRIP,
    WORKER_PROGRESS,
    WORKER_REMAINING,
    WORKER_AWAITED,
    WORKER_LAST_ROUND,
    WORKER_EPOCHS,
    WORKER_SAMPLES,
    WORKER_DATA,
    WORKER_COUNTED,
    WORKER_COUNTED_EPOCHS,
    WORKER_TIME,
)
"""Per-worker metrics. In a large job, only selected workers have these series."""
CATALOGUE = (
    # The run
    BUILD_INFO,
    RUN_INFO,
    PHASE,
    FINISHED,
    RUN_START,
    RUN_END,
    CHECKPOINT_TIME,
    RESTARTS,
    # Rounds
    CURRENT_ROUND,
    TARGET_ROUNDS,
    ROUND_START,
    ROUND_TIMEOUT,
    ROUND_PROGRESS,
    ROUND_AWAITED,
    ROUND_REMAINING,
    RUN_REMAINING,
    USUAL_DURATION,
    ROUNDS_ENDED,
    ROUND_DURATION,
    ROUND_OVERHEAD,
    AGGREGATION,
    CHECKPOINT,
    # Quorum
    DECLARED_WORKERS,
    REQUIRED_UPDATES,
    ACCEPTED_UPDATES,
    QUORUM_MET,
    QUORUM_LOST_TIME,
    LOSS_GRACE,
    QUORUM_WAIT,
    # The last closed round
    LAST_DURATION,
    LAST_ACCEPTED,
    LAST_PARTICIPANTS,
    LAST_STRAGGLERS,
    LAST_SAMPLES,
    # Workers and their updates
    WORKERS,
    REGISTRATIONS,
    ROUND_TRIP,
    LAST_ROUND_TRIPS,
    UPDATES,
    UPDATES_REJECTED,
    RECENT_STALE,
    RECENT_REJECTED,
    STALENESS,
    STRAGGLERS,
    WORKERS_LOST,
    DEADLINES_MISSED,
    SAMPLES,
    # Workload, traffic, training and privacy
    ASSIGNED_EPOCHS,
    ADJUSTMENTS,
    GOODPUT,
    PAYLOAD,
    MODEL_BYTES,
    UPLOADS_IN_FLIGHT,
    TRAIN_LOSS,
    EPSILON_SPENT,
    EPSILON_BUDGET,
    # Requests
    RPC_REQUESTS,
    RPC_DURATION,
    REQUESTS_REFUSED,
    # The task's metrics
    EVAL_ACCURACY,
    EVAL_LOSS,
    EVAL_VERSION,
    EVAL_METRIC,
    EVAL_MAIN,
    EVAL_BEST,
    EVAL_BEST_VERSION,
    TRAIN_METRIC,
    # Trackers, and the series of single workers
    TRACKER_ERRORS,
    SERIES_DROPPED,
    *PER_WORKER,
)
