"""What the status says about a job's problems and its continuation, and what `why` advises then."""

import json
from datetime import timedelta

import pytest

from fedcore.jobs.kubernetes.snapshot import take_snapshot
from fedcore.reporting.views.explanations import AdvisedCommand
from fedcore.spec.loading.draft import Draft
from fedcore.spec.loading.overrides import apply
from fedcore_operator.api.conditions import condition
from support.advice import advised
from support.cluster_model import Cluster, Operator
from support.fedjob_objects import why

EPHEMERAL = {"coordinator": {"checkpoint": {"ephemeral": True}}}
LIMITED = {"resources": {"limits": {"memory": "256Mi"}}}


class Run:
    """A job of three workers, all of which are required, in its first round."""

    def __init__(self, workers=None, **spec):
        self.cluster = Cluster(
            {
                "rounds": 5,
                "task": {"entrypoint": "a:b"},
                "workers": {"replicas": 3, **(workers or {})},
                **spec,
            }
        )
        self.operator = Operator(self.cluster)
        self.settle()

    def settle(self, seconds=1):
        self.cluster.now += timedelta(seconds=seconds)
        self.operator.settle()
        return self.cluster.status

    def train(self, **progress):
        self.cluster.start_all()
        self.operator.receive(self.cluster.progress(round=1, registered=3, **progress))
        assert self.settle().phase == "Running"
        return self

    def pod(self, name):
        return self.cluster.pods[f"mnist-{name}"]

    def leave_without_node(self, name):
        refusal = {"type": "PodScheduled", "status": "False", "message": "0/3 nodes"}
        self.pod(name)["status"]["conditions"] = [refusal]

    def kill_for_memory(self, name):
        pod = self.pod(name)
        # As a LimitRange does for a job that sets no limit.
        resources = pod["spec"]["containers"][0]["resources"]
        resources.setdefault("limits", {}).setdefault("memory", "256Mi")
        self.cluster.exit_pod(pod, 137)
        pod["status"]["containerStatuses"][0]["state"]["terminated"]["reason"] = "OOMKilled"
        return self.settle()

    def end(self, reason, **fields):
        result = {"schema": 1, "final": True, "reason": reason, "message": "m", "rounds": 5}
        self.cluster.exit_pod(
            self.cluster.pods_of("coordinator")[-1], 0, json.dumps(result | fields)
        )
        return self.settle()

    def change(self, **fields):
        self.cluster.edit(lambda spec: spec.update(fields))
        return self.settle()

    def why(self):
        return why(take_snapshot(self.cluster.job), self.cluster.now)


def problems(status):
    return [(problem.reason, *problem.processes) for problem in status.problems]


def test_a_healthy_job_has_no_reason_and_no_advice():
    run = Run().train()
    assert (run.cluster.status.reason, run.cluster.status.problems) == ("", ())
    assert "What to do" not in run.why()


def test_the_workers_are_not_blamed_for_a_coordinator_whose_node_is_cut_off():
    run = Run().train(missing=[{"workers": "worker-0", "reason": "it is training"}])
    for pod in run.cluster.pods_of("worker"):
        pod["status"]["containerStatuses"][0]["ready"] = False
    assert problems(run.settle(40)) == [("CoordinatorUnreachable", "the coordinator")]
    assert "worker" not in run.why()

    # Kubernetes gives up on the node, and the workers on the coordinator.
    run.cluster.lose_node(run.pod("coordinator-1"))
    for pod in run.cluster.pods_of("worker"):
        run.cluster.exit_pod(pod, 4, json.dumps({"schema": 1, "reason": "unreachable"}))
    assert problems(run.settle(300)) == [("NodeUnresponsive", "the coordinator")]
    assert "worker" not in run.why()

    assert run.settle(900).reason == "CoordinatorFailed"
    assert "delete its Node object" in run.why()
    assert "worker" not in run.why()


def test_a_job_whose_coordinator_cannot_be_scheduled_is_not_running():
    run = Run().train()
    run.cluster.evict_pod(run.pod("coordinator-1"))
    assert run.settle().phase == "Running", "a replacement usually takes seconds"
    run.leave_without_node("coordinator-2")
    status = run.settle()
    assert (status.phase, status.reason, status.message) == (
        "Degraded",
        "Unschedulable",
        "the coordinator: 0/3 nodes",
    )


