"""How jobs end, or do not begin: the condition, the event, and ``kubectl fedjob`` that says it in
words.

All jobs are applied at once, in one namespace, and end beside each other.
"""

from datetime import UTC, datetime

import pytest

from fedcore.reporting.views.explanations import AdvisedCommand
from fedcore.spec.status import HEARTBEAT_SECONDS
from support.advice import advised
from support.waiting import eventually
from tests.cluster.errors import ClusterError
from tests.e2e.fedjob import Fedjob
from tests.e2e.jobs import ENDLESS_ROUNDS, apply_job, apply_slow_job

pytestmark = pytest.mark.e2e

FAILS = {
    "spec": {
        "containers": [
            {"name": "worker", "command": ["sh", "-c", "echo it does not work >&2; exit 1"]}
        ]
    }
}
COORDINATOR_FAILS = {
    "spec": {
        "containers": [{"name": "coordinator", "command": ["sh", "-c", "echo no luck >&2; exit 1"]}]
    }
}
ONCE = '[ "$FEDCORE_ATTEMPT" = 1 ] && exec fedcore worker; exec sleep 600'
"""A worker whose later attempts never come: quorum is lost, and nobody is given up."""
GOOD_ROUNDS = 5
NOWHERE = "localhost/nowhere/nothing:typo"
NOT_PULLED = "worker-0 and worker-1 cannot pull the image"
FILL = (
    "import pathlib, time; pathlib.Path('/tmp/cache').write_bytes(bytes(2_000_000)); "
    "time.sleep(600)"
)
OVERFILLS = {
    "spec": {
        "containers": [{"name": "worker", "command": ["python", "-c", FILL]}],
        "volumes": [{"name": "tmp", "emptyDir": {"sizeLimit": "1Mi"}}],
    }
}
STORE = {
    "AWS_ENDPOINT_URL": "http://kubernetes.default.svc:9000",
    "AWS_ACCESS_KEY_ID": "id",
    "AWS_SECRET_ACCESS_KEY": "key",
}
"""An address in the cluster that the job's network policy does not allow."""
BLOCKED = {
    "checkpoint": {"url": "s3://bucket/run"},
    "template": {
        "spec": {
            "containers": [
                {
                    "name": "coordinator",
                    "env": [{"name": name, "value": value} for name, value in STORE.items()],
                }
            ]
        }
    },
}
SOON = {"restartBackoffSeconds": 1}


@pytest.fixture(scope="module")
def namespace(cluster):
    with cluster.namespace() as name:
        yield name


@pytest.fixture(scope="module")
def fedjob(cluster, namespace, tmp_path_factory):
    return Fedjob.installed(cluster, namespace, tmp_path_factory.mktemp("bin"))


@pytest.fixture(scope="module")
def watchers():
    return {}


