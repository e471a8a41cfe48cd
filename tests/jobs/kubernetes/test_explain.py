"""What `kubectl fedjob why` says, reason by reason; and that no reason of the operator is without
words.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from fedcore.client.exit_status import ExitReason, after_fault
from fedcore.jobs.kubernetes.explain_pods import named
from fedcore.jobs.kubernetes.pods import IMAGE_PULL_FAILED
from fedcore.jobs.kubernetes.status_summary import summarize_status
from fedcore.protocol.errors import RpcFaultError
from fedcore.protocol.messages import FaultCode
from fedcore.protocol.reasons import EXIT_CODE, EndReason
from fedcore.reporting.views.durations import span
from fedcore.reporting.views.explanations import CONDITIONS, ENDS, EXIT_CODES, EXITS, WAITS
from fedcore.supervision.restart_backoff import NON_RETRYABLE_EXIT_CODE
from fedcore_operator.api.conditions import ConditionType, Reason
from fedcore_operator.controller.api_responses import ApiStatus, dry_run_result
from fedcore_operator.controller.exit_causes import DISRUPTION_REASONS, OWN_LIMITS
from fedcore_operator.controller.pending_pods import IMAGE_PULL_ERRORS
from support.fedjob_objects import (
    NOW,
    VALID,
    ago,
    ended,
    event,
    job,
    last_exit,
    later,
    pod,
    running,
    snapshot,
    unschedulable,
    up,
    waiting,
    why,
)

ROOT = Path(__file__).parents[3]


def told(raw, pods=(), events=()):
    return why(snapshot(raw, pods, events), NOW)


def failed(reason, message="it is so", **status):
    return job(
        VALID,
        ("Failed", "True", reason, message),
        phase="Failed",
        startTime=ago(300),
        completionTime=ago(120),
        **status,
    )


def accepted(status, reason, message="spec.workers.template: no"):
    return job(("Accepted", status, reason, message), phase="Pending")


# -- no reason without words -----------------------------------------------------------------------


@pytest.mark.parametrize("reason", EndReason)
def test_every_end_has_words(reason):
    text = told(failed(reason))
    assert ENDS[reason].say in text
    assert f"({reason})" in text
    assert "It is so." in text or "it is so" in text
    assert ("What to do: " in text) == bool(ENDS[reason].do)
    assert EXIT_CODE[reason] == 0 or ENDS[reason].do, (
        "who is told that it failed wants to know what to do"
    )


def test_it_says_how_to_continue_and_why_a_job_does_not():
    assert "then continue the job with `kubectl fedjob resume mnist -n " in told(
        failed("QuorumLost", checkpointClaim="c")
    )
    assert "then delete the job and apply it again" in told(
        failed("QuorumLost", checkpointClaim="")
    )
    done = job(
        ("Accepted", "False", "CannotContinue", "no"),
        ("Complete", "True", "Completed", "5 rounds"),
        checkpointClaim="c",
    )
    done["status"]["conditions"][0]["observedGeneration"] = 99
    for words in ("on the claim c;", "--rounds N", "It does not continue (CannotContinue): no"):
        assert words in told(done)


@pytest.mark.parametrize("reason", EndReason)
def test_no_advice_is_given_twice(reason):
    for cause in EXITS:
        text = told(
            failed(reason, workerIndexes=[{"index": 0, "lastExit": last_exit(cause, 1)}])
        ).lower()
        assert text.count("read the workers' logs") <= 1
        assert text.count("read the coordinator's log") <= 1


@pytest.mark.parametrize(
    ("workers", "stateful", "warns"),
    [
        pytest.param({}, 4, True, id="state in the pods"),
        pytest.param({}, 0, False, id="no state"),
        pytest.param({"stateClaimTemplate": {}}, 4, False, id="new claims"),
        pytest.param({"stateClaimName": "a"}, 4, False, id="existing claims"),
        pytest.param({"sites": [{"name": "a", "indexes": "0-3"}]}, 4, False, id="only sites"),
        pytest.param({"sites": [{"name": "a", "indexes": "0-2"}]}, 4, True, id="sites and a pod"),
    ],
)
@pytest.mark.parametrize(
    "end", [("Failed", "True", "TaskFailed", ""), ("Complete", "True", "Completed", "2 rounds")]
)
def test_it_warns_if_continuing_would_lose_the_client_state(end, workers, stateful, warns):
    result = {"reason": end[2], "rounds": 2, "workersWithState": stateful}
    text = told(job(VALID, end, spec={"workers": workers}, checkpointClaim="c", result=result))
    assert ("workers.stateClaimTemplate" in text.partition("What to do")[0]) is warns


def test_a_lost_client_state_is_named_at_the_end():
    raw = job(
        VALID,
        ("Complete", "True", "Completed", "5 rounds"),
        result={"reason": "Completed", "rounds": 5, "workersLostState": 2},
    )
    assert "2 workers lost the client state" in told(raw)
    assert "2 workers lost the client state" in summarize_status(snapshot(raw), NOW).message


def test_no_end_is_explained_that_there_is_not():
    assert set(ENDS) == set(EndReason) == set(EXIT_CODE)


@pytest.mark.parametrize("reason", Reason)
def test_every_reason_of_a_condition_has_words(reason):
    shown = {
        Reason.VALID: running(),
        Reason.VALID_NOT_DRY_RUN: running(),
        Reason.RESUMED: running(("Suspended", "False", reason, "")),
        Reason.ADMITTED: running(("Queued", "False", reason, "")),
        Reason.READY: running(),
        Reason.ENOUGH: running(),
        Reason.FINISHED: failed("QuorumLost"),
        Reason.SUSPENDED: job(
            VALID, ("Suspended", "True", reason, "pods are deleted"), spec={"suspend": True}
        ),
    }
    refused = {
        Reason.INVALID_JOB,
        Reason.INVALID_POD_TEMPLATE,
        Reason.JOB_FORBIDDEN,
        Reason.POD_FORBIDDEN,
        Reason.NAME_CONFLICT,
    }
    refused |= {Reason.NO_STORAGE_CLASS, Reason.NO_GANG_SCHEDULER}
    about = (
        ConditionType.QUORUM_MET
        if reason in {Reason.BELOW_QUORUM, Reason.NOT_STARTED, Reason.COORDINATOR_UNREACHABLE}
        else None
    )
    if reason in refused:
        text = told(accepted("False", reason))
        assert "What to do: " in text
    elif reason in shown:
        text = told(shown[reason])
    else:
        text = told(running((about or "CoordinatorReady", "False", reason, "it is so")))
    assert text
    if reason not in shown or reason is Reason.SUSPENDED:
        say = CONDITIONS[reason].say
        assert say in text or say[0].upper() + say[1:] in text


def test_no_reason_is_explained_that_there_is_not():
    assert set(CONDITIONS) == set(Reason)


@pytest.mark.parametrize("code", [200, 400, 403, 409, 422, 500])
def test_every_verdict_of_a_dry_run_has_words(code):
    found = dry_run_result(ApiStatus(code, "no"))
    assert found is None or CONDITIONS[found.reason].say


OTHERS = [
    "BucketUnavailable",
    "Init:Error",
    "Init:OOMKilled",
    "UnexpectedAdmissionError",
    "OOMKilled",
    "Error",
    "Deleted",
    "Failed",
]


@pytest.mark.parametrize("word", [*ExitReason, *sorted(DISRUPTION_REASONS), *OWN_LIMITS, *OTHERS])
def test_every_end_of_an_attempt_has_words(word):
    entries = [
        {"index": 2, "attempt": 2, "restarts": 1, "lastExit": last_exit(word, 1, "so it was")}
    ]
    text = told(running(workers={"restarts": 1}, workerIndexes=entries))
    assert f"worker-2 {EXITS[word].say} ({word}, exit code 1: failure) 40 s ago" in text
    assert ("40 s ago: so it was." in text) == (word != "Deleted"), (
        "a pod's log does not say why it was deleted"
    )


def test_who_was_refused_is_told_what_makes_a_new_secret():
    """Such an end is not retried, so no next attempt brings a new token or certificate."""
    end = after_fault(RpcFaultError(FaultCode.UNAUTHORIZED, "unauthorized: no"))
    assert end.exit_code == NON_RETRYABLE_EXIT_CODE
    entries = [
        {"index": 2, "attempt": 1, "lastExit": last_exit(end.reason, end.exit_code, end.message)}
    ]
    text = told(failed("NonRetryableExit", workerIndexes=entries))
    assert "worker-2 was rejected by the coordinator" in text
    assert (
        "The job's Secret or its certificate authority has changed; delete the job and apply it "
        "again to create new ones" in text
    )
    assert "next attempt" not in text


@pytest.mark.parametrize("reason", sorted(IMAGE_PULL_ERRORS))
def test_every_word_of_the_kubelet_for_an_image_is_one_reason(reason):
    text = told(
        running(workers={"ready": 3}), [waiting(1, reason=reason, message="no such manifest")]
    )
    assert (
        f"worker-1 is waiting: {WAITS[IMAGE_PULL_FAILED].say} ({IMAGE_PULL_FAILED}): no such "
        "manifest" in text
    )


def test_events_of_the_operator_are_all_known():
    """An event is shown by the status that it goes with, or needs words of its own: a new one has
    to be thought of here.
    """
    source = (ROOT / "operator/fedcore_operator/controller/events.py").read_text("utf-8")
    posted = set(re.findall(r'Event\(\s*"\w+",\s*"(\w+)"', source))
    by_status = {
        "NotAccepted",
        "Suspended",
        "Resumed",
        "Started",
        "CoordinatorRestarted",
        "WorkerRestarted",
        "WorkerDisrupted",
    }
    by_status |= {
        "PodCreateFailed",
        "WorkerGaveUp",
        "BelowQuorum",
        "QuorumRegained",
        "RoundCompleted",
        "Continued",
    }
    by_status |= {"ModelDelivered", "ModelNotDelivered", "Queued", "Admitted"}
    assert posted - by_status == {"RestartedFromRoundOne"}


@pytest.mark.parametrize("code", sorted(EXIT_CODES))
def test_exit_codes_have_words(code):
    entries = [{"index": 0, "attempt": 2, "restarts": 1, "lastExit": last_exit("Error", code)}]
    assert f"exit code {code}: {EXIT_CODES[code]}" in told(running(workerIndexes=entries))


# -- what is said when -----------------------------------------------------------------------------

IMAGE = [
    waiting(index, reason="ImagePullBackOff", message='Back-off pulling image "x:typo"')
    for index in (0, 1)
]


@pytest.mark.parametrize(
    ("raw", "pods", "events", "words"),
    [
        pytest.param(
            job(metadata={"creationTimestamp": ago(5)}),
            [],
            [],
            ["applied 5 s ago", "not processed it yet"],
            id="just applied",
        ),
        pytest.param(
            job(),
            [],
            [],
            ["applied 100 s ago", "What to do", "component=operator"],
            id="no operator",
        ),
        pytest.param(
            job(metadata={"deletionTimestamp": ago(1)}), [], [], ["is being deleted"], id="deleted"
        ),
        pytest.param(
            running(("Accepted", "False", "InvalidJob", "spec.workers.data.1: twice at /data")),
            [up()],
            [],
            [
                "Job mnist is running: ",
                "change is not accepted (InvalidJob)",
                "previous settings: spec.workers.data.1",
            ],
            id="a change of a running job is not accepted",
        ),
        pytest.param(
            accepted("False", "InvalidJob"),
            [],
            [],
            ["is not accepted", "spec.workers.template: no"],
            id="not accepted",
        ),
        pytest.param(
            running(
                ("QuorumMet", "False", "BelowQuorum", "2 of 4 workers are ready"),
                phase="Degraded",
                workers={"ready": 2},
            )
            | {
                "spec": {
                    "rounds": 20,
                    "workers": {"replicas": 4},
                    "quorum": {"lossGracePeriodSeconds": 100},
                }
            },
            [up(), up(2), up(3), *IMAGE],
            [],
            [
                "without a quorum: 2 of 4 workers are ready, 3 are required",
                "worker-0 and worker-1 are waiting: the image cannot be",
            ],
            id="image typo",
        ),
        pytest.param(
            running(phase="Starting", quorumFirstMetTime=None, workers={"ready": 0}),
            [
                up(),
                unschedulable(3, message="0/3 nodes are available: 3 Insufficient nvidia.com/gpu."),
            ],
            [],
            [
                "is starting",
                "no node can run the pod (Unschedulable)",
                "Insufficient nvidia.com/gpu",
                "Free resources on the nodes",
            ],
            id="no node",
        ),
        pytest.param(
            running(quorumFirstMetTime=None),
            [up(), pod(1)],
            [event("FailedMount", "no claim x", about="Pod/mnist-worker-1-1")],
            ["worker-1 is waiting: a volume cannot be mounted (FailedMount)", "no claim x"],
            id="the reason is in the pod's events",
        ),
        pytest.param(
            running(
                (
                    "QuorumMet",
                    "False",
                    "BelowQuorum",
                    "1 worker is pending (worker-2: the API server refused it: exceeded quota)",
                ),
                quorum={"podRefusal": "exceeded quota: pods"},
            ),
            [up()],
            [],
            ["The API server rejects pods", "exceeded quota", "kubectl describe quota -n ns"],
            id="quota",
        ),
        pytest.param(
            running(quorumFirstMetTime=None),
            [up(2)],
            [],
            ["If 3 workers are not ready within 29 min, it fails with StartupDeadlineExceeded"],
            id="startup deadline",
        ),
        pytest.param(
            running(quorumFirstMetTime=None, spec={"startupDeadlineSeconds": 0}),
            [],
            [],
            ["time limit (startupDeadlineSeconds: 0)"],
            id="no deadline",
        ),
        pytest.param(
            running(
                quorum={"required": 3, "lostSince": ago(60)},
                spec={"quorum": {"lossGracePeriodSeconds": 100}},
            ),
            [],
            [],
            ["If they do not return within 40 s, it fails with QuorumLost"],
            id="loss clock",
        ),
        pytest.param(
            running(
                quorum={"required": 3, "lostSince": ago(60)},
                spec={"quorum": {"lossGracePeriodSeconds": 0}},
            ),
            [],
            [],
            ["limit (quorum.lossGracePeriodSeconds: 0)"],
            id="no loss clock",
        ),
        pytest.param(
            running(spec={"activeDeadlineSeconds": 3660}),
            [],
            [],
            ["another 1 h (activeDeadlineSeconds)"],
            id="deadline",
        ),
        pytest.param(
            running(
                progress={
                    "round": 7,
                    "accepted": 2,
                    "accuracy": "0.93",
                    "late": 3,
                    "observedTime": ago(90),
                }
            ),
            [up()],
            [],
            ["Round 7 of 20 has 2 updates (3 required)", "this 90 s ago", "3 updates arrived late"],
            id="a silent coordinator",
        ),
        pytest.param(
            running(
                workers={"restarts": 3, "disruptions": 1},
                workerIndexes=[
                    {
                        "index": 1,
                        "attempt": 3,
                        "restarts": 2,
                        "notBefore": later(8),
                        "lastExit": last_exit("OOMKilled", 137),
                    },
                    {
                        "index": 2,
                        "attempt": 2,
                        "restarts": 1,
                        "lastExit": last_exit("OOMKilled", 137),
                    },
                    {"index": 3, "attempt": 2, "disruptions": 1, "lastExit": last_exit("Evicted")},
                ],
            ),
            [up(), up(2, 2), up(3, 2)],
            [],
            [
                (
                    "Workers were restarted 3 times (limit: 3 each), pods were disrupted once (no "
                    "limit)"
                ),
                "Next restart: worker-1 in 8 s",
                (
                    "worker-1 and worker-2 ran out of memory (OOMKilled, exit code 137: killed "
                    "(SIGKILL)"
                ),
                "worker-3 was evicted because its node",
                "Raise the memory limit",
            ],
            id="restarts and disruptions",
        ),
        pytest.param(
            failed(
                "QuorumUnreachable",
                "3 of 4 workers are required and 2 are given up: worker-0, worker-1",
            )
            | {"spec": {"rounds": 20, "workers": {"replicas": 4, "maxRestartsPerWorker": 0}}},
            [ended(0)],
            [],
            [
                "Job mnist failed 2 min ago after 0 of 20 rounds",
                "logs mnist -n ns --role worker",
                "3 of 4 workers are required",
            ],
            id="out of reach",
        ),
        pytest.param(
            failed("StartupDeadlineExceeded", "0 of 2 required workers after 20 s"),
            [],
            [
                event(
                    "Failed", 'Failed to pull image "x:tpyo"', about="Pod/mnist-worker-0-1", at=9
                ),
                event("Failed", 'Failed to pull image "x:typo"', about="Pod/mnist-worker-0-1"),
                event("Failed", "Error: ErrImagePull", about="Pod/mnist-worker-0-1", at=4),
                event("Unhealthy", "Readiness probe failed", about="Pod/mnist-worker-1-1"),
                event("Failed", "of another job", about="Pod/mnist2-worker-0-1"),
            ],
            ['Last warning about mnist-worker-0-1 (Failed): Failed to pull image "x:typo"'],
            id="what pods waited for that are gone",
        ),
        pytest.param(
            failed(
                "CoordinatorFailed",
                coordinator={
                    "restarts": 3,
                    "attempt": 4,
                    "lastExit": last_exit("Error", 1, "no space"),
                },
            ),
            [],
            [],
            [
                "The coordinator was restarted 3 times",
                "The coordinator failed (Error, exit code 1: failure) 40 s ago",
            ],
            id="the coordinator's budget",
        ),
        pytest.param(
            running(
                ending={
                    "reason": "DeadlineExceeded",
                    "message": "the job has run for 15 s",
                    "since": ago(2),
                }
            ),
            [],
            [],
            ["Job mnist is being stopped: the job ran longer than activeDeadlineSeconds"],
            id="asked to end",
        ),
        pytest.param(
            running(coordinator={"disruptions": 1, "attempt": 2}),
            [up(attempt=2)],
            [event("RestartedFromRoundOne", "attempt 1 ended")],
            ["started again at round 1", "ephemeral"],
            id="begun again",
        ),
        pytest.param(
            job(
                ("Accepted", "False", "Finished", "the job has ended"),
                ("Failed", "True", "QuorumLost", "m"),
            ),
            [],
            [],
            ["It has been changed since: the job has ended"],
            id="changed after its end",
        ),
        pytest.param(
            job(
                VALID,
                ("Complete", "True", "Completed", "20 rounds, accuracy 0.97"),
                startTime=ago(400),
                completionTime=ago(100),
            ),
            [],
            [],
            ["Job mnist completed 100 s ago: 20 rounds, accuracy 0.97 in 5 min."],
            id="complete",
        ),
    ],
)
def test_what_is_said(raw, pods, events, words):
    text = told(raw, pods, events)
    for word in words:
        assert word in text, text
    assert "{" not in text
    assert ".." not in text
    assert "None" not in text


@pytest.mark.parametrize(
    ("placed", "said"),
    [
        pytest.param(2, True, id="below the quorum"),
        pytest.param(3, False, id="a quorum fits"),
        pytest.param(0, False, id="nothing is held"),
    ],
)
def test_it_says_that_a_job_holds_resources_in_vain(placed, said):
    pods = [up(index) if index < placed else unschedulable(index) for index in range(4)]
    text = told(running(phase="Starting", quorumFirstMetTime=None), [up(), *pods])
    assert (f"It holds the resources of {placed} workers and cannot start" in text) is said
    assert ("jobs.gangScheduler" in text) is said


def test_a_queued_job_has_no_deadline_and_may_lack_its_scheduler():
    raw = job(
        VALID,
        ("Queued", "True", "Queued", "3 Insufficient nvidia.com/gpu"),
        phase="Queued",
        startTime=ago(90),
        gangScheduler="gang",
    )
    raw["status"]["conditions"][1]["lastTransitionTime"] = ago(90)
    text = told(raw, [unschedulable(index) for index in range(4)])
    assert text.startswith("Job mnist has been queued for 90 s: ")
    assert "Insufficient nvidia.com/gpu" in text
    assert "StartupDeadlineExceeded" not in text
    assert "scheduler gang is running" not in text
    assert "scheduler gang is running" in told(
        raw, [{**pod(index), "spec": {}} for index in range(4)]
    )


def test_a_complete_job_leaves_nothing_to_do():
    entries = [{"index": 1, "attempt": 2, "restarts": 1, "lastExit": last_exit("OOMKilled", 137)}]
    raw = job(
        VALID,
        ("Complete", "True", "Completed", "20 rounds"),
        workers={"restarts": 1},
        workerIndexes=entries,
    )
    text = told(raw)
    assert "restarted once" in text
    assert "What to do" not in text


def test_a_reason_it_does_not_know_is_said_as_it_is():
    assert "BrandNew" in told(failed("BrandNew", "of a later version"))
    assert "BrandNew. Of a later version" in told(
        accepted("False", "BrandNew", "of a later version")
    )
    entries = [{"index": 1, "attempt": 2, "restarts": 1, "lastExit": last_exit("BrandNew", 99)}]
    assert "worker-1 ended (BrandNew, exit code 99)" in told(running(workerIndexes=entries))


def test_pods_of_an_earlier_job_of_that_name_are_not_looked_at():
    assert "wait" not in told(
        running(),
        [
            {**one, "metadata": {**one["metadata"], "ownerReferences": [{"uid": "other"}]}}
            for one in IMAGE
        ],
    )


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (0, "0 s"),
        (119, "119 s"),
        (120, "2 min"),
        (330, "5 min 30 s"),
        (3600, "1 h"),
        (5400, "1 h 30 min"),
        (90000, "1 d 1 h"),
        (10**6, "11 d"),
    ],
)
def test_spans(seconds, text):
    assert span(seconds) == text


def test_many_names_are_counted():
    assert named(["a"]) == "a"
    assert named(["a", "b", "c"]) == "a, b and c"
    assert named([f"w{i}" for i in range(9)]) == "w0, w1, w2, w3 and 5 more"


def test_it_names_who_the_coordinator_is_waiting_for():
    missing = [{"workers": "bank, clinic", "reason": "each is waiting for approval at the site"}]
    sentence = "Missing bank, clinic: each is waiting for approval at the site"
    assert f"{sentence}." in told(
        job(VALID, phase="Starting", startTime=ago(300), progress={"missing": missing})
    )
    for message in ("quorum lost", f"quorum lost. {sentence}"):
        assert (
            told(failed("QuorumLost", message, progress={"missing": missing})).count(sentence) == 1
        )
    assert sentence not in told(failed("CheckpointFailed", progress={"missing": missing}))


@pytest.mark.parametrize(
    ("delivery", "words"),
    [
        ({}, "A site gets it when it returns"),
        ({"serving": ["bank"]}, "It is being delivered to bank"),
        ({"lastFailure": "its pod was deleted"}, "The last attempt failed: its pod was deleted"),
        ({"obstacle": "the job is suspended"}, "It cannot be delivered: the job is suspended"),
    ],
)
def test_it_names_the_sites_that_lack_the_final_model(delivery, words):
    complete = ("Complete", "True", "Completed", "20 rounds")
    text = " ".join(
        told(
            job(
                VALID,
                complete,
                delivery={"sites": ["bank", "clinic"], "firstAttempt": 2, **delivery},
            )
        ).split()
    )
    assert "The final model or the report has not reached bank and clinic" in text
    assert words in text
