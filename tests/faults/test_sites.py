"""Two organizations in one job, each with a worker and a key of its own, without any
shared secret.
"""

import json
import shutil
import subprocess
import sys
import xmlrpc.client
from pathlib import Path

import pytest

from fedcore.engine.sessions import SITE_REMOVED
from fedcore.protocol.auth.keys import Challenger, create_site_key, public_text, read_site_key
from support import warm
from support.coordinator import KEY, Worker, start_coordinator, stop_coordinator
from support.json_lines import read_json_lines
from support.limits import HANG_SECONDS
from support.waiting import eventually

pytestmark = pytest.mark.studies

SUPPORT = Path(__file__).parents[1] / "support"

JOB = """\
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata: {name: study}
spec:
  rounds: 3
  task: {entrypoint: "drift_task:task", parameters: {seconds: "0.05", values: "10"}}
  quorum: {percent: 100, roundTimeoutSeconds: 100}
  security: {secureAggregation: {mode: "off"}}
  workers:
    replicas: 2
    sites:
"""


POLICY = """\
approved: {{parameters: {{seconds: "0.05", values: "10"}}}}
limits: {{epochs: {epochs}, rounds: 1000}}
audit: audit.jsonl
"""


@pytest.fixture
def study(tmp_path):
    """Return what starts the coordinator of the two sites and their workers; they end with the
    test.
    """
    started = []

    class Study:
        def __init__(self):
            self.job = JOB
            self.add_site("hospital", 0)
            self.add_site("bank", 1)
            self.coordinator = start_coordinator(tmp_path, self.job)
            self.public = Challenger(KEY).public

        def add_site(self, name, index):
            create_site_key(tmp_path / f"{name}.key")
            public = public_text(read_site_key(tmp_path / f"{name}.key"))
            self.job += f'      - name: {name}\n        indexes: "{index}"\n'
            self.job += f"        publicKey: {public}\n"

        def worker(self, site, index, *more, key=None):
            identity = [
                "--site",
                site,
                "--site-key",
                f"{key or site}.key",
                "--coordinator-key",
                self.public,
            ]
            return self._start(self.coordinator.url, index, *identity, *more)

        def _start(self, url, index, *more):
            words = [
                "--coordinator",
                url,
                "--index",
                str(index),
                "--entrypoint",
                "drift_task:task",
                *more,
            ]
            process = warm.start(
                [
                    sys.executable,
                    "-m",
                    "fedcore.cli.main",
                    "worker",
                    "--job-dir",
                    str(SUPPORT),
                    *words,
                ],
                cwd=tmp_path,
                stderr=subprocess.PIPE,
                text=True,
            )
            started.append(process)
            return process

        def restart(self, job, *, resume=True):
            """Start another coordinator at the same address."""
            stop_coordinator(self.coordinator)
            if not resume:
                shutil.rmtree(tmp_path / "run")
            self.coordinator = start_coordinator(
                tmp_path,
                job,
                f"--delivery-seconds={HANG_SECONDS}",
                "--port",
                str(self.coordinator.port),
            )

    made = Study()
    yield made
    for process in started:
        process.kill()
        process.communicate()
    stop_coordinator(made.coordinator)


@pytest.mark.integration
def test_nobody_else_gets_the_slot_of_a_site(study):
    impostor = study.worker("bank", 1, key="hospital")
    assert impostor.wait(timeout=HANG_SECONDS) == 2
    assert "the job does not let bank take part as worker 1" in impostor.stderr.read()
    with pytest.raises(xmlrpc.client.Fault, match="the token is wrong"):
        Worker(study.coordinator, 0).register()  # with a token that the organizer's key gives


@pytest.mark.integration
def test_a_second_holder_of_a_key_is_refused_while_the_first_is_there(study):
    study.worker("hospital", 0)
    eventually(lambda: study.coordinator.events("worker_registered"))
    second = study.worker("hospital", 0)
    assert second.wait(timeout=HANG_SECONDS) == 2
    assert "another process is running as" in second.stderr.read()
    eventually(
        lambda: any(
            "registration_refused" in line and "worker-0" in line for line in study.coordinator.log
        )
    )


