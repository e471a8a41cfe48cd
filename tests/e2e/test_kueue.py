"""Jobs behind the real Kueue, which has room for one of them at a time."""

import re
from contextlib import ExitStack

import pytest
from safetensors.numpy import load_file

from fedcore.cli.init import init
from fedcore_operator.api.kueue import PRIORITY_LABEL, QUEUE_LABEL
from support.limits import HANG_SECONDS
from support.programs import leave_out
from support.stepping_task import STEPS
from support.waiting import eventually
from tests.cluster.coscheduling import GPU, simulated_gpus
from tests.cluster.errors import ClusterError, Unavailable
from tests.cluster.kueue import API_VERSION, running_kueue
from tests.cluster.places import REPOSITORY
from tests.e2e.fedjob import Fedjob
from tests.e2e.figures import record_figure
from tests.e2e.history import recorded, watched
from tests.e2e.jobs import Job, apply_slow_job
from tests.e2e.nodes import kill_container
from tests.e2e.pods import Pod, ended
from tests.e2e.runs import CLAIM, moment, read_run
from tests.e2e.test_faults import EXACT, ON_A_VOLUME

pytestmark = [pytest.mark.e2e, pytest.mark.long]

NODE = "node-3"
QUEUE = "default"
"""With this name, Kueue also queues every single pod whose owner it does not know."""
INTEGRATIONS = {
    "frameworks": ["batch/job", "pod"],
    "externalFrameworks": ["FederatedJob.v1alpha1.fedcore.dev"],
}
JOB = {
    **EXACT,
    **ON_A_VOLUME,
    "rounds": 5,
    "task": {"entrypoint": "drift_task:Remembering"},
    "workers": {"replicas": 2, "stateClaimTemplate": CLAIM},
}


def kueue_object(kind, name, **spec):
    return {"apiVersion": API_VERSION, "kind": kind, "metadata": {"name": name}, "spec": spec}


def submit(cluster, namespace, name, changes=None, *, hold=0, priority=None):
    labels = {QUEUE_LABEL: QUEUE} | ({PRIORITY_LABEL: priority} if priority else {})
    return apply_slow_job(cluster, namespace, name, JOB | (changes or {}), hold=hold, labels=labels)


@pytest.fixture(scope="module")
def kueue(local_cluster, operator):
    """A cluster whose operator has refused a job before Kueue was installed."""
    cluster = local_cluster
    with ExitStack() as stack:
        with cluster.namespace() as namespace:
            early = submit(cluster, namespace, "early")
            status = early.wait("the refusal", lambda status: status.reason == "NoKueue")
            assert "install Kueue, or remove the label" in status.message
            assert early.pods() == []
            settings = {"integrations": INTEGRATIONS, "waitForPodsReady": {"timeout": "30m"}}
            try:
                stack.enter_context(running_kueue(cluster, **settings))
            except Unavailable as reason:
                leave_out(str(reason))
            early.wait("Kueue's answer", lambda status: "LocalQueue default" in status.message)

        cluster.kubectl("create", "namespace", "training")
        stack.callback(cluster.kubectl, "delete", "namespace", "training", "--wait=false")
        cluster.kubectl("apply", "--filename", REPOSITORY / "examples/eks/kueue.yaml")
        cluster.kubectl("wait", "--for=condition=Active", "clusterqueue/gpus")
        # Pods reach this node only with both the label and the toleration of their flavor.
        cluster.kubectl("taint", "node", NODE, "spot=yes:NoSchedule")
        stack.callback(cluster.kubectl, "taint", "node", NODE, "spot-")
        yield cluster


def create_queue(cluster, namespace, more_quotas=None, **flavor):
    """Create a queue with room for three pods. Its objects are named after the namespace."""
    flavor["nodeLabels"] = {"kubernetes.io/hostname": NODE}
    flavor["tolerations"] = [{"key": "spot", "value": "yes", "effect": "NoSchedule"}]
    quotas = {"cpu": "10", "memory": "10Gi", "pods": "3"} | (more_quotas or {})
    resources = [{"name": name, "nominalQuota": quota} for name, quota in quotas.items()]
    flavors = [{"name": namespace, "resources": resources}]
    cluster.apply(
        kueue_object("ResourceFlavor", namespace, **flavor),
        kueue_object(
            "ClusterQueue",
            namespace,
            namespaceSelector={},
            preemption={"withinClusterQueue": "LowerPriority"},
            resourceGroups=[{"coveredResources": list(quotas), "flavors": flavors}],
        ),
        kueue_object("LocalQueue", QUEUE, clusterQueue=namespace),
        namespace=namespace,
    )


def wait_until_all_quota_is_free(cluster, namespace):
    eventually(lambda: not cluster.get("workloads", f"--namespace={namespace}")["items"])
    eventually(lambda: not cluster.get("clusterqueue", namespace)["status"]["reservingWorkloads"])


