"""The operator as a process before an API server without nodes: what it logs, whether it is ready,
and changes that no schema refuses.
"""

import asyncio
import gzip
import json
import subprocess
import time
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta

import pytest
from prometheus_client.openmetrics.parser import text_string_to_metric_families as parse_metrics

from fedcore.jobs.errors import JobError
from fedcore.jobs.kubernetes.backend import KubernetesBackend
from fedcore.jobs.kubernetes.kubectl import Target
from fedcore.protocol.auth.certificates import authority
from fedcore_operator.api.names import CERTIFICATES_ANNOTATION
from support.imports import FEATURES, TASKS, read_imports
from support.ipv6 import has_ipv6
from support.kubelet_volume import write_volume
from support.limits import HANG_SECONDS
from support.messenger import Transcript
from support.programs import program
from support.waiting import eventually
from tests.cluster.errors import ClusterError
from tests.e2e.figures import record_figure
from tests.e2e.jobs import NO_VOLUME, Job, apply_job
from tests.e2e.kubelet import kubelet
from tests.e2e.process import site

pytestmark = pytest.mark.integration

SITE = {"indexes": "0", "claimName": "site-0", "mountPath": "/data"}
AGAIN = {"indexes": "0", "claimName": "another", "mountPath": "/data"}


@pytest.fixture(scope="module")
def place(apiserver, tmp_path_factory):
    with (
        apiserver.namespace() as namespace,
        site(apiserver, tmp_path_factory.mktemp("operator"), namespace) as place,
    ):
        # Other modules delete their namespaces without waiting.
        apiserver.kubectl("delete", "fj", "--all", "--all-namespaces")
        yield place


@pytest.fixture
def namespace(apiserver):
    """For jobs, which the operator refuses in its own."""
    with apiserver.namespace() as namespace:
        yield namespace


def test_one_leads_and_one_follows_and_both_log_as_they_are_told(place, namespace):
    with place.operator("one", log_level="info", log_format="json") as one:
        one.wait_ready()
        job = apply_job(place.cluster, namespace, "logged", {"suspend": True})
        job.wait("verdict", lambda status: status.conditions)
        with place.operator(
            "two",
            log_level="debug",
            log_format="text",
            bind_address="::1" if has_ipv6() else "127.0.0.1",
        ) as two:
            two.wait_until("a follower", lambda: two.asked("/readyz") == (200, "follower"))
            two.wait_until("its watches", lambda: two.asked("/healthz")[0] == 200)
            assert "lease_taken" not in two.log()
            assert one.stop() == 0, one.log()
            two.wait_ready()
            two.wait_until("a pass", lambda: " pass job=logged" in two.log())
            assert two.asked("/healthz")[0] == 200
            assert two.stop() == 0, two.log()
    said = [json.loads(line)["event"] for line in one.log().splitlines()]
    assert said == ["lease_taken", "first_pass_over", "operator_ended"]
    assert one.events("first_pass_over")[0]["jobs"] == 0
    words = [line.split()[1] for line in two.log().splitlines()]
    assert {"library", "lease_taken", "pass", "first_pass_over", "operator_ended"} <= set(words), (
        "what kopf says looks alike"
    )
    assert "logger=kopf" in two.log()
    assert " first_pass_over jobs=1 " in two.log()
    place.cluster.kubectl("delete", "fj", "logged", f"--namespace={namespace}")


def test_the_operator_of_a_plain_job_loads_no_feature_and_no_task(place, namespace, monkeypatch):
    monkeypatch.setenv("PYTHONVERBOSE", "1")
    serve_first_job(place, namespace, "lean")
    imports = read_imports((place.folder / "lean.log").read_text())
    assert "fedcore_operator.controller.reconcile" in imports
    assert [module for module in imports if module.startswith((*FEATURES, TASKS))] == []