@pytest.fixture(scope="module")
def jobs(operator, cluster, namespace, fedjob, watchers, numpy_worker_image):
    two = {"replicas": 2}
    restricted = {
        "image": numpy_worker_image,
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
    }
    fails = ["python", "-c", "import sys; sys.exit('s3: access denied')"]
    fetch = {
        "name": "fetch",
        "command": fails,
        "terminationMessagePolicy": "FallbackToLogsOnError",
        **restricted,
    }
    # As a service mesh adds them: first in the pod, and for as long as it lives.
    goes_on = ["sh", "-c", "echo proxy; trap exit TERM; while :; do sleep 1; done"]
    proxy = {"name": "a-proxy", "restartPolicy": "Always", "command": goes_on, **restricted}
    applied = [
        apply_slow_job(
            cluster,
            namespace,
            "lost",
            {
                "workers": two,
                "rounds": ENDLESS_ROUNDS,
                "quorum": {"percent": 100, "lossGracePeriodSeconds": 5},
            },
            command=["sh", "-c", ONCE],
        ),
        apply_slow_job(
            cluster,
            namespace,
            "good",
            {"workers": two, "rounds": GOOD_ROUNDS},
            pod={"initContainers": [proxy]},
            hold=2,
        ),
        apply_slow_job(
            cluster,
            namespace,
            "late",
            {"workers": two, "rounds": ENDLESS_ROUNDS, "activeDeadlineSeconds": 15},
        ),
        apply_job(
            cluster,
            namespace,
            "spent",
            {
                "workers": two | {"template": FAILS, "maxRestartsPerWorker": 1},
                "failurePolicy": SOON,
            },
        ),
        apply_job(
            cluster,
            namespace,
            "headless",
            {
                "workers": two,
                "coordinator": {"template": COORDINATOR_FAILS, "maxRestarts": 1},
                "failurePolicy": SOON,
            },
        ),
        apply_job(
            cluster,
            namespace,
            "fetch",
            {
                "workers": two
                | {"template": {"spec": {"initContainers": [fetch]}}, "maxRestartsPerWorker": 1},
                "failurePolicy": SOON,
            },
        ),
        apply_job(
            cluster,
            namespace,
            "absent",
            {"task": {"entrypoint": "no_such_module:task"}, "workers": two},
        ),
        apply_job(
            cluster,
            namespace,
            "typo",
            {"workers": two | {"image": NOWHERE}, "startupDeadlineSeconds": 0},
        ),
        apply_job(
            cluster,
            namespace,
            "stuck",
            {"workers": two | {"image": NOWHERE}, "startupDeadlineSeconds": 0},
        ),
        apply_job(
            cluster,
            namespace,
            "homeless",
            {
                "workers": two,
                "coordinator": {"template": {"spec": {"nodeSelector": {"no": "such-node"}}}},
            },
        ),
        apply_job(
            cluster,
            namespace,
            "wrong",
            {
                "workers": two
                | {"template": {"spec": {"containers": [{"name": "worker", "resorces": {}}]}}}
            },
        ),
        apply_job(
            cluster, namespace, "blocked", {"workers": {"replicas": 1}, "coordinator": BLOCKED}
        ),
        apply_job(
            cluster,
            namespace,
            "full",
            {"workers": {"replicas": 1, "template": OVERFILLS, "maxRestartsPerWorker": 0}},
        ),
        apply_job(
            cluster,
            namespace,
            "forbidden",
            {"workers": two | {"template": {"spec": {"hostNetwork": True}}}},
        ),
    ]
    by_name = {job.name: job for job in applied}
    for name in ("good", "spent"):
        watchers[name] = fedjob.start("watch", name, "--timeout=10m")
    by_name["lost"].wait_quorum()
    by_name["lost"].delete_pod("worker-1-1")
    # The operator polls for progress, so on a busy machine it could miss every round of a job that
    # is not held.
    by_name["good"].wait(
        "a closed round",
        lambda status: status.progress is not None and status.progress.recent_rounds,
    )
    by_name["good"].release()
    # The deadline comes only when the kubelet has tried to pull: before that, nobody can know the
    # cause.
    eventually(lambda: NOT_PULLED in fedjob("why", "typo"), "a failed pull")
    by_name["typo"].patch({"startupDeadlineSeconds": 1})
    yield by_name
    for process in watchers.values():
        with process:
            process.kill()


@pytest.mark.parametrize(
    ("name", "reason", "message", "words"),
    [
        (
            "lost",
            "QuorumLost",
            "quorum lost for ",
            ["there were too few workers for longer than quorum.lossGracePeriodSeconds"],
        ),
        (
            "late",
            "DeadlineExceeded",
            "15 s",
            ["ran longer than activeDeadlineSeconds", "Increase activeDeadlineSeconds"],
        ),
        (
            "spent",
            "QuorumUnreachable",
            "2 workers",
            ["not be restarted again", "maxRestartsPerWorker is 1", "failed (Error"],
        ),
        (
            "headless",
            "CoordinatorFailed",
            "no luck",
            ["more often than coordinator.maxRestarts allows", "fedjob logs headless "],
        ),
        (
            "fetch",
            "QuorumUnreachable",
            "init container fetch ended with exit code 1: s3: access denied",
            ["in an init container"],
        ),
        (
            "absent",
            "NonRetryableExit",
            "no_such_module",
            ["Correct task.entrypoint", "found an invalid entrypoint"],
        ),
        (
            "typo",
            "StartupDeadlineExceeded",
            "0 of 2",
            ["too few workers were ready within startupDeadlineSeconds", NOWHERE],
        ),
    ],
    ids=lambda value: value if isinstance(value, str) and value.islower() else "",
)
def test_a_job_fails_and_says_why(jobs, operator, fedjob, namespace, name, reason, message, words):
    job = jobs[name]
    assert job.wait_end() == reason, operator.log()
    status, condition_reason, said = job.condition("Failed")
    assert (status, condition_reason) == ("True", reason)
    assert message in said
    assert message in job.wait_event(reason)
    assert job.status().phase == "Failed"
    told = fedjob("why", name)
    assert told.startswith(f"Job {name} failed ")
    assert f"({reason})" in told
    assert "What to do: " in told
    for word in words:
        assert word in told, told
    assert "it does not work" not in told  # a worker's log may contain data