def test_a_forbidden_edit_is_told_apart_from_a_forbidden_job():
    run = Run().train()
    assert run.change(profile="absent").reason == "ChangeRefused"
    assert "keeps the previous settings" in run.why()
    run.cluster.edit(lambda spec: spec.pop("profile"))
    run.cluster.settings = run.cluster.settings.model_copy(update={"operator_namespace": "ns"})
    assert run.settle().reason == "JobForbidden"
    assert "gets no new pods" in run.why()


def test_a_job_that_has_succeeded_shows_its_reason_and_no_leftover_workers():
    run = Run().train()
    run.kill_for_memory("worker-1-1")
    status = run.end("Completed")
    assert (status.reason, status.workers.display, status.problems) == ("Completed", "0/3", ())
    assert "1 worker restart" in run.why()
    assert "What to do" not in run.why()


def test_a_job_that_has_failed_keeps_what_its_pods_were_waiting_for():
    run = Run(startupDeadlineSeconds=60)
    run.cluster.start_pod(run.pod("worker-0-1"))
    run.leave_without_node("worker-1-1")
    run.leave_without_node("worker-2-1")
    waiting = ("Unschedulable", "worker-1", "worker-2")
    assert problems(run.settle()) == [waiting, ("NoRoomForQuorum",)]
    assert "It holds the resources of 1 worker" in run.why()
    assert "within 59 s, it fails with StartupDeadlineExceeded" in run.why()
    assert run.settle(60).reason == "StartupDeadlineExceeded"
    assert problems(run.settle(60)) == [waiting]
    assert run.cluster.pods_of("worker")[1:] == []


def test_a_wait_and_an_exit_with_the_same_reason_stay_apart_after_the_end():
    """Kubernetes says "Failed" both of a pod that has ended and in warnings about a pending one."""
    run = Run(startupDeadlineSeconds=60)
    run.pod("worker-0-1")["status"] = {"phase": "Failed"}
    waiting = {"name": "worker", "state": {"waiting": {"reason": "Failed"}}}
    run.pod("worker-1-1")["status"] = {"phase": "Pending", "containerStatuses": [waiting]}
    run.settle()
    assert run.settle(60).reason == "StartupDeadlineExceeded"
    assert problems(run.settle(60)) == [("Failed", "worker-1"), ("Failed", "worker-0")]


def test_an_exit_without_a_time_is_explained():
    """The kubelet gives no time for the container of an evicted pod that it has already removed."""
    run = Run().train()
    lost = {"exitCode": 137, "reason": "ContainerStatusUnknown", "finishedAt": None}
    run.pod("worker-0-1")["status"] = {
        "phase": "Failed",
        "reason": "Evicted",
        "message": 'Usage of EmptyDir volume "tmp" exceeds the limit "1Mi". ',
        "containerStatuses": [{"name": "worker", "state": {"terminated": lost}}],
    }
    assert ("EmptyDirLimitExceeded", "worker-0") in problems(run.settle())
    assert "emptyDir.sizeLimit" in run.why()


def test_a_job_that_has_failed_announces_no_restart():
    run = Run().train()
    run.cluster.exit_pod(run.pod("worker-0-1"), 1)
    run.settle()
    run.cluster.exit_pod(run.pod("worker-0-2"), 1)
    assert problems(run.settle()) == [("Restarting", "worker-0"), ("Error", "worker-0")]
    assert problems(run.end("CheckpointFailed")) == [("Error", "worker-0")]


def test_each_end_of_an_attempt_is_recorded_and_posted_once():
    run = Run({"maxRestartsPerWorker": 1}, quorum={"percent": 50}).train()
    run.cluster.evict_pod(run.pod("worker-0-1"))
    for attempt in (2, 3):
        run.settle(60)
        run.cluster.exit_pod(run.pod(f"worker-0-{attempt}"), 1)
    status = run.settle()
    assert [(ended.attempt, ended.outcome, ended.count) for ended in status.ended_attempts] == [
        (1, "Disrupted", 1),
        (2, "Restarted", 1),
        (3, "GaveUp", 1),
    ]
    reasons = [event.reason for event in run.operator.events if event.reason.startswith("Worker")]
    assert reasons == ["WorkerDisrupted", "WorkerRestarted", "WorkerGaveUp"]


