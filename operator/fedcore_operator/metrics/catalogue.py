"""The operator's metrics.

Series of jobs have the namespace of the job, not of the operator, so they are scraped with
``honorLabels: true``.
"""

from __future__ import annotations

from fedcore._util.process.metrics import BUILD_INFO, OPERATIONS, Label, counter, gauge, histogram
from fedcore.protocol.reasons import EndReason

PHASES = (
    "Pending",
    "Suspended",
    "Queued",
    "Starting",
    "Running",
    "Degraded",
    "Succeeded",
    "Failed",
)
POD_PHASES = ("Pending", "Running", "Succeeded", "Failed", "Unknown")
_VERBS = ("get", "list", "create", "update", "patch", "delete")
_JOB = (Label("namespace"), Label("federatedjob"))
REASONS = tuple(str(reason) for reason in EndReason if reason is not EndReason.INTERRUPTED)
"""Reasons for which a job can end. An interrupted run is not an end on a cluster: the coordinator
is restarted."""
_RESULT = Label("result", ("succeeded", "failed"))
_ROLE = Label("role", ("coordinator", "worker"))

RECONCILE_DURATION = histogram(
    "fedcore_operator_reconcile_duration_seconds",
    "Duration of one reconcile of one job",
    OPERATIONS,
    Label("result", ("done", "requeue", "error")),
)
RECONCILE_ERRORS = counter(
    "fedcore_operator_reconcile_errors_total",
    (
        "Reconciles that did not finish, by cause; conflict: the job changed meanwhile and is "
        "reconciled again at once"
    ),
    Label("class", ("conflict", "throttled", "api", "timeout", "internal")),
)
QUEUE_DEPTH = gauge("fedcore_operator_queue_depth", "Jobs waiting to be reconciled")
QUEUE_WAIT = histogram(
    "fedcore_operator_queue_wait_seconds",
    "Time that a job waited to be reconciled after it was due",
    OPERATIONS,
)
LEADER = gauge("fedcore_operator_leader", "1 while this process is the leader, else 0")
KUBE_REQUESTS = counter(
    "fedcore_operator_kube_requests_total",
    "Requests to the Kubernetes API, without watches; code 0: no answer",
    Label("verb", _VERBS),
    Label("code"),
)
KUBE_DURATION = histogram(
    "fedcore_operator_kube_request_duration_seconds",
    "Duration of requests to the Kubernetes API, without watches",
    OPERATIONS,
    Label("verb", _VERBS),
)
WATCH_LAST_EVENT = gauge(
    "fedcore_operator_watch_last_event_timestamp_seconds",
    "Time of the last event of a watch, Unix time",
    Label("resource", ("federatedjobs", "pods")),
)
MISSED_EVENTS = counter(
    "fedcore_operator_missed_events_total",
    "Changes found by reading an object for which no watch event came",
    Label("resource", ("federatedjobs", "pods")),
)
POLLS = counter(
    "fedcore_operator_progress_polls_total",
    "Polls of coordinators for their progress",
    Label("result", ("ok", "timeout", "refused", "invalid")),
)
EVENTS = counter(
    "fedcore_operator_events_total", "Events posted", Label("type", ("Normal", "Warning"))
)