@pytest.mark.parametrize(
    ("name", "reason", "message", "words"),
    [
        ("wrong", "InvalidPodTemplate", "resorces", ["A pod template", "no need to delete it"]),
        (
            "forbidden",
            "PodForbidden",
            "hostNetwork",
            ["This namespace does not allow its pods", "host namespaces"],
        ),
    ],
    ids=lambda value: value if isinstance(value, str) and value.islower() else "",
)
def test_a_job_is_not_accepted_and_says_why(jobs, operator, fedjob, name, reason, message, words):
    job = jobs[name]
    job.wait("verdict", lambda status: status.conditions)
    status, condition_reason, said = job.condition("Accepted")
    assert (status, condition_reason) == ("False", reason), operator.log()
    assert message in said
    assert message in job.wait_event("NotAccepted")
    # While a busy machine holds up the operator, `why` rightly begins by saying so.
    job.wait("a fresh heartbeat", has_fresh_heartbeat)
    told = fedjob("why", name)
    assert told.startswith(f"Job {name} has not started. ")
    for word in (f"({reason})", message, *words):
        assert word in told, told


def has_fresh_heartbeat(status):
    age = datetime.now(UTC) - status.last_heartbeat_time
    return age.total_seconds() < HEARTBEAT_SECONDS / 2


def test_the_logs_that_why_advises_show_the_error(jobs, fedjob):
    jobs["spent"].wait_end()
    command = advised(fedjob("why", "spent"), AdvisedCommand.WORKER_LOGS)
    assert "it does not work" in fedjob.ended(fedjob.program(command))[0]
    jobs["headless"].wait_end()
    command = advised(fedjob("why", "headless"), AdvisedCommand.COORDINATOR_LOGS)
    assert "no luck" in fedjob.ended(fedjob.program(command))[0]


def test_a_waiting_job_says_why(jobs, fedjob):
    jobs["stuck"].wait(
        "image trouble",
        lambda status: any(problem.indexes == "0-1" for problem in status.problems),
    )
    eventually(lambda: NOT_PULLED in fedjob("why", "stuck"), "a failed pull")
    told = fedjob("why", "stuck")
    for words in (
        "Job stuck is starting",
        NOT_PULLED,
        NOWHERE,
        "without a time limit",
        "Correct workers.image",
    ):
        assert words in told, told
    jobs["homeless"].wait(
        "no node", lambda _: jobs["homeless"].condition("CoordinatorReady")[1] == "Unschedulable"
    )
    told = fedjob("why", "homeless")
    for words in (
        "The coordinator cannot be placed on any node (Unschedulable)",
        "didn't match Pod's node affinity/selector",
        "StartupDeadlineExceeded",
        "nodeSelector",
    ):
        assert words in told, told


def test_a_bucket_that_cannot_be_reached_is_named_with_the_remedy(jobs, fedjob):
    job = jobs["blocked"]
    job.wait("the bucket", lambda _: job.condition("CoordinatorReady")[1] == "BucketUnavailable")
    told = fedjob("why", "blocked")
    for words in (
        "s3://bucket/run is unavailable",
        "NetworkPolicy blocked-coordinator",
        "profiles.default.coordinator.egress",
    ):
        assert words in told, told


