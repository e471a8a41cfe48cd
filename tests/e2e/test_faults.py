"""What dies on the way, and what becomes of the job: each end is counted as what it is, and no
update is lost or counted twice.
"""

import hashlib
import json
from pathlib import Path

import pytest

from fedcore.reporting.views.explanations import AdvisedCommand
from support.advice import advised
from support.limits import HANG_SECONDS
from support.waiting import eventually
from tests.cluster.errors import ClusterError
from tests.e2e.fedjob import Fedjob
from tests.e2e.figures import record_figure
from tests.e2e.history import recorded
from tests.e2e.jobs import SLOW_ROUNDS, apply_slow_job
from tests.e2e.nodes import kill_container, node_of
from tests.e2e.runs import CLAIM, read_run

pytestmark = pytest.mark.e2e

EXACT = {
    "quorum": {"percent": 100},
    "workload": {"policy": "fixed"},
    "failurePolicy": {"restartBackoffSeconds": 1},
}
"""The model depends on every update of every round, and on nothing else."""
ON_A_VOLUME = {"coordinator": {"checkpoint": {"volumeClaimTemplate": CLAIM}}}
LOSSES = 5


def give_more_memory_as_advised(job, fedjob):
    """Check that `why` rescues a job whose worker-1 runs out of memory from round 3 on."""
    job.wait("the kill", lambda status: len(status.ended_attempts) == 2)
    text = fedjob("why", job.name)
    assert "worker-1 ran out of memory (OOMKilled" in text
    fedjob.ended(fedjob.program(advised(text, AdvisedCommand.STOP)))
    assert {pod["status"]["phase"] for pod in job.pods()} <= {"Failed", "Succeeded"}
    fedjob.ended(fedjob.program(advised(text, AdvisedCommand.RESUME_WITH_MEMORY)))
    assert job.wait_end() == "Completed"
    assert job.status().workers.restarts == 2

    fedjob.ended(fedjob.program(advised(fedjob("why", job.name), AdvisedCommand.REPORT)))
    (run_dir,) = Path("runs").glob(f"*-{job.name}")
    model = (run_dir / "model.safetensors").read_bytes()
    assert hashlib.sha256(model).hexdigest() == job.status().result.sha256
    # The first pod of the worker has trained up to the checkpoint, and no round was repeated.
    events = [json.loads(line) for line in (run_dir / "events.jsonl").read_text().splitlines()]
    updates = [
        (event["round"], event["attempt"] == 1)
        for event in events
        if event["event"] == "update" and event["worker"] == "worker-1"
    ]
    assert updates == [(1, True), (2, True), (3, False), (4, False)]