@contextmanager
def metrics_server_away(place):
    name = "v1beta1.metrics.k8s.io"
    service = {"name": "metrics-server", "namespace": "kube-system"}
    spec = {
        "group": "metrics.k8s.io",
        "version": "v1beta1",
        "groupPriorityMinimum": 100,
        "versionPriority": 100,
        "service": service,
    }
    metadata = {"name": name}
    place.cluster.apply(
        {
            "apiVersion": "apiregistration.k8s.io/v1",
            "kind": "APIService",
            "metadata": metadata,
            "spec": {**spec, "insecureSkipTLSVerify": True},
        }
    )
    try:
        place.cluster.kubectl(
            "wait",
            "--for=condition=Available=False",
            f"apiservice/{name}",
            f"--timeout={HANG_SECONDS}s",
        )
        yield
    finally:
        place.cluster.kubectl("delete", "apiservice", name)


def serve_first_job(place, namespace, name):
    """Start an operator, and return the seconds until it has started a job that was waiting."""
    job = apply_job(place.cluster, namespace, name, {})
    began = time.monotonic()
    with place.operator(name) as operator:
        operator.wait_ready()
        job.wait("pods", lambda status: status.coordinator.started)
        seconds = time.monotonic() - began
        assert operator.stop() == 0, operator.log()
    job.kubectl("delete", "fj", name)
    return seconds


@pytest.mark.parametrize("pairs", [1, pytest.param(5, marks=pytest.mark.long)])
def test_an_api_of_others_that_is_away_does_not_hold_up_the_operator(place, namespace, pairs):
    for pair in range(pairs):
        usual = serve_first_job(place, namespace, f"usual-{pairs}-{pair}")
        with metrics_server_away(place):
            later = serve_first_job(place, namespace, f"alone-{pairs}-{pair}") - usual
        record_figure("from the operator's start to the first job's", usual, "s")
        record_figure("the same with metrics-server's API away, later by", later, "s")


def test_only_errors_are_logged_where_that_is_wanted(place):
    with place.operator("quiet", log_level="error") as quiet:
        quiet.wait_ready()
        assert quiet.stop() == 0
    assert quiet.log() == ""


async def _poll_of_each_event(cluster, job):
    async with kubelet(cluster) as nodes:
        await nodes.wait("pods", lambda: nodes.running == 4, 60)
        (seen,) = nodes.jobs.values()
        await nodes.wait("first poll", lambda: seen.polls, 60)
        before = seen.polls
        job.kubectl("annotate", "pod", f"{job.name}-coordinator-1", "a=b")
        # The next one by the clock is five minutes away.
        await nodes.wait("a poll", lambda: seen.polls > before, 60)


def test_an_event_of_the_coordinator_causes_a_poll(place, namespace):
    with place.operator("polls", progress_poll_seconds="300") as polls:
        polls.wait_ready()
        job = apply_job(place.cluster, namespace, "polled", {})
        asyncio.run(_poll_of_each_event(place.cluster, job))
        job.wait("progress", lambda status: status.progress is not None)

        def metrics_agree():
            try:
                _check_metrics(polls, job)
            except (AssertionError, TypeError):
                return False
            return True

        try:
            eventually(metrics_agree, "the operator's counters, which follow the API")
        except AssertionError:
            _check_metrics(polls, job)  # to show which one differs
            raise
        job.kubectl("delete", "fj", "polled")


def _check_metrics(operator, job):
    """What a live operator says in a scrape: clean, and as the status and the API have it."""
    body = gzip.decompress(operator.scraped()).decode()
    samples = [sample for family in parse_metrics(body) for sample in family.samples]

    def value(name, **labels):
        found = [
            one.value
            for one in samples
            if one.name == f"fedcore_operator_{name}" and labels.items() <= one.labels.items()
        ]
        return sum(found) if found else None

    of_job, status = {"namespace": job.namespace, "federatedjob": job.name}, job.status()
    assert value("leader") == 1
    assert value("job_phase", **of_job, phase=status.phase) == 1
    assert value("job_ready_workers", **of_job) == status.workers.ready
    assert value("job_pods", **of_job, phase="Running") == 4
    assert value("progress_polls_total", result="ok") >= 2
    assert value("events_total") == len(job.events())
    assert value("kube_requests_total", verb="create", code="201") >= 4
    assert (
        value("watch_last_event_timestamp_seconds", resource="pods") > status.start_time.timestamp()
    )
    assert value("reconcile_duration_seconds_count", result="error") == 0
    assert 0 < value("reconcile_duration_seconds_count") <= value("queue_wait_seconds_count")
    plain = operator.asked("/metrics")[1]
    done = subprocess.run(
        [program("promtool"), "check", "metrics"],
        input=f"{plain}\n",
        capture_output=True,
        text=True,
        timeout=HANG_SECONDS,
    )
    assert (done.returncode, done.stdout + done.stderr) == (0, "")