JOBS = gauge("fedcore_operator_jobs", "Jobs by phase", Label("namespace"), Label("phase", PHASES))
JOBS_FINISHED = counter(
    "fedcore_operator_jobs_finished_total",
    "Jobs that ended while this process was the leader",
    _RESULT,
    Label("reason", REASONS, initial=()),
)
"""`OperatorCounters` creates the initial series, since each reason goes with only one result."""
JOB_DURATION = histogram(
    "fedcore_operator_job_duration_seconds",
    "Time from the start of a job to its end, including the wait for the last scrape",
    (10, 30, 60, 120, 300, 600, 1800, 3600, 7200, 14400, 43200, 86400),
    _RESULT,
)
TIME_TO_FIRST_ROUND = histogram(
    "fedcore_operator_job_time_to_first_round_seconds",
    (
        "Time from the creation of a job to its first quorum, when round 1 opens; only jobs that "
        "were never suspended"
    ),
    (1, 2.5, 5, 10, 20, 30, 60, 120, 300, 600),
)
JOB_INFO = gauge("fedcore_operator_job_info", "Constant 1", *_JOB, Label("task"), Label("workload"))
JOB_PHASE = gauge(
    "fedcore_operator_job_phase", "1 for the job's phase, else 0", *_JOB, Label("phase", PHASES)
)
JOB_FINISHED = gauge(
    "fedcore_operator_job_finished",
    "1 for the reason for which the job ended; absent before",
    *_JOB,
    Label("reason", REASONS),
)
JOB_STALLED = gauge(
    "fedcore_operator_job_stalled",
    "1 for the reason for which the job's spec is refused; absent otherwise",
    *_JOB,
    Label("reason"),
)
JOB_CURRENT_ROUND = gauge("fedcore_operator_job_current_round", "Current round of the job", *_JOB)
JOB_TARGET_ROUNDS = gauge(
    "fedcore_operator_job_target_rounds", "Rounds that the job will train", *_JOB
)
JOB_DESIRED_WORKERS = gauge(
    "fedcore_operator_job_desired_workers", "Workers that the job declares", *_JOB
)
JOB_READY_WORKERS = gauge("fedcore_operator_job_ready_workers", "Workers whose pod is ready", *_JOB)
JOB_REQUIRED_WORKERS = gauge(
    "fedcore_operator_job_required_workers", "Workers required for a quorum", *_JOB
)
JOB_QUORUM_MET = gauge(
    "fedcore_operator_job_quorum_met", "1 while the condition QuorumMet is True, else 0", *_JOB
)
JOB_ACCURACY = gauge(
    "fedcore_operator_job_accuracy_ratio",
    "Latest accuracy of the global model; absent before the first evaluation",
    *_JOB,
)
JOB_LOSS = gauge(
    "fedcore_operator_job_loss",
    "Latest loss of the global model; absent before the first evaluation",
    *_JOB,
)
JOB_MAIN_METRIC = gauge(
    "fedcore_operator_job_main_metric",
    "Latest value of the job's main metric; absent before the first evaluation",
    *_JOB,
    Label("metric"),
)
JOB_BEST_METRIC = gauge(
    "fedcore_operator_job_best_metric",
    "Best value of the main metric so far",
    *_JOB,
    Label("metric"),
)
JOB_BEST_ROUND = gauge(
    "fedcore_operator_job_best_round",
    "Round of the global model with the best value of the main metric",
    *_JOB,
)
JOB_START = gauge(
    "fedcore_operator_job_start_timestamp_seconds", "Start of the job, Unix time; 0 before", *_JOB
)
JOB_COMPLETION = gauge(
    "fedcore_operator_job_completion_timestamp_seconds",
    "End of the job, Unix time; 0 before",
    *_JOB,
)
JOB_PROGRESS = gauge(
    "fedcore_operator_job_progress_timestamp_seconds",
    "Last successful poll of the coordinator, Unix time; 0 before",
    *_JOB,
)
JOB_PODS = gauge(
    "fedcore_operator_job_pods",
    "Pods of the job",
    *_JOB,
    _ROLE,
    Label("phase", POD_PHASES),
)
JOB_RESTARTS = counter(
    "fedcore_operator_job_restarts_total", "Restarts of the job's pods after failures", *_JOB, _ROLE
)
JOB_DISRUPTIONS = counter(
    "fedcore_operator_job_disruptions_total",
    "Pods lost to evictions, deletions or node failures; these do not count as restarts",
    *_JOB,
    _ROLE,
)

COUNTED = (
    BUILD_INFO,
    RECONCILE_DURATION,
    RECONCILE_ERRORS,
    QUEUE_WAIT,
    KUBE_REQUESTS,
    KUBE_DURATION,
    WATCH_LAST_EVENT,
    POLLS,
    EVENTS,
    JOBS_FINISHED,
    JOB_DURATION,
    TIME_TO_FIRST_ROUND,
)
"""Recorded when something happens."""
PER_JOB = (
    JOB_INFO,
    JOB_PHASE,
    JOB_FINISHED,
    JOB_CURRENT_ROUND,
    JOB_TARGET_ROUNDS,
    JOB_DESIRED_WORKERS,
    JOB_READY_WORKERS,
    JOB_REQUIRED_WORKERS,
    JOB_QUORUM_MET,
    JOB_ACCURACY,
    JOB_LOSS,
    JOB_START,
    JOB_COMPLETION,
    JOB_PROGRESS,
    JOB_PODS,
    JOB_MAIN_METRIC,
    JOB_BEST_METRIC,
    JOB_BEST_ROUND,
    JOB_STALLED,
    JOB_RESTARTS,
    JOB_DISRUPTIONS,
)
"""One series for each job, as long as it exists."""
COMPUTED = (QUEUE_DEPTH, LEADER, MISSED_EVENTS, JOBS, *PER_JOB)
"""Computed from the operator's state at each scrape."""
CATALOGUE = (*COUNTED, *COMPUTED)