@pytest.mark.long
def test_each_end_of_a_worker_is_counted_as_what_it_is(
    operator, cluster, namespace, tmp_path, monkeypatch
):
    def doomed(name, fates, spec, hold=0):
        task = {
            "entrypoint": "doomed_task:task",
            "parameters": {"seconds": "0.4", "values": "100", "fates": fates},
        }
        patient = {"failurePolicy": {"restartBackoffSeconds": 1}, "quorum": {"percent": 50}}
        return apply_slow_job(
            cluster, namespace, name, {"task": task, **patient, **spec}, hold=hold
        )

    with recorded(cluster, namespace) as history:
        job = doomed("ends", "1:3:oom,2:3:1", {"workers": {"replicas": 4}, "rounds": 10}, hold=3)
        fatal = doomed("fatal", "1:3:2", {"workers": {"replicas": 2}, "quorum": {"percent": 100}})
        # It waits for its second restart long enough to be stopped first.
        waiting = {"failurePolicy": {"restartBackoffSeconds": 600}, "workers": {"replicas": 2}}
        hungry = doomed("hungry", "1:3:hungry", {**EXACT, **ON_A_VOLUME, **waiting, "rounds": 4})
        job.wait_quorum()
        job.delete_pod("worker-0-1")
        job.wait(
            "all replaced",
            lambda status: (
                (status.workers.ready, status.workers.restarts, status.workers.disruptions)
                == (4, 2, 1)
            ),
        )
        job.release()
        assert fatal.wait_end() == "NonRetryableExit", operator.log()
        assert job.wait_end() == "Completed", operator.log()
    history.check("ends")
    history.check("fatal")
    monkeypatch.chdir(tmp_path)
    give_more_memory_as_advised(hungry, Fedjob.installed(cluster, namespace, tmp_path))
    status = job.status()
    assert [
        (one.index, one.attempt, one.restarts, one.disruptions) for one in status.worker_indexes
    ] == [
        (0, 2, 0, 1),
        (1, 2, 1, 0),
        (2, 2, 1, 0),
    ]
    assert (status.workers.restarts, status.workers.disruptions, status.restarts) == (2, 1, 2)
    exits = {
        one.index: (one.last_exit.reason, one.last_exit.exit_code) for one in status.worker_indexes
    }
    assert exits[1] == ("OOMKilled", 137)
    assert exits[2] == ("Error", 1)
    job.wait_event("WorkerRestarted")
    job.wait_event("WorkerDisrupted")
    message = fatal.condition("Failed")[2]
    assert "worker-1 ended with exit code 2" in message
    assert fatal.status().restarts == 0
    for index, what in enumerate(["deleted", "killed for its memory", "ended with 1"]):
        old, new = f"ends-worker-{index}-1", f"ends-worker-{index}-2"
        ended = history.first(
            old,
            lambda pod: (
                "deletionTimestamp" in pod["metadata"] or pod["status"]["phase"] == "Failed"
            ),
        )
        record_figure(
            f"worker {what}: its next attempt is ready after",
            history.ready(new) - ended,
            "s",
        )


def test_a_killed_worker_goes_on_with_its_personal_layer(
    operator, local_cluster, namespace, numpy_worker_image
):
    spec = {
        "task": {"entrypoint": "personal_task:task", "parameters": {}},
        "workers": {"replicas": 2, "stateClaimTemplate": CLAIM},
    }
    job = apply_slow_job(
        local_cluster,
        namespace,
        "personal",
        {**EXACT, **ON_A_VOLUME, **spec, "rounds": 50},
        hold=40,
    )
    job.wait_quorum()
    job.wait_asked(10)
    kill_container(local_cluster, namespace, "personal-worker-1-1")
    job.release()
    assert job.wait_end() == "Completed", operator.log()
    assert job.status().workers.restarts == 1
    updates = [
        one
        for one in read_run(job, numpy_worker_image).of("update")
        if one["worker"] == "worker-1" and one.get("metrics")
    ]
    assert {one["attempt"] for one in updates} == {1, 2}
    losses = [one["metrics"]["loss"] for one in updates]
    assert losses == sorted(losses, reverse=True), "without its bias it would begin again at 400"
    job.kubectl("delete", "fj", "personal")
    eventually(
        lambda: "-state" not in job.kubectl("get", "pvc", "--output=name"),
        "the end of the workers' claims",
    )