async def _wrong_data(cluster, job: Job):
    async with kubelet(cluster) as nodes:
        key = job.namespace, job.name
        await nodes.wait("pods", lambda: nodes.running == 3, 60)
        added = {"spec": {"workers": {"replicas": 3, "data": [SITE, AGAIN]}}}
        job.kubectl("patch", "fj", job.name, "--type=merge", f"--patch={json.dumps(added)}")
        await asyncio.to_thread(
            job.wait, "the refusal", lambda _: job.condition("Accepted")[0] == "False"
        )
        job.kubectl("delete", "pod", "wrong-worker-0-1")
        await nodes.wait(
            "the next attempt",
            lambda: nodes.jobs[key].pods.get("wrong-worker-0-2") == "Running",
            60,
        )
        pod = job.get("pod", "wrong-worker-0-2")
        claims = [
            volume["persistentVolumeClaim"]["claimName"]
            for volume in pod["spec"]["volumes"]
            if "persistentVolumeClaim" in volume
        ]
        assert claims == ["site-0"], "what it had, and nothing of what is wrong"
        assert "wrong-worker-2-1" not in nodes.jobs[key].pods, "no part of the edit takes effect"
        assert job.condition("Accepted")[:2] == ("False", "InvalidJob")
        assert "both match index 0" in job.condition("Accepted")[2]
        repaired = {"spec": {"workers": {"data": [SITE]}}}
        job.kubectl("patch", "fj", job.name, "--type=merge", f"--patch={json.dumps(repaired)}")
        await asyncio.to_thread(
            job.wait, "acceptance", lambda _: job.condition("Accepted")[:2] == ("True", "Valid")
        )
        await nodes.wait("the third worker", lambda: nodes.running == 4, 60)
        await asyncio.to_thread(_tamper_with_children, job)
        await nodes.end(key)
        await asyncio.to_thread(job.wait_end)
        await asyncio.to_thread(eventually, lambda: not job.get("pdb")["items"], "no budget")


def _tamper_with_children(job: Job):
    """Delete and alter the children of a job, and wait until the operator has corrected them."""

    def children():
        items = job.get("services,networkpolicies,pdb", "--selector=fedcore.dev/job")["items"]
        return {(item["kind"], item["metadata"]["name"]): item["spec"] for item in items}

    eventually(
        lambda: children()["PodDisruptionBudget", "wrong-workers"]["minAvailable"] == 2,
        "the budget",
    )
    original = children()
    for kind, name, spec in (
        ("service", "wrong", {"selector": {"added": "label"}}),
        ("networkpolicy", "wrong-workers", {"ingress": [{}]}),
        ("pdb", "wrong-workers", {"minAvailable": None, "maxUnavailable": 0}),
    ):
        job.kubectl("patch", kind, name, "--type=merge", f"--patch={json.dumps({'spec': spec})}")
    job.kubectl("delete", "networkpolicy", "wrong-coordinator", "--wait=false")
    eventually(lambda: children() == original, "the original children")
    job.kubectl("label", "service", "wrong", "fedcore.dev/job-")
    eventually(lambda: children() == original, "the label")


