"""Jobs on nodes that are broken, shared, or taken away."""

import pytest

from support.waiting import eventually
from tests.cluster.places import REPOSITORY
from tests.e2e.figures import record_figure
from tests.e2e.history import recorded
from tests.e2e.jobs import apply_job, apply_slow_job
from tests.e2e.pods import Pod, run
from tests.e2e.runs import CLAIM, read_run
from tests.e2e.scraping import monitored
from tests.e2e.test_faults import EXACT, ON_A_VOLUME

pytestmark = [pytest.mark.e2e, pytest.mark.long]

ROUNDS = 120
ROUNDS_PER_MINUTE = 12


def workers_after(script, **fields):
    """Return workers that start only if a shell script succeeds."""
    command = ["sh", "-c", f"{script} && exec env -u FEDCORE_DATA fedcore worker"]
    container = {"name": "worker", "command": command}
    return {"template": {"spec": {"containers": [container]}}, **fields}


def test_a_restart_avoids_its_node_unless_no_other_is_allowed(operator, local_cluster, namespace):
    pinned = {"indexes": "0", "nodeSelector": {"kubernetes.io/hostname": "node-2"}}
    jobs = {}
    with recorded(local_cluster, namespace) as history:
        for name, data in {"free": [], "pinned": [pinned]}.items():
            workers = workers_after('[ "$FEDCORE_ATTEMPT" = 3 ]', replicas=1, data=data)
            spec = {**EXACT, "rounds": 1, "workers": workers}
            jobs[name] = apply_job(local_cluster, namespace, name, spec)
        assert [job.wait_end() for job in jobs.values()] == ["Completed"] * 2

    def nodes(job):
        workers = [change.thing for change in history.of(job) if "worker" in change.name]
        return {pod["spec"].get("nodeName") for pod in workers} - {None}

    assert nodes("free") == set(local_cluster.nodes)
    assert nodes("pinned") == {"node-2"}
    assert [ended.delay_seconds for ended in jobs["free"].status().ended_attempts] == [0, 1]


def test_workers_see_only_their_folders_of_a_shared_volume(
    operator, cluster, namespace, coordinator_image
):
    claim = {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "all"}}
    claim["spec"] = {**CLAIM["spec"], "accessModes": ["ReadWriteOnce"]}
    cluster.apply(claim, namespace=namespace)
    fill = "cd /claim && mkdir site-0 site-1 common && touch site-0/0 site-1/1 common/codes"
    run(cluster, namespace, Pod("fill", coordinator_image, ["sh", "-c", fill], claim="all"))
    data = [
        {"indexes": "0-1", "claimName": "all", "mountPath": "/data", "subPath": "site-{index}"},
        {"indexes": "0-1", "claimName": "all", "mountPath": "/mnt", "subPath": "common"},
        {"indexes": "0-1", "resources": {"requests": {"cpu": "10m"}, "limits": {"cpu": "1500m"}}},
    ]
    checks = [
        '[ "`ls /data`" = "$FEDCORE_INDEX" ]',
        "ls /mnt/codes",
        '[ "$OMP_NUM_THREADS" = 2 ]',
        "python -c 'import getpass; getpass.getuser()'",
    ]
    workers = workers_after(" && ".join(checks), replicas=2, data=data, maxRestartsPerWorker=0)
    job = apply_job(cluster, namespace, "shared", {**EXACT, "rounds": 1, "workers": workers})
    assert job.wait_end() == "Completed"