def test_a_job_continues_after_failure_and_success_and_its_model_outlives_it(
    operator, cluster, namespace, tmp_path
):
    spec = {
        **EXACT,
        "task": {"entrypoint": "personal_task:task", "parameters": {}},
        "aggregation": {"serverOptimizer": "fedadam"},
    }
    calm = apply_slow_job(
        cluster, namespace, "calm", {**spec, "workers": {"replicas": 1}, "rounds": 6}
    )
    spec |= {"coordinator": {"checkpoint": {}}, "rounds": 3}
    workers = {"replicas": 1, "stateClaimTemplate": CLAIM, "maxRestartsPerWorker": 0}
    job = apply_slow_job(
        cluster,
        namespace,
        "again",
        {**spec, "workers": workers},
        command=["python", "-c", "raise SystemExit(1)"],
    )
    fedjob = Fedjob.installed(cluster, namespace, tmp_path)
    assert job.wait_end() == "QuorumUnreachable", operator.log()
    assert "kubectl fedjob resume again" in " ".join(fedjob("why", "again").split())
    apply_slow_job(cluster, namespace, "again", {**spec, "workers": workers})
    fedjob("resume", "again", "--detach")
    assert job.wait_end() == "Completed", fedjob("logs", "again")
    fedjob("resume", "again", "--rounds=6", "--detach")
    assert (job.wait_end(), calm.wait_end()) == ("Completed", "Completed"), fedjob("logs", "again")
    assert (job.status().result.rounds, job.status().coordinator.attempt) == (6, 3)
    assert (
        "no checkpoint volume" in fedjob.ended(fedjob.start("resume", "calm", "--rounds=7"), 2)[1]
    )
    job.kubectl("delete", "fj", "again", "--cascade=foreground")
    assert "Succeeded: 6 rounds" in fedjob("report", "again", f"--run-dir={tmp_path / 'run'}")
    assert (
        hashlib.sha256((tmp_path / "run/model.safetensors").read_bytes()).hexdigest()
        == calm.status().result.sha256
    )
    events = [json.loads(line) for line in (tmp_path / "run/events.jsonl").read_text().splitlines()]
    assert [one["round"] for one in events if one["event"] == "round_closed"] == [1, 2, 3, 4, 5, 6]


@pytest.mark.long
def test_a_strategy_keeps_its_state_when_the_coordinator_is_lost_twice(
    operator, cluster, namespace, tmp_path
):
    code = {
        "env": [{"name": "PYTHONPATH", "value": "/task"}],
        "volumeMounts": [{"name": "task", "mountPath": "/task"}],
    }
    sidecar = {"name": "strategy", **code, "resources": {"requests": {"cpu": "10m"}}}
    template = {
        "spec": {
            "initContainers": [sidecar],
            "volumes": [{"name": "task", "configMap": {"name": "task"}}],
        }
    }
    spec = {
        **EXACT,
        "strategy": {"entrypoint": "momentum_strategy:Momentum"},
        "workers": {"replicas": 2},
        "rounds": 40,
    }
    calm = apply_slow_job(
        cluster, namespace, "calm", {**spec, "coordinator": {"template": template}}
    )
    job = apply_slow_job(
        cluster,
        namespace,
        "hit",
        {**spec, "coordinator": {**ON_A_VOLUME["coordinator"], "template": template}},
        hold=40,
    )
    for attempt in (1, 2):
        eventually(
            lambda name=f"hit-coordinator-{attempt}": job.status().coordinator.pod_name == name,
            "the attempt",
        )
        job.wait_asked(20 * attempt - 15)
        job.delete_pod(f"coordinator-{attempt}")
    eventually(lambda: job.status().coordinator.pod_name == "hit-coordinator-3", "the last attempt")
    job.release()
    assert (job.wait_end(), calm.wait_end()) == ("Completed", "Completed"), operator.log()
    assert job.status().result.sha256 == calm.status().result.sha256
    Fedjob.installed(cluster, namespace, tmp_path)("report", "hit", f"--run-dir={tmp_path / 'hit'}")
    assert json.loads((tmp_path / "hit/results/seen.json").read_text()) == {
        "steps": 40,
        "visible": [],
    }