def test_a_wrong_change_does_not_harm_a_job_that_runs(place, namespace):
    with place.operator("wrong", log_format="json") as operator:
        operator.wait_ready()
        spec = {
            "workers": {"replicas": 2, "data": [SITE]},
            "failurePolicy": {"restartBackoffSeconds": 1},
        }
        job = apply_job(place.cluster, namespace, "wrong", spec)
        asyncio.run(_wrong_data(place.cluster, job))
        status = job.status()
        assert (status.phase, status.workers.disruptions, status.restarts) == ("Succeeded", 1, 0)
        job.wait_event("NotAccepted")
        assert operator.events("pass_failed") == [], operator.log()
        assert operator.stop() == 0
    job.kubectl("delete", "fj", "wrong")


def test_helm_waits_for_the_verdict_on_a_job_and_not_for_its_end(place, namespace, tmp_path):
    manifest = {
        "apiVersion": "fedcore.dev/v1alpha1",
        "kind": "FederatedJob",
        "metadata": {"name": "charted"},
    }
    spec = {"task": {"entrypoint": "a:b"}, "workers": {"replicas": 1}, "coordinator": NO_VOLUME}
    spec |= {name: f"{{{{ .Values.{name} }}}}" for name in ("rounds", "profile", "cleanPodPolicy")}
    (tmp_path / "templates").mkdir()
    (tmp_path / "Chart.yaml").write_text("{apiVersion: v2, name: charted, version: 0.1.0}")
    (tmp_path / "templates/job.yaml").write_text(
        json.dumps({**manifest, "spec": spec}).replace('"{{', "{{").replace('}}"', "}}")
    )
    (tmp_path / "values.yaml").write_text(
        "{rounds: 1000, profile: default, cleanPodPolicy: Running}"
    )
    release = (
        "upgrade",
        "--install",
        "charted",
        tmp_path,
        f"--namespace={namespace}",
        "--wait",
        "--reset-values",
    )
    job = Job(place.cluster, namespace, "charted")

    def fails(setting, error="status: Failed", seconds=HANG_SECONDS):
        with pytest.raises(ClusterError, match=error):
            place.cluster.helm(*release, f"--timeout={seconds}s", f"--set={setting}")

    def is_stalled(reason):
        job.wait(reason, lambda _: job.condition("Stalled")[:2] == ("True", reason))

    async def end():
        async with kubelet(place.cluster) as nodes:
            await nodes.wait("pods", lambda: nodes.running == 2, 60)
            await nodes.end((namespace, "charted"))
            await asyncio.to_thread(job.wait_end)

    fails("profile=unknown", "deadline exceeded", seconds=2)  # before any operator has seen it
    with place.operator("charted") as operator:
        operator.wait_ready()
        is_stalled("JobForbidden")
        fails("profile=unknown")
        place.cluster.helm(*release, f"--timeout={HANG_SECONDS}s")
        asyncio.run(end())
        place.cluster.helm(*release, f"--timeout={HANG_SECONDS}s", "--set=cleanPodPolicy=All")
        fails("rounds=1001")
        is_stalled("CannotContinue")
        place.cluster.helm("uninstall", "charted", f"--namespace={namespace}")
        assert operator.stop() == 0, operator.log()


def test_pods_get_the_certificates_of_another_authority(place, namespace):
    job = apply_job(place.cluster, namespace, "trust", {"workers": {"replicas": 1}})

    def certificates(pod):
        return next(
            (
                one["metadata"]["annotations"][CERTIFICATES_ANNOTATION]
                for one in job.pods()
                if one["metadata"]["name"] == pod
            ),
            None,
        )

    with place.operator("trust", log_format="json") as operator:
        operator.wait_until("the last pod", lambda: certificates("trust-worker-0-1"))
        issued, new = (
            certificates("trust-coordinator-1"),
            authority("new", now=datetime.now(UTC), valid=timedelta(days=30)),
        )
        write_volume(
            place.folder / "ca",
            {"ca.crt": new.certificate.decode(), "ca.key": new.key.decode(), "token.key": "0" * 64},
        )
        operator.wait_until(
            "another authority",
            lambda: certificates("trust-worker-0-1") == new.certificate.decode(),
        )
        operator.wait_until(
            "another certificate", lambda: certificates("trust-coordinator-1") != issued
        )
        assert operator.stop() == 0, operator.log()
    job.kubectl("delete", "fj", "trust")


