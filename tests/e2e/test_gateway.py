"""Organizations outside the cluster take part in its jobs through the gateway, with processes and
keys of their own.
"""

import base64
import csv
import json
import os
import signal
import statistics
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial

import psutil
import pytest

from fedcore import __version__
from fedcore._util.process.addresses import host_port
from fedcore.shipping.archive import pack
from fedcore_studies import Study
from fedcore_studies.analyses.prediction import load_model
from fedcore_studies.analyses.tables import read_table
from fedcore_studies.federation.site.policy import DEFAULT_DATASET
from fedcore_studies.federation.site.steward import Steward
from support.console import approve
from support.limits import HANG_SECONDS
from support.proxies import forwarding, running
from support.waiting import eventually
from tests.cluster.fixtures import without_release
from tests.cluster.images import reference
from tests.cluster.places import REPOSITORY
from tests.e2e import study
from tests.e2e.fedjob import Fedjob
from tests.e2e.figures import record_figure
from tests.e2e.gateway import STUDY, SYSTEM, Gateway
from tests.e2e.history import checked_statuses
from tests.e2e.jobs import ENDLESS_ROUNDS, Job, apply_slow_job
from tests.e2e.nodes import kill_container
from tests.e2e.runs import CLAIM, read_run

pytestmark = [pytest.mark.studies, pytest.mark.e2e, pytest.mark.long]

SITES = ("hospital", "bank")
STEWARD = "Data Steward"
SHIPPED = "from drift_task import task\nfrom held_task import Held\n"
"""A site runs only code that it was sent. This imports what both sites and pods have installed."""


class Outside:
    """This machine, which reaches the cluster only through the address of its gateway."""

    def __init__(self, gateway, folder):
        self.gateway, self.folder, self.started = gateway, folder, []
        self.url = f"https://{host_port(gateway.host, gateway.port)}"
        self.environment = {
            name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")
        }
        # Where the task is.
        self.environment["PYTHONPATH"] = f"{REPOSITORY}:{REPOSITORY / 'tests/support'}"
        (folder / "ca.pem").write_bytes(gateway.ca)
        hub = {"url": self.url, "key": gateway.key, "caFile": "ca.pem"}
        policy = {"hubs": [hub], "codeReviewers": [STEWARD], "sandbox": {"enabled": False}}
        (folder / "site.yaml").write_text(json.dumps(policy))

    def start(self, *words, **variables):
        command = [sys.executable, "-m", "fedcore.cli.main", *map(str, words)]
        process = subprocess.Popen(
            command,
            cwd=self.folder,
            env=self.environment | variables,
            stderr=subprocess.PIPE,
            text=True,
        )
        self.started.append(process)
        return process

    def site(self, name, state=None, **variables):
        """Start the side of an organization; it has to find its jobs itself."""
        state_dir = f"--state-dir={state or name}"
        return self.start(
            "site", "run", f"--key={name}.key", state_dir, "--console-port=0", **variables
        )

    def approve(self, job, state):
        """Review and approve a job at the site with this state directory, once it has the code."""
        steward = Steward(self.folder / state)

        def has_code():
            site = steward.store.read_site()
            records = site.jobs if site else ()
            return any(
                record.offer.name == job.name and "review" in record.needs for record in records
            )

        eventually(has_code, f"the code of {job.name} at {state}")
        record = steward.job(job.name)
        steward.review(record.id, record.version, STEWARD)
        steward.approve(record.id, record.version, STEWARD)

    def ship(self, task="task", **parameters):
        """Upload `SHIPPED` as a project, and return the fields of a job that runs its ``task``."""
        source = self.folder / "shipped.py"
        source.write_text(SHIPPED)
        archive = pack(self.folder, [source])
        config_map = {
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {"name": "shipped"},
            "binaryData": {"archive": base64.b64encode(archive.data).decode()},
        }
        self.gateway.cluster.apply(config_map, namespace=STUDY)
        parameters = {"seconds": "0.4", "values": "100"} | parameters
        return {
            "project": {"configMaps": ["shipped"], "sha256": archive.sha256, "forSites": True},
            "task": {"entrypoint": f"shipped:{task}", "parameters": parameters},
        }

    def worker(self, job, site, index):
        """Start a worker of a site, without the rest of its side."""
        key = job.wait(
            "public key", lambda status: status.coordinator.public_key
        ).coordinator.public_key
        address = [
            "--coordinator",
            f"{self.url}/jobs/{STUDY}/{job.name}",
            "--ca-file",
            "ca.pem",
            "--coordinator-key",
            key,
        ]
        identity = ["--site", site, "--site-key", f"{site}.key", "--index", str(index)]
        return self.start("worker", *address, *identity, "--entrypoint", "drift_task:task")

    def stop(self):
        for process in self.started:
            process.kill()
            process.communicate()