def check_that_pods_always_had_quota(pod_changes, workload_changes):
    """Replay all changes in the order in which the API server has stored them."""
    changes = [*pod_changes, *workload_changes]
    changes.sort(key=lambda change: int(change.thing["metadata"]["resourceVersion"]))
    jobs = {"Pod": {}, "Workload": {}}
    for change in changes:
        kind = change.thing["kind"]
        status = change.thing.get("status", {})
        job = change.labels.get("fedcore.dev/job")
        if kind == "Pod":
            assert QUEUE_LABEL not in change.labels
            assert change.thing["spec"].get("nodeName", NODE) == NODE
            states = [container["state"] for container in status.get("containerStatuses", ())]
            has_exited = any("terminated" in state for state in states)
            counts = job and not has_exited and status["phase"] in {"Pending", "Running"}
        else:
            counts = "admission" in status
        jobs[kind].pop(change.name, None)
        if counts and change.kind != "DELETED":
            jobs[kind][change.name] = job
        assert set(jobs["Pod"].values()) <= set(jobs["Workload"].values()), (change.name, jobs)
        assert len(jobs["Workload"]) <= 1


def test_jobs_run_in_turn_and_a_preempted_one_ends_with_the_same_model(
    kueue, operator, namespace, tmp_path
):
    create_queue(kueue, namespace)
    fedjob = Fedjob.installed(kueue, namespace, tmp_path)
    path = f"/apis/{API_VERSION}/namespaces/{namespace}/workloads"
    workloads = []
    with recorded(kueue, namespace) as history, watched(kueue, path, workloads):
        first = submit(kueue, namespace, "first", hold=3)
        first.wait_round(3)
        crashing = {"entrypoint": "drift_task:Crashing"}
        workers = {"replicas": 2, "maxRestartsPerWorker": 0}
        failing = submit(kueue, namespace, "failing", {"task": crashing, "workers": workers})
        second = submit(kueue, namespace, "second")
        second.wait("Kueue's answer", lambda status: "insufficient unused quota" in status.message)
        assert "Queued" in second.kubectl("get", "fj", "second")
        assert "Kueue" in fedjob("why", "second")

        # The operator dies while the pods of the preempted job are stopping.
        urgent = submit(kueue, namespace, "urgent", hold=2, priority="urgent")
        first.wait("the preemption", lambda status: status.phase == "Queued")
        operator.kill()
        urgent.wait_round(2)
        assert first.pods() == []
        fedjob("report", "first", f"--run-dir={tmp_path / 'copy'}")
        assert (tmp_path / "copy/model.safetensors").exists()

        urgent.release()
        ends = [job.wait_end() for job in (urgent, first, failing, second)]
        wait_until_all_quota_is_free(kueue, namespace)

    assert ends[:2] + ends[3:] == ["Completed"] * 3
    assert failing.status().phase == "Failed"
    status = first.status()
    assert status.completion_time <= second.status().start_time, "it has kept its place"
    assert status.result.sha256 == second.status().result.sha256
    assert status.result.workers_with_state == 2
    assert "state_lost" not in [caveat.kind for caveat in status.summary.caveats]
    assert (status.restarts, status.workers.disruptions) == (0, 0)
    check_that_pods_always_had_quota(history.pods, workloads)


def wait_until_only_the_large_worker_trains(job, round_number):
    """Wait until the small worker has sent its update, and the large one is well into the round."""

    def is_reached():
        try:
            progress = job.ask()
        except ClusterError:  # between two coordinators
            return False
        if progress.round != round_number or progress.accepted != 1 or progress.outlook is None:
            return False
        return progress.outlook.workers[0].done >= 0.2

    eventually(is_reached, f"the middle of round {round_number}")


def test_an_eviction_a_killed_coordinator_and_a_preemption_repeat_no_update(
    kueue, namespace, numpy_worker_image
):
    def stepping(seconds):
        task = {"entrypoint": "stepping_task:Stepping", "parameters": {"stepSeconds": str(seconds)}}
        return {"rounds": 3, "task": task}

    create_queue(kueue, namespace)
    calm = submit(kueue, namespace, "calm", stepping(0))
    assert calm.wait_end() == "Completed"

    # A round takes a minute, and has one failure.
    job = submit(kueue, namespace, "hit", stepping(0.5))
    wait_until_only_the_large_worker_trains(job, 1)
    address = job.get("service", "hit")["spec"]["clusterIP"]
    job.evict("worker-1-1")

    wait_until_only_the_large_worker_trains(job, 2)
    kill_container(kueue, namespace, "hit-coordinator-1")

    wait_until_only_the_large_worker_trains(job, 3)
    urgent = submit(kueue, namespace, "urgent", {"rounds": 1}, priority="urgent")
    job.wait("the preemption", lambda status: status.phase == "Queued")
    assert (urgent.wait_end(), job.wait_end()) == ("Completed", "Completed")

    assert job.status().result.sha256 == calm.status().result.sha256
    assert job.get("service", "hit")["spec"]["clusterIP"] == address, "cached answers stay right"
    wait_until_all_quota_is_free(kueue, namespace)
    run = read_run(job, numpy_worker_image)  # its pod gets a Workload too
    run.check(3)
    taken = {one["worker"]: one["train_metrics"]["taken"] for one in run.of("update")}
    assert taken["worker-0"] == 3 * STEPS[0], "no finished update was trained again"
    # Each of the two pods that were deleted may have trained for 10 s after its checkpoint.
    repeated_steps = taken["worker-1"] - 3 * STEPS[1]
    assert 0 <= repeated_steps <= 2 * 21
    record_figure("steps of 0.5 s that three failures repeat", repeated_steps, "steps")

    started = moment(run.of("coordinator_resumed")[0]["time"])
    returns = [moment(one["time"]) for one in run.of("worker_registered") if one["resume"] == 1]
    record_figure("killed coordinator: workers reach the next after", max(returns) - started, "s")