def test_a_user_who_may_only_create_jobs_gets_no_further(place, namespace):
    job = Job(place.cluster, namespace, "far")
    job.kubectl("create", "role", "author", "--verb=create", "--resource=federatedjobs.fedcore.dev")
    job.kubectl("create", "rolebinding", "author", "--role=author", "--user=author")
    secret = {"name": "KEY", "valueFrom": {"secretKeyRef": {"name": "their-secret", "key": "k"}}}
    pod = {
        "serviceAccountName": "admin",
        "volumes": [{"name": "root", "hostPath": {"path": "/"}}],
        "containers": [
            {"name": "worker", "securityContext": {"privileged": True}, "env": [secret]}
        ],
    }
    data = [{"indexes": "0", "claimName": "their-claim", "mountPath": "/data"}]
    spec = {
        "rounds": 1,
        "task": {"entrypoint": "a:b"},
        "workers": {"replicas": 1, "template": {"spec": pod}, "data": data},
    }
    manifest = {
        "apiVersion": "fedcore.dev/v1alpha1",
        "kind": "FederatedJob",
        "metadata": {"name": "far"},
        "spec": spec,
    }
    author = (f"--namespace={namespace}", "--as=author", "--filename=-")
    with place.operator("bound", templates="placement") as operator:
        operator.wait_ready()
        place.cluster.kubectl("create", *author, stdin=json.dumps(manifest))
        job.wait("verdict", lambda _: job.condition("Accepted")[0])
        state, reason, message = job.condition("Accepted")
        assert (state, reason) == ("False", "JobForbidden")
        for name in (
            "privileged",
            "hostPath",
            "serviceAccountName: admin",
            "their-secret",
            "claimName: their-claim",
        ):
            assert name in message
        assert job.get("pods")["items"] == []
        assert operator.stop() == 0, operator.log()


def test_a_stopped_job_takes_an_accepted_change_and_keeps_nothing_of_a_refused_one(
    place, namespace, monkeypatch
):
    monkeypatch.setenv("PATH", place.cluster.environment()["PATH"])
    target = Target(namespace, kubeconfig=place.cluster.kubeconfig)
    spec = {"workers": {"replicas": 1}, "coordinator": {"checkpoint": {"claimName": "runs"}}}
    more_rounds = ("spec.rounds", "9")
    containers = "spec.workers.template.spec.containers"
    with place.operator("resumes") as operator, KubernetesBackend(target, Transcript()) as backend:
        operator.wait_ready()
        job = apply_job(place.cluster, namespace, "resumed", spec)
        job.wait("pods", lambda status: status.workers.started)
        handle = backend.find("latest")
        handle.stop()
        assert job.pods() == []
        stopped = job.get("fj", job.name)["spec"]

        with pytest.raises(JobError, match=r"spec\.seed is immutable") as raised:
            handle.resume(assignments=[("spec.seed", "1")])
        assert raised.value.exit_code == 2
        with pytest.raises(JobError, match=r"does not continue .*hostname"):
            handle.resume(assignments=[more_rounds, ("spec.workers.template.spec.hostname", "a")])
        assert job.get("fj", job.name)["spec"] == stopped

        memory = (containers, "[{name: worker, resources: {limits: {memory: 8Gi}}}]")
        handle.resume(assignments=[more_rounds, memory])
        job.wait("pods", lambda status: status.workers.started)
        (pod,) = [pod for pod in job.pods() if "-worker-" in pod["metadata"]["name"]]
        assert pod["spec"]["containers"][0]["resources"]["limits"]["memory"] == "8Gi"
        assert handle.definition().spec.rounds == 9
        job.kubectl("delete", "fj", job.name)