def test_an_evicted_worker_sends_its_update_but_a_stopped_one_does_not_wait(
    operator, cluster, namespace, coordinator_image
):
    spec = {**EXACT, **ON_A_VOLUME, "rounds": 3, "workers": {"replicas": 2}}
    pod = {"terminationGracePeriodSeconds": 3600}  # longer than any wait of a test
    evicted = apply_slow_job(cluster, namespace, "evicted", spec, hold=2, pod=pod)
    stopped = apply_slow_job(cluster, namespace, "stopped", spec, hold=2, pod=pod)
    for job in (evicted, stopped):
        job.wait_round(2)
    evicted.delete_pod("worker-1-1")
    stopped.patch({"suspend": True})
    eventually(lambda: not stopped.pods(), "the stop")
    eventually(lambda: "leaving" in evicted.kubectl("logs", "evicted-worker-1-1"))

    # The kubelet no longer updates the volumes of a pod that is being deleted.
    cluster.kubectl("exec", "-n", namespace, "evicted-worker-1-1", "--", "touch", "/tmp/released")
    evicted.release()
    assert evicted.wait_end() == "Completed"
    updates = read_run(evicted, coordinator_image).of("update")
    assert [update["attempt"] for update in updates if update["worker"] == "worker-1"] == [1, 1, 2]
    assert evicted.status().restarts == 0


def apply_skewed_digits(cluster, namespace, name):
    """Apply a job of eight workers, two of them slow, whose rounds take about five seconds."""
    source = {"sites.py": (REPOSITORY / "bench/stragglers/sites.py").read_text("utf-8")}
    files = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "sites"}, "data": source}
    cluster.apply(files, namespace=namespace)
    container = {"name": "worker", "env": [{"name": "PYTHONPATH", "value": "/task"}]}
    volume = {"indexes": "0-7", "volume": {"configMap": {"name": "sites"}}, "mountPath": "/task"}
    parameters = {"scenario": "skewed", "epochSeconds": "5"}
    spec = {
        **ON_A_VOLUME,
        "rounds": ROUNDS,
        "task": {"entrypoint": "sites:task", "parameters": parameters},
        "workload": {"policy": "balanced"},
        "workers": {
            "replicas": 8,
            "data": [volume],
            "template": {"spec": {"containers": [container]}},
        },
    }
    return apply_job(cluster, namespace, name, spec)


def evict_current_pod(job, index):
    """Evict a worker, or the coordinator for None, once the disruption budget allows it."""
    status = job.wait("all workers", lambda status: status.workers.ready == 8)
    eventually(lambda: job.get("pdb", f"{job.name}-workers")["status"]["disruptionsAllowed"])
    if index is None:
        job.evict(f"coordinator-{status.coordinator.attempt}")
    else:
        attempts = {entry.index: entry.attempt for entry in status.worker_indexes}
        job.evict(f"worker-{index}-{attempts.get(index, 1)}")


def test_an_eviction_each_minute_uses_no_restart(
    operator, local_cluster, namespace, prometheus_image, numpy_worker_image
):
    with monitored(local_cluster, operator, (prometheus_image, numpy_worker_image)) as prometheus:
        calm = apply_skewed_digits(local_cluster, namespace, "calm")
        evicted = apply_skewed_digits(local_cluster, namespace, "evicted")
        for minute, index in enumerate([0, 7, 1, 2, None, 3, 6, 4, 5, 0]):
            evicted.wait_round(minute * ROUNDS_PER_MINUTE + 3)
            evict_current_pod(evicted, index)
        assert [job.wait_end() for job in (calm, evicted)] == ["Completed"] * 2

        goodputs = []
        for job in (calm, evicted):
            labels = f'namespace="{namespace}",pod="{job.status().coordinator.pod_name}"'
            goodputs.append(
                prometheus.value(f"last_over_time(fedcore_goodput_ratio{{{labels}}}[1h])")
            )
            record_figure(f"goodput of the {job.name} job", goodputs[-1], "")

    status = evicted.status()
    assert (status.restarts, status.workers.disruptions, status.coordinator.disruptions) == (
        0,
        9,
        1,
    )
    expected = {metric.name: float(metric.value) for metric in calm.status().result.metrics}
    gaps = [abs(float(metric.value) - expected[metric.name]) for metric in status.result.metrics]
    record_figure("goodput with an eviction each minute", goodputs[1] / goodputs[0], "times")
    record_figure("largest change of a site's accuracy by evictions", 100 * max(gaps), "points")