@pytest.mark.long
def test_a_coordinator_lost_five_times_counts_nothing_twice(
    operator, cluster, namespace, numpy_worker_image, tmp_path
):
    with recorded(cluster, namespace) as history:
        calm = apply_slow_job(cluster, namespace, "calm", EXACT)
        job = apply_slow_job(cluster, namespace, "hit", {**EXACT, **ON_A_VOLUME})
        for attempt in range(1, LOSSES + 1):
            name = f"hit-coordinator-{attempt}"
            eventually(lambda name=name: job.status().coordinator.pod_name == name, "the attempt")
            job.wait_asked(2 * attempt)
            job.delete_pod(f"coordinator-{attempt}")
        assert job.wait_end() == "Completed", operator.log()
        assert calm.wait_end() == "Completed"
        run = read_run(job, numpy_worker_image)
        assert_reported(
            Fedjob.installed(cluster, namespace, tmp_path), status_of=calm, claim_of=job
        )
    history.check("hit")
    status = job.status()
    coordinator = status.coordinator
    assert (coordinator.disruptions, coordinator.restarts, coordinator.attempt) == (
        LOSSES,
        0,
        LOSSES + 1,
    )
    assert (status.workers.restarts, status.workers.disruptions, status.restarts) == (0, 0, 0)
    run.check(SLOW_ROUNDS)
    assert [began for last, began in run.resumed() if began != last + 1] == []
    assert len(run.resumed()) == LOSSES
    assert status.result.sha256 == calm.status().result.sha256, (
        "the model is that of a run without faults, to the byte"
    )
    job.wait_event("CoordinatorRestarted")
    assert "RestartedFromRoundOne" not in job.events()
    record_figure(
        f"coordinator deleted {LOSSES} times: rounds that were closed and are lost", 0, "rounds"
    )
    record_figure(
        f"coordinator deleted {LOSSES} times: rounds that were open and begin anew",
        run.reopened(),
        "rounds",
    )
    for attempt in range(1, LOSSES + 1):
        at = history.first(
            f"hit-coordinator-{attempt}", lambda pod: "deletionTimestamp" in pod["metadata"]
        )
        wait = (
            ""
            if attempt <= 3
            else f" (the {attempt}th in a row, which waits for {2 ** (attempt - 1)} s)"
        )
        record_figure(
            f"coordinator deleted: the next round closes after{wait}", run.next_close(at), "s"
        )


def assert_reported(fedjob, *, status_of, claim_of):
    """Of a job that has ended: the whole from its claim, by a pod that is gone afterwards; without
    a claim nothing.
    """
    run_dir = fedjob.folder / "hit"
    told = fedjob("report", claim_of.name, f"--run-dir={run_dir}")
    assert told.startswith(f"✔ Succeeded: {SLOW_ROUNDS} rounds in "), told
    assert f"{LOSSES} coordinator restarts" in told
    assert str(run_dir / "report.html") in told
    assert (
        hashlib.sha256((run_dir / "model.safetensors").read_bytes()).hexdigest()
        == claim_of.status().result.sha256
    )
    assert len((run_dir / "rounds.csv").read_text().splitlines()) == 1 + SLOW_ROUNDS
    assert (run_dir / "report.html").read_text().count("the coordinator was restarted") == LOSSES
    eventually(
        lambda: (
            not claim_of.get("pods", "--selector=app.kubernetes.io/name=fedcore-report")["items"]
        ),
        "the end of the pod",
    )
    _, error = fedjob.ended(fedjob.start("report", status_of.name), 2)
    assert "were deleted with its coordinator's pod" in error
    assert fedjob("watch", status_of.name).startswith(f"✔ Succeeded: {SLOW_ROUNDS} rounds in ")