@pytest.mark.integration
def test_a_site_that_is_suspended_is_out_at_once_and_the_round_closes_without_it(study, tmp_path):
    job = study.job.replace("percent: 100", "percent: 50").replace("rounds: 3", "rounds: 1000")
    (tmp_path / "job.yaml").write_text(job)
    # Or the three rounds may be over before it reads the file.
    eventually(lambda: study.coordinator.events("spec_changed"))
    hospital, _bank = study.worker("hospital", 0), study.worker("bank", 1)
    eventually(
        lambda: any(one["accepted"] == 2 for one in study.coordinator.events("round_closed"))
    )
    (tmp_path / "job.yaml").write_text(
        job.replace('indexes: "0"', 'indexes: "0"\n        suspended: true')
    )
    assert hospital.wait(timeout=HANG_SECONDS) == 2
    assert "the site may be suspended" in hospital.stderr.read()
    assert study.coordinator.events("worker_left")[0]["reason"] == SITE_REMOVED
    eventually(lambda: study.coordinator.events("round_closed")[-1]["accepted"] == 1)


@pytest.mark.integration
def test_a_site_does_not_talk_to_another_coordinator(study):
    study.public = Challenger("the key of another coordinator").public
    worker = study.worker("hospital", 0)
    assert worker.wait(timeout=HANG_SECONDS) == 2
    assert "does not have the key ed25519:" in worker.stderr.read()


@pytest.mark.integration
def test_a_site_that_did_not_approve_the_epochs_does_not_train(study, tmp_path):
    (tmp_path / "policy.yaml").write_text(POLICY.format(epochs=0.5))
    worker, _bank = (
        study.worker(
            "hospital", 0, "--policy", "policy.yaml", "--job", "study", "--state-dir", "state"
        ),
        study.worker("bank", 1),
    )
    assert worker.wait(timeout=HANG_SECONDS) == 2
    assert "1 epoch in one round, at most 0.5 are allowed" in worker.stderr.read()
    assert [line["event"] for line in read_json_lines(tmp_path / "audit.jsonl")[-2:]] == [
        "refused",
        "left",
    ]
    assert "epoch" not in study.coordinator.events("worker_left")[0]["reason"]


@pytest.mark.integration
def test_two_organisations_train_one_model_and_the_audit_log_names_the_weights_that_left(
    study, tmp_path
):
    (tmp_path / "policy.yaml").write_text(POLICY.format(epochs=1))
    workers = [
        study.worker(
            "hospital", 0, "--policy", "policy.yaml", "--job", "study", "--state-dir", "state"
        ),
        study.worker("bank", 1),
    ]
    assert [worker.wait(timeout=HANG_SECONDS) for worker in workers] == [0, 0]
    assert study.coordinator.process.wait(timeout=HANG_SECONDS) == 0
    assert json.loads((tmp_path / "run/summary.json").read_text())["phase"] == "Succeeded"
    sent = [
        line
        for line in read_json_lines(tmp_path / "audit.jsonl")
        if line["event"] == "sent" and "sha256" in line
    ]
    assert {line["round"] for line in sent} >= {1, 2, 3}
    assert all("metrics" not in line["report"] for line in sent)


@pytest.mark.integration
def test_a_site_that_was_away_at_the_end_gets_the_model(study, tmp_path):
    job = study.job.replace(
        "percent: 100, roundTimeoutSeconds: 100", "percent: 50, roundTimeoutSeconds: 1"
    )
    study.restart(job, resume=False)
    away = study.worker("bank", 1, "--slow", "1000", "--model-file", "unused.safetensors")
    eventually(lambda: study.coordinator.events("worker_registered"))
    away.kill()
    study.worker("hospital", 0)
    eventually(
        lambda: any("waiting_for_sites sites=bank" in line for line in study.coordinator.log)
    )
    summary = json.loads((tmp_path / "run/summary.json").read_text())
    assert (summary["phase"], summary["sites_undelivered"]) == ("Succeeded", ["bank"])
    study.coordinator.process.terminate()
    assert study.coordinator.process.wait(timeout=HANG_SECONDS) == 0

    study.restart(job)
    late = study.worker("bank", 1, "--finish-only", "--model-file=late.safetensors")
    assert late.wait(timeout=HANG_SECONDS) == 0
    final = tmp_path / "run/model.safetensors"
    assert (tmp_path / "late.safetensors").read_bytes() == final.read_bytes()