def test_a_job_follows_a_deactivation_a_new_size_and_a_stop(kueue, namespace):
    create_queue(kueue, namespace)
    job = submit(kueue, namespace, "job", {"rounds": 10_000, "workers": {"replicas": 1}})
    name = job.wait_round(2).workload.name
    job.kubectl("wait", "--for=condition=PodsReady", f"workload/{name}")

    job.kubectl("patch", "workload", name, "--type=merge", '--patch={"spec": {"active": false}}')
    eventually(lambda: "admission" not in job.get("workload", name)["status"])
    assert "deactivated" in job.status().message
    job.kubectl("patch", "workload", name, "--type=merge", '--patch={"spec": {"active": true}}')
    job.wait_quorum()

    job.kubectl("scale", "fj/job", "--replicas=3")
    job.wait("Kueue's answer", lambda status: "maximum capacity" in status.message)
    job.kubectl("scale", "fj/job", "--replicas=2")
    assert job.wait("both workers", lambda status: status.workers.ready == 2).restarts == 0
    job.patch({"suspend": True})
    wait_until_all_quota_is_free(kueue, namespace)


def test_a_topology_assignment_is_refused(kueue, namespace):
    kueue.apply(kueue_object("Topology", "hosts", levels=[{"nodeLabel": "kubernetes.io/hostname"}]))
    create_queue(kueue, namespace, topologyName="hosts")
    job = submit(kueue, namespace, "job")
    assert job.wait_end() == "UnsupportedAdmission"
    assert job.pods() == []
    wait_until_all_quota_is_free(kueue, namespace)


def test_the_default_project_trains_on_a_claim_with_gpus_that_kueue_counts(
    kueue, operator, namespace, torch_worker_image, tmp_path
):
    # Fill a claim on the queue's node with a folder for each worker.
    spec = CLAIM["spec"] | {"accessModes": ["ReadWriteOnce"]}
    claim = {"kind": "PersistentVolumeClaim", "metadata": {"name": "images"}, "spec": spec}
    kueue.apply({"apiVersion": "v1", **claim}, namespace=namespace)
    script = (REPOSITORY / "tests/support/image_folders.py").read_text() + (
        "from pathlib import Path\n"
        "for n in range(3): write_images(Path(f'/claim/site-{n}'), {'blue': 10, 'red': 10}, n)"
    )
    writer = Pod("write", torch_worker_image, ["python", "-c", script], claim="images").manifest()
    writer["spec"]["nodeSelector"] = {"kubernetes.io/hostname": NODE}
    writer["spec"]["tolerations"] = [{"key": "spot", "operator": "Exists"}]
    kueue.apply(writer, namespace=namespace)
    ended(kueue, namespace, "write")
    kueue.kubectl("delete", "pod/write", f"--namespace={namespace}")

    # The project's job has the lines for the claim and for a GPU as comments.
    init("images", tmp_path)
    file = tmp_path / "images/job.yaml"
    file.write_text(re.sub(r"# (data|resources):", r"\1:", file.read_text()))
    changes = (
        f"spec.workers.image={torch_worker_image}",
        "spec.rounds=2",
        'spec.task.script.args=[--epochs, "{epochs}", --size, 32]',
        f'metadata.labels["{QUEUE_LABEL}"]={QUEUE}',
    )
    create_queue(kueue, namespace, {"pods": "4", GPU: "3"})
    fedjob = Fedjob.installed(kueue, namespace, tmp_path)
    with simulated_gpus(kueue, {NODE: 3}):
        fedjob("submit", str(file.parent), "--detach", *(f"--set={change}" for change in changes))
        job = Job(kueue, namespace, "images")
        job.wait("the admission", lambda status: status.phase in {"Starting", "Running"})
        (workload,) = kueue.get("workloads", f"--namespace={namespace}")["items"]
        assignments = workload["status"]["admission"]["podSetAssignments"]
        assert [one["resourceUsage"].get(GPU) for one in assignments] == [None, "3"]
        assert job.wait_end(seconds=3 * HANG_SECONDS) == "Completed", operator.log()

    fedjob("report", "images", f"--run-dir={tmp_path / 'run'}")
    classes = load_file(tmp_path / "run/model.safetensors")["fc.bias"].shape
    assert classes == (2,), "it has trained on the digits"