@pytest.mark.long
def test_scaled_suspended_and_killed_no_update_is_lost(
    operator, local_cluster, namespace, numpy_worker_image
):
    patient = {"quorum": {"percent": 50}, "failurePolicy": {"restartBackoffSeconds": 1}}
    last_round = 100
    spec = {**ON_A_VOLUME, **patient, "workers": {"replicas": 4}, "rounds": last_round}
    with recorded(local_cluster, namespace) as history:
        job = apply_slow_job(local_cluster, namespace, "scale", spec, hold=last_round)
        job.wait_quorum()
        job.kubectl("scale", "fj/scale", "--replicas=8")
        job.wait("8 workers", lambda status: status.workers.ready == 8)
        eventually(
            lambda: any(one["accepted"] == 8 for one in job.ask().recent_rounds), "a round of all 8"
        )
        job.patch({"workers": {"replicas": 3}})
        job.wait(
            "3 pods", lambda status: status.workers.desired == 3 and status.workers.active == 3
        )
        for _ in range(2):
            job.wait_asked(min(job.ask().round + 2, last_round))
            job.patch({"suspend": True})
            job.wait("suspension", lambda status: status.phase == "Suspended")
            eventually(lambda: not job.pods(), "pods gone")
            job.patch({"suspend": False})
            job.wait("quorum again", lambda status: status.quorum_first_met_time is not None)
        job.wait_asked(min(job.ask().round + 1, last_round))
        kill_container(local_cluster, namespace, job.status().coordinator.pod_name)
        job.release()
        assert job.wait_end() == "Completed", operator.log()
        run = read_run(job, numpy_worker_image)
    history.check("scale")
    status = job.status()
    counted = (
        status.coordinator.restarts,
        status.workers.restarts,
        status.workers.disruptions,
        status.coordinator.disruptions,
    )
    assert counted == (1, 0, 0, 0), "the kill is counted, our own deletions are not"
    run.check(last_round)
    assert len(run.resumed()) == 3
    assert [(last, began) for last, began in run.resumed() if began != last + 1] == [], (
        "goes on with the round after the checkpoint"
    )
    sizes = [one["accepted"] for one in run.of("round_closed")]
    assert max(sizes) == 8
    assert sizes[-1] <= 3
    assert [one["workers"] for one in run.of("spec_changed")][:2] == [8, 3]


@pytest.mark.long
def test_evictions_keep_the_budget_and_a_drain_at_100_percent_gets_through(
    operator, local_cluster, namespace
):
    with recorded(local_cluster, namespace) as history:
        job = apply_slow_job(
            local_cluster,
            namespace,
            "drained",
            {**EXACT, "workers": {"replicas": 6}, "rounds": 10_000},
        )
        job.wait("all ready", lambda status: status.workers.ready == 6)
        job.evict("worker-0-1")
        with pytest.raises(ClusterError, match="disruption budget"):
            job.evict("worker-1-1")
        job.wait(
            "replacement",
            lambda status: status.workers.ready == 6 and status.workers.disruptions == 1,
        )
        node, there = _busiest_node(job)
        try:
            options = [
                f"--pod-selector=fedcore.dev/job={job.name}",
                "--delete-emptydir-data",
                f"--timeout={HANG_SECONDS}s",
            ]
            local_cluster.kubectl("drain", node, *options)
        finally:
            local_cluster.kubectl("uncordon", node)
        job.wait(
            "all back",
            lambda status: (
                status.workers.ready == 6 and status.workers.disruptions == 1 + len(there)
            ),
        )
        job.wait_asked(job.ask().round + 5)
    history.check("drained")
    status = job.status()
    assert (status.workers.disruptions, status.workers.restarts, status.restarts) == (
        1 + len(there),
        0,
        0,
    )
    assert status.coordinator.attempt == 1
    begun = min(
        history.first(name, lambda pod: "deletionTimestamp" in pod["metadata"]) for name in there
    )
    gone = max(one.at for one in history.pods if one.name in there and one.kind == "DELETED")
    record_figure(f"drain of a node with {len(there)} workers at quorum 100 %", gone - begun, "s")


def _busiest_node(job):
    """The node with the most workers that is not the coordinator's, and the names of
    these workers.
    """
    coordinator = node_of(job.cluster, job.namespace, job.status().coordinator.pod_name)
    nodes: dict[str, list[str]] = {}
    for pod in job.pods():
        if (
            pod["status"]["phase"] == "Running"
            and pod["metadata"]["labels"]["fedcore.dev/role"] == "worker"
        ):
            nodes.setdefault(pod["spec"]["nodeName"], []).append(pod["metadata"]["name"])
    return max(
        ((node, sorted(names)) for node, names in nodes.items() if node != coordinator),
        key=lambda one: len(one[1]),
    )