@pytest.mark.parametrize(
    ("workers", "process"),
    [
        pytest.param({}, "worker-1", id="no template"),
        pytest.param({}, "coordinator", id="the coordinator"),
        pytest.param(
            {
                "template": {
                    "spec": {
                        "containers": [
                            {"name": "proxy", "image": "p"},
                            {"name": "worker", **LIMITED},
                        ]
                    }
                }
            },
            "worker-1",
            id="after a sidecar",
        ),
        pytest.param({"data": [{"indexes": "1", **LIMITED}]}, "worker-1", id="a data entry"),
    ],
)
def test_the_advised_changes_double_the_memory_of_a_process(workers, process):
    run = Run(json.loads(json.dumps(workers))).train()
    run.kill_for_memory(f"{process}-1")
    assert "`kubectl fedjob stop mnist -n ns`" in run.why()
    run.change(suspend=True)
    assert "fedjob stop" not in run.why()

    words = advised(run.why(), AdvisedCommand.RESUME_WITH_MEMORY)
    draft = Draft("job", data=run.cluster.job)
    apply(draft, [tuple(word.split("=")) for word in words if "=" in word])
    for pod in list(run.cluster.pods.values()):
        run.cluster.remove_pod(pod)
    run.change(suspend=False)
    (pod,) = (pod for name, pod in run.cluster.pods.items() if process in name)
    assert pod["spec"]["containers"][0]["resources"]["limits"]["memory"] == "512Mi"
    assert "OOMKilled" not in run.why()


def test_a_worker_that_was_given_up_returns_when_the_job_is_resumed():
    run = Run({"maxRestartsPerWorker": 0}, quorum={"percent": 50}).train()
    assert run.kill_for_memory("worker-1-1").reason == "GaveUp"
    assert "fedjob stop" in run.why()
    run.change(suspend=True)
    assert run.change(suspend=False).workers.failed == 0
    run.cluster.complete_deletions()
    Operator(run.cluster).settle()
    assert "mnist-worker-1-2" in run.cluster.pods


def test_a_job_that_has_failed_for_its_memory_is_only_resumed_with_more():
    run = Run({"maxRestartsPerWorker": 0}).train()
    run.kill_for_memory("worker-1-1")
    assert "`" not in run.why(), "it is about to end"
    run.end("QuorumUnreachable")
    assert run.why().count("`") == 2
    assert "limits.memory=512Mi" in run.why()


def test_memory_is_not_advised_where_jobs_may_not_set_it():
    run = Run().train()
    run.cluster.settings = run.cluster.settings.model_copy(update={"templates": "none"})
    run.kill_for_memory("worker-1-1")
    assert "ran out of memory" in run.why()
    assert "resources.limits.memory" not in run.why()


@pytest.mark.parametrize(
    ("storage", "advice"),
    [({}, "`kubectl fedjob stop mnist -n ns`. Then resume it"), (EPHEMERAL, "in a new job")],
)
def test_advice_that_changes_pods_says_how_a_job_that_runs_accepts_it(storage, advice):
    run = Run(**storage).train()
    run.cluster.evict_pod(run.pod("worker-0-1"))
    run.settle()
    assert "set resources.requests" in run.why().lower()
    assert advice in run.why()


@pytest.mark.parametrize(
    ("data", "uncovered"),
    [
        ([{"indexes": "0", "claimName": "a", "mountPath": "/data"}], "the indexes 1-2"),
        ([{"indexes": "0,2", "claimName": "a", "mountPath": "/data"}], "the index 1"),
        ([{"indexes": "0", "claimName": "a", "mountPath": "/data"}, {"indexes": "1-9"}], None),
        ([{"indexes": "0", "nodeSelector": {"gpu": "large"}}], None),
    ],
)
def test_workers_that_no_data_entry_covers_are_warned_of(data, uncovered):
    run = Run({"data": data}).train()
    assert problems(run.cluster.status) == ([("WorkersWithoutData",)] if uncovered else [])
    assert (f"covers {uncovered}." in run.why()) == bool(uncovered)


def test_a_job_that_is_scaled_beyond_its_data_is_warned_of_even_after_its_failure():
    run = Run({"data": [{"indexes": "0-2", "claimName": "a", "mountPath": "/data"}]}).train()
    run.cluster.edit(lambda spec: spec["workers"].update(replicas=4))
    assert problems(run.settle()) == [("WorkersWithoutData",)]
    run.end("TaskFailed")
    assert ("WorkersWithoutData",) in problems(run.settle(60))