def test_watched_to_its_end_a_job_tells_its_rounds_and_its_outcome(jobs, fedjob, watchers):
    assert jobs["good"].wait_end() == "Completed"
    out, err = fedjob.ended(watchers["good"])
    lines = [line.split(" ", 1)[1] for line in err.splitlines()]
    assert lines[0] == f"run_started job=good workers=2 required=2 rounds={GOOD_ROUNDS}"
    assert [line for line in lines if line.startswith("round_closed round=")], lines
    assert lines[-1].startswith("run_finished phase=Succeeded reason=Completed")
    assert out.startswith(f"✔ Succeeded: {GOOD_ROUNDS} rounds in ")
    assert "\x1b" not in out + err
    told = fedjob("why", "good")
    assert told.startswith("Job good completed "), told
    assert "What to do" not in told
    assert fedjob("watch", "good").startswith("✔ Succeeded"), "one that has ended already"


def says(job, pod, word):
    """Whether a word is in a pod's log, if it has one yet."""
    try:
        return word in job.kubectl("logs", pod)
    except ClusterError:
        return False


def test_a_job_that_runs_is_reported_from_its_coordinator(jobs, fedjob, tmp_path):
    """One that never ends by itself; tests/e2e/test_faults.py reports those that have ended."""
    eventually(
        lambda: says(jobs["stuck"], "stuck-coordinator-1", "run_started"),
        "the coordinator's first event",
    )
    told = fedjob("report", "stuck", f"--run-dir={tmp_path / 'stuck'}")
    assert told.startswith("Running: 0 rounds "), told
    assert "It was still running at" in (tmp_path / "stuck/report.html").read_text()
    assert '"event":"run_started"' in (tmp_path / "stuck/events.jsonl").read_text()


def test_the_exit_code_of_watching_is_that_of_the_job(jobs, fedjob, watchers):
    jobs["spent"].wait_end()
    out, err = fedjob.ended(watchers["spent"], 3)
    assert "worker_gave_up worker=worker-" in err
    assert "run_finished phase=Failed reason=QuorumUnreachable" in err
    assert out.startswith("✖ Failed: QuorumUnreachable after 0 rounds")
    assert "kubectl fedjob why spent" in out


def test_logs_are_those_of_the_pods_each_line_with_its_name(jobs, fedjob):
    jobs["good"].wait_end()
    everyone = fedjob("logs", "good").splitlines()
    workers = [
        f"[good-worker-{index}-1{container}" for index in (0, 1) for container in ("", "/a-proxy")
    ]
    assert {line.split("]")[0] for line in everyone} == {"[good-coordinator-1", *workers}
    followed = fedjob("logs", "good", "--role=coordinator", "--follow")
    assert "run_finished" in followed
    assert all(line.startswith("[good-coordinator-1] ") for line in followed.splitlines())
    last_lines = fedjob("logs", "good", "--role=worker", "--index=1", "--tail=1").splitlines()
    assert sorted(line.split("]")[0] for line in last_lines) == workers[2:]
    jobs["spent"].wait_end()
    spent = next(one.index for one in jobs["spent"].status().worker_indexes if one.gave_up)
    which = ("logs", "spent", "--role=worker", f"--index={spent}")
    assert fedjob(*which, "--previous") == f"[spent-worker-{spent}-1] it does not work\n"
    assert fedjob(*which).splitlines() == [
        f"[spent-worker-{spent}-{attempt}] it does not work" for attempt in (1, 2)
    ]


@pytest.mark.parametrize(
    ("arguments", "code", "words"),
    [
        (["why", "god"], 2, 'job "god" not found in namespace'),
        (
            ["logs", "good", "--index=7"],
            2,
            "job good has no such pod; its pods are good-coordinator-1",
        ),
        (["logs", "wrong"], 2, "job wrong has no pods"),
        (["watch", "stuck", "--timeout=1s"], 124, "--timeout expired; stuck continues"),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, list) else "",
)
def test_explains_impossible_requests(jobs, fedjob, arguments, code, words):
    out, err = fedjob.ended(fedjob.start(*arguments), code)
    assert words in err
    assert out == ""


def test_a_worker_that_overfills_its_volume_has_failed(jobs, fedjob, operator):
    """This comes last, since the kubelet measures volumes only from time to time."""
    job = jobs["full"]
    assert job.wait_end() == "QuorumUnreachable", operator.log()
    assert job.status().workers.disruptions == 0
    told = fedjob("why", "full")
    for words in (
        "(EmptyDirLimitExceeded)",
        'volume "tmp" exceeds the limit "1Mi"',
        "emptyDir.sizeLimit",
    ):
        assert words in told, told