@pytest.fixture(scope="module")
def cluster(cluster):
    with without_release(cluster) as started:
        yield started


@pytest.fixture(scope="module")
def outside(cluster, tmp_path_factory):
    """The release with its gateway, and two organizations that it knows."""
    made = Outside(Gateway(cluster), tmp_path_factory.mktemp("outside"))
    for name in SITES:
        made.gateway.admit(name, made.folder)
    with checked_statuses(cluster):
        yield made
        made.stop()


def apply_study(cluster, name, rounds=ENDLESS_ROUNDS, masks="off", *, percent, **more):
    """Apply a job with a worker for each site, and one of its own."""
    sites = [{"name": site, "indexes": str(index)} for index, site in enumerate(SITES)]
    spec = {
        "rounds": rounds,
        "quorum": {"percent": percent},
        "workers": {"replicas": 3, "sites": sites},
        "security": {"secureAggregation": {"mode": masks}},
        **more,
    }
    return apply_slow_job(cluster, STUDY, name, spec)


@pytest.mark.timeout(1800, func_only=True, method="signal")
def test_a_study_takes_one_command_for_each_job_and_one_approval_at_each_site(
    cluster, outside, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    with cluster.namespace() as namespace, ExitStack() as stack:
        fedjob, tables = Fedjob.installed(cluster, namespace, tmp_path), tmp_path / "tables"
        invite = [
            "invite",
            ",".join(study.HOSPITALS),
            f"--address={outside.url}",
            f"--ca-file={outside.folder / 'ca.pem'}",
        ]
        fedjob.ended(fedjob.program(["kubectl", "fedjob", *invite]))
        said = {
            name: study.set_up(
                tmp_path / name, tmp_path / "federation.invitation", tables / f"{name}.csv", options
            )
            for name, options in study.write_tables(tables).items()
        }
        table = fedjob("admit", *(f"{name}/{name}.reply" for name in said)).splitlines()
        for line in table[1 : 1 + len(said)]:
            name, _, fingerprint = line.split(maxsplit=2)
            assert fingerprint in said[name]
        *machines, pod = (tmp_path / name for name in said)
        sites = [
            *map(
                stack.enter_context,
                [
                    *map(study.site_as_process, machines),
                    study.site_from_chart(pod, tables, cluster),
                ],
            )
        ]

        jobs = [Job(cluster, namespace, f"heart-{folder}") for folder in ("statistics", "network")]
        example = study.copy_example(tmp_path / "example")
        for job in jobs:
            fedjob("submit", str(example / job.name.removeprefix("heart-")), "--detach")
        waiting = ("hospital-a, hospital-b, hospital-c", "each is waiting for approval at the site")
        jobs[0].wait(
            "the reports",
            lambda now: (
                now.progress
                and waiting in [(one.workers, one.reason) for one in now.progress.missing]
            ),
        )
        assert f"{waiting[0]}: each is waiting for approval at the site" in " ".join(
            fedjob("why", jobs[0].name).split()
        )
        # The only decision for all four jobs. The network's request includes the review.
        approve_study = partial(approve, job="heart-network", comparison=True)
        with ThreadPoolExecutor() as stewards:
            pages = stewards.map(approve_study, [console for console, _ in sites])
            assert all("Study office" in page for page in pages)

        # The regression comes from a session, which finds the cluster as kubectl does.
        for name in ("KUBECONFIG", "PATH"):
            monkeypatch.setenv(name, cluster.environment()[name])
        session = Study(example / "study.yaml", on="kubernetes", namespace=namespace)
        session.wait_for_approval()
        assert "study heart: " in fedjob("sites")
        formula = "disease ~ age + sex + painless + oldpeak"
        fit = session.glm(formula, family="binomial")
        assert fit.params.to_dict() == pytest.approx(study.fit_pooled(tables), rel=1e-6)
        assert session.glm(formula, family="binomial").run_dir == fit.run_dir
        jobs.append(Job(cluster, namespace, "regression"))

        for job in jobs:
            job.wait_end()
            assert job.status().phase == "Succeeded", fedjob("why", job.name)
            job.wait(
                "the results at all sites",
                lambda status: not (status.delivery and status.delivery.sites),
            )

        for _, execute in sites:
            assert "age,,Overall,mean," in execute("cat heart-statistics-*/results/statistics.csv")
            rows = csv.DictReader(execute("cat regression-*/results/coefficients.csv").splitlines())
            assert {row["term"]: float(row["coefficient"]) for row in rows} == pytest.approx(
                study.fit_pooled(tables), rel=1e-6
            )
            assert "accuracy" in (report := execute("cat heart-network-*/results/report.html"))
            assert "Training alone vs. federated training" not in report
            assert "alone" in execute("cat heart-network-*/report.json")

        fedjob("report", "regression", f"--run-dir={tmp_path / 'fit'}")
        fedjob("evaluate", str(tmp_path / "fit"), "--sites=hospital-a,hospital-b", "--detach")
        job = Job(cluster, namespace, "regression-validation")
        job.wait_end()
        assert job.status().phase == "Succeeded", fedjob("why", job.name)
        job.wait(
            "the results at both sites",
            lambda status: not (status.delivery and status.delivery.sites),
        )
        model = load_model(tmp_path / "fit/model.safetensors")
        for folder in machines:
            table = read_table(tables / f"{folder.name}.csv")
            squares = (model.predict(table)["probability"] - (table["num"] > 0)) ** 2
            eventually(
                lambda folder=folder: any(folder.glob("site/**/performance.csv")),
                "the site's own result",
            )
            found = read_table(*folder.glob("site/**/performance.csv")).filter(
                site=folder.name, metric="brier_score"
            )
            assert found["value"].item() == pytest.approx(squares.mean())


def test_two_organisations_and_the_cluster_train_one_model(cluster, outside):
    sites = [outside.site(name) for name in SITES]
    job = apply_study(cluster, "sepsis", rounds=4, masks="required", percent=100, **outside.ship())
    for name in SITES:
        outside.approve(job, name)
    assert job.wait_end() == "Completed"
    reports = [f"{name}/sepsis-*/report.json" for name in SITES]
    eventually(
        lambda: all(any(outside.folder.glob(report)) for report in reports), "what the sites keep"
    )
    for site in sites:
        site.terminate()
        assert site.wait(timeout=HANG_SECONDS) == 0
    known = cluster.get("fs/hospital", f"--namespace={STUDY}")["status"]
    assert (known["version"], known.get("refused", [])) == (__version__, [])
    assert {pod["metadata"]["name"] for pod in job.pods()} == {
        "sepsis-coordinator-1",
        "sepsis-worker-2-1",
    }
    assert job.status().result.rounds == 4


def test_a_job_that_exceeds_the_terms_of_its_study_ends(cluster, outside):
    site = outside.site("hospital", "strict")
    terms = {"name": "short", "dataset": DEFAULT_DATASET, "sites": list(SITES), "kinds": ["code"]}
    terms |= {"jobs": 5, "until": "2001-01-01", "secureAggregation": False, "resultsBySite": True}
    job = apply_study(cluster, "late", 4, percent=100, study={"terms": terms}, **outside.ship())
    assert job.wait_end(seconds=600) == "SiteRefused"
    assert "hospital refuses the job" in job.status().ending.message
    assert job.status().result.reason == "SiteRefused", "the coordinator has ended its run"
    site.terminate()


def test_a_site_that_is_suspended_is_out_and_the_others_go_on(cluster, outside):
    job = apply_study(cluster, "stroke", percent=60)
    hospital, bank = (outside.worker(job, site, index) for index, site in enumerate(SITES))
    job.wait("all three", lambda status: status.workers.ready == 3)
    suspend = ("patch", "fs/hospital", f"--namespace={STUDY}", "--type=merge", "-p")
    cluster.kubectl(*suspend, json.dumps({"spec": {"suspended": True}}))
    began = time.monotonic()
    try:
        assert hospital.wait(timeout=HANG_SECONDS) == 2
        record_figure("a suspended site is out after", time.monotonic() - began, "s")
        assert "the site may be suspended" in hospital.stderr.read()
        reached = job.ask().round
        job.wait_asked(reached + 3)
        assert bank.poll() is None
        job.wait(
            "one is missing",
            lambda status: (status.workers.ready, status.progress.sites) == (2, "1"),
        )
    finally:
        cluster.kubectl(*suspend, json.dumps({"spec": {"suspended": False}}))
        cluster.kubectl("delete", "fj/stroke", f"--namespace={STUDY}")


def test_a_site_that_was_away_at_the_end_gets_model_and_report(cluster, outside):
    site, state = outside.site("hospital", "away"), outside.folder / "away"
    workers = {"replicas": 2, "sites": [{"name": "hospital", "indexes": "0"}]}
    spec = {"rounds": 4, "quorum": {"percent": 50}, "workers": workers, "cleanPodPolicy": "All"}
    spec |= {
        "security": {"secureAggregation": {"mode": "off"}},
        "coordinator": {"checkpoint": {"volumeClaimTemplate": CLAIM}},
    }
    spec |= outside.ship("Held", held="drift_task:task", heldFrom="3")
    job = apply_slow_job(cluster, STUDY, "away", spec)
    outside.approve(job, "away")
    job.wait("both workers", lambda status: status.workers.ready == 2)
    site.terminate()
    assert site.wait(timeout=HANG_SECONDS) == 0
    job.release()
    assert job.wait_end() == "Completed"
    ended = job.status()
    assert ended.delivery.sites == ("hospital",)
    assert not any(state.glob("away-*/report.json"))
    job.kubectl("delete", "service", "away")
    job.kubectl("delete", "pods", "--selector=fedcore.dev/job=away")

    site = outside.site("hospital", "away")
    after = job.wait("delivery", lambda status: not status.delivery.sites)
    eventually(lambda: any(state.glob("away-*/report.json")), "what the site keeps")
    site.terminate()
    (report,) = state.glob("away-*/report.json")
    assert json.loads(report.read_text())["model"]["sha256"] == ended.result.sha256
    assert (report.parent / "results/report.html").exists()
    assert after == ended.model_copy(
        update={"delivery": after.delivery, "coordinator": after.coordinator}
    )
    assert "hospital" in job.wait_event("ModelDelivered")
    eventually(lambda: not job.pods(), "the cleanup")


def test_a_renewed_certificate_is_used_without_a_restart(cluster, outside):
    def serial():
        command = ["openssl", "s_client", "-connect", outside.url.removeprefix("https://")]
        shown = subprocess.run(
            command, input="", capture_output=True, text=True, timeout=HANG_SECONDS
        ).stdout
        return shown.partition("-----BEGIN CERTIFICATE-----")[2].partition("-----END")[0]

    before, pods = serial(), cluster.get("pods", f"--namespace={SYSTEM}")["items"]
    assert before
    outside.gateway.renew_certificate()
    eventually(lambda: serial() not in {"", before}, "the new certificate")
    after = cluster.get("pods", f"--namespace={SYSTEM}")["items"]
    assert [pod["status"]["containerStatuses"][0]["restartCount"] for pod in after] == [0] * len(
        pods
    )
    assert {pod["metadata"]["uid"] for pod in after} == {pod["metadata"]["uid"] for pod in pods}


def apply_large(cluster, name, megabytes, replicas, places, **more):
    """Apply a job with a large model.

    The workers that are not at the hospital's ``places`` are pods, which need no gateway.
    """
    workers = {
        "replicas": replicas,
        "sites": [{"name": "hospital", "indexes": places}] if places else [],
        "data": [{"indexes": "0-3", "resources": {"limits": {"memory": "3Gi"}}}],
    }
    task = {"parameters": {"seconds": "0", "values": str(megabytes * 250_000)}}
    spec = {
        "rounds": 4,
        "quorum": {"percent": 100},
        "evaluation": {"everyRounds": 0},
        "workers": workers,
        **more,
        "task": more.get("task", {}) | task,
    }
    spec["security"] = {"secureAggregation": {"mode": "off"}}
    return apply_slow_job(cluster, STUDY, name, spec)


def test_large_updates_through_the_gateway(cluster, outside):
    for pair in range(3):
        seconds = {}
        for way, places in (("directly", ""), ("through the gateway", "0-3"))[
            :: -1 if pair % 2 else 1
        ]:
            job = apply_large(cluster, f"large-{way[0]}{pair}", 100, 4, places)
            for index in range(4 if places else 0):
                outside.worker(job, "hospital", index)
            assert job.wait_end(seconds=900) == "Completed"
            seconds[way] = statistics.median(
                float(one.seconds) for one in job.status().progress.recent_rounds
            )
            record_figure(f"a round with 4 times 100 MB {way}", seconds[way], "s")
            job.kubectl("delete", "fj", job.name, "--cascade=foreground")
        record_figure(
            "through the gateway against directly",
            seconds["through the gateway"] / seconds["directly"],
            "times",
        )


@contextmanager
def halted_in_upload(site, audit, number):
    """Hold the worker of a site still when it has sent a part of its 300 MB for a round, and yield
    its process.
    """
    eventually(
        lambda: audit.exists() and f'"round": {number},' in audit.read_text(),
        f"the update of round {number}",
        seconds=600,
    )
    (watchdog,) = psutil.Process(site.pid).children()
    (worker,) = watchdog.children()  # the shipped code runs in a further child
    began = worker.io_counters().write_chars
    eventually(lambda: worker.io_counters().write_chars - began > 20e6, "a part of it")
    worker.suspend()
    try:
        assert worker.io_counters().write_chars - began < 200e6, "the fault would come too late"
        yield worker
    finally:
        with suppress(psutil.NoSuchProcess):
            worker.resume()


def test_whatever_dies_during_an_upload_costs_no_round(cluster, outside):
    with ExitStack() as stack:

        def start_proxy(port=0):
            return stack.enter_context(
                running("squid", forwarding("squid", ""), port=port, hosts="")
            )

        proxy, audit = start_proxy(), outside.folder / "faults/audit.jsonl"
        site = outside.site(
            "hospital", state="faults", HTTPS_PROXY=f"http://127.0.0.1:{proxy.port}"
        )
        job = apply_large(
            cluster,
            "larger",
            300,
            2,
            "0",
            coordinator={"checkpoint": {"volumeClaimTemplate": CLAIM}},
            **outside.ship(),
        )
        outside.approve(job, "faults")
        with halted_in_upload(site, audit, 1) as worker:
            worker.kill()
        with halted_in_upload(site, audit, 2):
            os.kill(proxy.pid, signal.SIGKILL)
            eventually(
                lambda: psutil.Process(proxy.pid).status() == psutil.STATUS_ZOMBIE,
                "the end of the proxy",
            )
        start_proxy(proxy.port)
        with halted_in_upload(site, audit, 3):
            for pod in cluster.get(
                "pods", f"--namespace={SYSTEM}", "--selector=app.kubernetes.io/component=gateway"
            )["items"]:
                kill_container(cluster, SYSTEM, pod["metadata"]["name"])
        with halted_in_upload(site, audit, 4):
            kill_container(cluster, STUDY, "larger-coordinator-1")
        assert job.wait_end(seconds=600) == "Completed"
        eventually(lambda: any(audit.parent.glob("larger-*/report.json")), "what the site keeps")
    (report,) = audit.parent.glob("larger-*/report.json")
    assert json.loads(report.read_text())["model"]["sha256"] == job.status().result.sha256
    run = read_run(job, reference("worker-numpy"))
    run.check(4)
    assert run.resumed() == [(3, 4)]