@pytest.mark.parametrize(
    ("spec", "progress", "words"),
    [
        pytest.param(EPHEMERAL, {}, "no checkpoint volume", id="ephemeral"),
        pytest.param(
            {"workers": {"stateVolume": False}},
            {"workers_with_state": 3},
            "without their client state",
            id="client state",
        ),
    ],
)
def test_a_job_is_not_stopped_if_that_loses_something(spec, progress, words):
    run = Run(**spec).train(**progress)
    run.kill_for_memory("worker-1-1")
    assert words in run.why()
    assert "`" not in run.why()


@pytest.mark.parametrize(
    ("end", "answer"),
    [
        ("Completed", "NeedsMoreRounds"),
        ("Completed", "Impossible"),
        ("Completed", "no valid answer"),
        ("TargetReached", "NeedsChange"),
        ("QuorumLost", "Possible"),
    ],
)
@pytest.mark.parametrize("spec", [{}, EPHEMERAL], ids=["plain", "ephemeral"])
def test_the_status_foretells_whether_a_continuation_is_accepted(spec, end, answer):
    run = Run(**spec).train()
    summary = {"resumption": {"reason": answer, "message": "its own words"}}
    foretold = run.end(end, summary=summary).resumption
    assert (foretold.reason == "Impossible") is (spec is EPHEMERAL or answer == "Impossible")
    is_advised = "fedjob resume" in run.why()
    status = run.change(rounds=10, resumeCount=1)
    if foretold.reason == "Impossible":
        assert condition(status, "Accepted").message == foretold.message
        assert not is_advised
        assert status.result.reason == end
    else:
        assert status.continuation is not None
        assert is_advised == (end != "TargetReached")


@pytest.mark.parametrize(
    ("workers", "with_state", "is_advised"),
    [
        pytest.param({"stateVolume": False}, 3, False, id="state in the pods"),
        pytest.param({"stateVolume": False}, 0, True, id="no state"),
        pytest.param({}, 3, True, id="new claims"),
        pytest.param({"stateClaimName": "state-{index}"}, 3, True, id="existing claims"),
    ],
)
@pytest.mark.parametrize("end", ["TaskFailed", "Completed"])
def test_resuming_is_not_advised_if_it_loses_the_client_state(end, workers, with_state, is_advised):
    run = Run(workers).train()
    run.end(end, workers_with_state=with_state)
    assert ("fedjob resume" in run.why()) is is_advised
    assert ("workers.stateVolume: true" in run.why()) is not is_advised


def test_a_job_whose_prefix_is_in_use_is_not_resumed():
    run = Run(coordinator={"checkpoint": {"url": "s3://bucket/run"}}).train()
    report = json.dumps({"schema": 1, "reason": "PrefixInUse"})
    run.cluster.exit_pod(run.pod("coordinator-1"), 2, report)
    assert run.settle().reason == "NonRetryableExit"
    assert run.why().endswith("What to do: Choose another prefix for a new job.")
    assert condition(run.change(resumeCount=1), "Accepted").reason == "CannotContinue"


def test_the_status_has_no_empty_lists():
    """kubectl fails on `{.status.workerIndexes[0]}` for an empty list, not for an absent one."""
    written = Run().train().cluster.job["status"]
    assert written["conditions"]
    assert [name for name, value in written.items() if value == []] == []


def test_a_success_names_who_never_took_part():
    run = Run().train()
    caveat = {"kind": "absences", "message": "worker-2 took part\nin 0 of 5 rounds"}
    status = run.end("Completed", summary={"caveats": [caveat]})
    assert status.message == "m; worker-2 took part in 0 of 5 rounds"
    assert "worker-2 took part in 0 of 5 rounds" in run.why()


def test_a_stopped_job_counts_the_rounds_since_the_last_poll():
    run = Run().train(summary={"rounds": 1})
    run.change(suspend=True)
    report = {"schema": 1, "final": False, "summary": {"rounds": 3}}
    run.cluster.exit_pod(run.pod("coordinator-1"), 143, json.dumps(report))
    run.settle()
    run.cluster.complete_deletions()
    run.settle()
    assert "suspended after 3 of 5 rounds" in run.why()
