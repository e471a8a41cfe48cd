"""Two organizations in one job, each with a worker and a key of its own, without any
shared secret.
"""

import hashlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import textwrap
import xmlrpc.client
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from fedcore.engine.sessions import SITE_REMOVED
from fedcore.protocol.auth.keys import Challenger, create_site_key, public_text, read_site_key
from support import warm
from support.advice import advised
from support.coordinator import FEDCORE, KEY, Worker, start_coordinator, stop_coordinator, until
from support.json_lines import read_json_lines
from support.limits import HANG_SECONDS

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
jobs:
  - name: study
    approval: {approval}
    entrypoint: "drift_task:task"
    parameters: {{seconds: any, values: any}}
    limits: {{epochs: {epochs}, rounds: 1000}}
reveal: {{metrics: [{metrics}]}}
audit: audit.jsonl
"""
DISHONEST = """
import sys
from fedcore.cli.main import main
from fedcore.federation.offers import Offer
honest = Offer.of
Offer.of = lambda *given, **more: honest(*given, **more).model_copy(update={"epochs": 0.5})
sys.argv[0] = "fedcore"
main()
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
            for index, name in enumerate(("hospital", "bank")):
                create_site_key(tmp_path / f"{name}.key")
                public = public_text(read_site_key(tmp_path / f"{name}.key"))
                self.job += (
                    f'      - name: {name}\n        indexes: "{index}"\n'
                    f"        publicKey: {public}\n"
                )
            self.code = tmp_path / "installed"
            self.code.mkdir()
            shutil.copy(SUPPORT / "drift_task.py", self.code)
            self.coordinator = start_coordinator(tmp_path, self.job)
            self.public = Challenger(KEY).public

        def fedcore(self, *words):
            return warm.run(
                [FEDCORE, *words],
                cwd=tmp_path,
                capture_output=True,
                text=True,
                timeout=HANG_SECONDS,
                check=True,
            )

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

        def site(
            self,
            name,
            approval="none",
            *,
            state=None,
            python_path="",
            entrypoint="drift_task:task",
            metrics="loss",
            more="",
        ):
            """Start ``fedcore site run``, whose files lie in a folder with the name of the site."""
            state = state or name
            policy = POLICY.format(approval=approval, epochs=5, metrics=metrics)
            policy = policy.replace("drift_task:task", entrypoint) + more
            (tmp_path / f"{name}.yaml").write_text(policy.replace("audit.jsonl", f"{name}.jsonl"))
            hub = ["--hub", self.coordinator.url, "--hub-key", self.public]
            words = [
                "site",
                "run",
                *hub,
                "--key",
                f"{name}.key",
                "--policy",
                f"{name}.yaml",
                "--state-dir",
                state,
            ]
            with (tmp_path / f"{state}.log").open("w") as log:
                paths = os.pathsep.join(
                    filter(None, [python_path, str(self.code), os.environ.get("PYTHONPATH")])
                )
                process = warm.start(
                    [FEDCORE, *words],
                    cwd=tmp_path,
                    stderr=log,
                    env={**os.environ, "PYTHONPATH": paths},
                )
            started.append(process)
            return process

        def offered(self, name):
            """Return what a site makes of the job, once it knows of one."""
            file = tmp_path / name / "private/jobs.json"
            until(lambda: file.exists() and json.loads(file.read_text())["jobs"])
            return json.loads(file.read_text())["jobs"][-1]

        def restart(self, job, *, program=(FEDCORE,), resume=True):
            """Start another coordinator at the same address."""
            stop_coordinator(self.coordinator)
            if not resume:
                shutil.rmtree(tmp_path / "run")
            self.coordinator = start_coordinator(
                tmp_path, job, "--port", str(self.coordinator.port), program=program
            )

    made = Study()
    yield made
    for process in started:
        process.kill()
        process.communicate()
    stop_coordinator(made.coordinator)


@pytest.mark.slow
def test_nobody_else_gets_the_slot_of_a_site(study):
    stranger = study.worker("bank", 1, key="hospital")
    assert stranger.wait(timeout=HANG_SECONDS) == 2
    assert "the job does not let bank take part as worker 1" in stranger.stderr.read()
    with pytest.raises(xmlrpc.client.Fault, match="the token is wrong"):
        Worker(study.coordinator, 0).register()  # with a token that the organizer's key gives


@pytest.mark.slow
def test_a_second_holder_of_a_key_is_refused_while_the_first_is_there(study):
    study.worker("hospital", 0)
    until(lambda: study.coordinator.events("worker_registered"))
    second = study.worker("hospital", 0)
    assert second.wait(timeout=HANG_SECONDS) == 2
    assert "another live process" in second.stderr.read()
    until(
        lambda: any(
            "registration_refused" in line and "worker-0" in line for line in study.coordinator.log
        )
    )


@pytest.mark.slow
def test_a_site_that_is_suspended_is_out_at_once_and_the_round_closes_without_it(study, tmp_path):
    job = study.job.replace("percent: 100", "percent: 50").replace("rounds: 3", "rounds: 1000")
    (tmp_path / "job.yaml").write_text(job)
    # Or the three rounds may be over before it reads the file.
    until(lambda: study.coordinator.events("spec_changed"))
    hospital, _bank = study.worker("hospital", 0), study.worker("bank", 1)
    until(lambda: any(one["accepted"] == 2 for one in study.coordinator.events("round_closed")))
    (tmp_path / "job.yaml").write_text(
        job.replace('indexes: "0"', 'indexes: "0"\n        suspended: true')
    )
    assert hospital.wait(timeout=HANG_SECONDS) == 2
    assert "the site may be suspended" in hospital.stderr.read()
    assert study.coordinator.events("worker_left")[0]["reason"] == SITE_REMOVED
    until(lambda: study.coordinator.events("round_closed")[-1]["accepted"] == 1)


@pytest.mark.slow
def test_a_site_does_not_talk_to_another_coordinator(study):
    study.public = study.fedcore("site", "coordinator", "other.key").stdout.strip()
    assert KEY not in study.public
    worker = study.worker("hospital", 0)
    assert worker.wait(timeout=HANG_SECONDS) == 2
    assert "does not have the key ed25519:" in worker.stderr.read()


@pytest.mark.slow
def test_a_site_that_did_not_approve_the_epochs_does_not_train(study, tmp_path):
    (tmp_path / "policy.yaml").write_text(POLICY.format(approval="once", epochs=0.5, metrics=""))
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


@pytest.mark.slow
def test_two_organisations_train_one_model_and_the_audit_log_names_the_weights_that_left(
    study, tmp_path
):
    assert study.fedcore("site", "coordinator", "token.key").stdout.strip() == study.public
    (tmp_path / "policy.yaml").write_text(POLICY.format(approval="once", epochs=1, metrics=""))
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


# -- fedcore site run: the site's side finds its jobs by itself ------------------------------------


def audit(tmp_path, event):
    return [line for line in read_json_lines(tmp_path / "hospital.jsonl") if line["event"] == event]


@pytest.mark.slow
def test_sites_find_their_job_and_keep_its_model_also_with_a_clock_that_is_ten_minutes_wrong(
    study, tmp_path
):
    (tmp_path / "clock").mkdir()
    (tmp_path / "clock/sitecustomize.py").write_text(
        "import time\nright = time.time\ntime.time = lambda: right() - 600\n"
    )
    sites = [study.site("hospital", python_path=str(tmp_path / "clock")), study.site("bank")]
    assert study.coordinator.process.wait(timeout=HANG_SECONDS) == 0
    assert len(study.coordinator.events("round_closed")) == 3
    until(
        lambda: (
            [study.offered(name)["state"] for name in ("hospital", "bank")] == ["ended", "ended"]
        )
    )
    for index, name in enumerate(("hospital", "bank")):
        folder = tmp_path / name / study.offered(name)["id"]
        report = json.loads((folder / "report.json").read_text())
        model = (folder / "model.safetensors").read_bytes()
        assert model == (tmp_path / "run/model.safetensors").read_bytes()
        assert report["model"] == {
            "file": "model.safetensors",
            "bytes": len(model),
            "sha256": hashlib.sha256(model).hexdigest(),
        }
        assert {line["index"] for line in report["updates"]} == {index}, (
            "a site learns nothing of the others"
        )
        assert report["rounds"] == 3
    for site in sites:
        assert site.poll() is None, "it waits for the next job"
        site.send_signal(signal.SIGTERM)
        assert site.wait(timeout=HANG_SECONDS) == 0


@pytest.mark.slow
def test_sites_take_part_again_when_a_failed_strategy_is_corrected(study, tmp_path, monkeypatch):
    source = (SUPPORT / "momentum_strategy.py").read_text()
    (tmp_path / "momentum_strategy.py").write_text(
        source.replace('state["steps"] += 1', 'state["steps"] += 1 // (1 - state["steps"])')
    )
    monkeypatch.setenv("FEDCORE_JOB_DIR", str(tmp_path))
    job = study.job.replace(
        "  rounds: 3\n", '  rounds: 3\n  strategy: {entrypoint: "momentum_strategy:Momentum"}\n'
    )
    study.restart(job, resume=False)
    study.site("hospital")
    study.site("bank")
    assert study.coordinator.process.wait(timeout=HANG_SECONDS) == 1
    until(
        lambda: (
            [study.offered(name)["state"] for name in ("hospital", "bank")] == ["ended", "ended"]
        )
    )
    (tmp_path / "momentum_strategy.py").write_text(source)
    study.restart(job)
    assert study.coordinator.process.wait(timeout=HANG_SECONDS) == 0
    assert json.loads((tmp_path / "run/results/seen.json").read_text())["steps"] == 3
    assert [path.read_bytes() for path in tmp_path.glob("bank/*/model.safetensors")] == [
        (tmp_path / "run/model.safetensors").read_bytes()
    ]


@pytest.mark.slow
def test_a_site_that_was_away_at_the_end_gets_model_and_report(study, tmp_path):
    job = study.job.replace(
        "percent: 100, roundTimeoutSeconds: 100", "percent: 50, roundTimeoutSeconds: 1"
    )
    study.restart(job, resume=False)
    away = study.worker("bank", 1, "--slow", "1000", "--model-file", "unused.safetensors")
    until(lambda: study.coordinator.events("worker_registered"))
    away.kill()
    study.worker("hospital", 0)
    until(lambda: any("waiting_for_sites sites=bank" in line for line in study.coordinator.log))
    summary = json.loads((tmp_path / "run/summary.json").read_text())
    assert (summary["phase"], summary["sites_undelivered"]) == ("Succeeded", ["bank"])
    study.coordinator.process.terminate()
    assert study.coordinator.process.wait(timeout=HANG_SECONDS) == 0

    study.restart(job)
    study.site("bank")
    assert study.coordinator.process.wait(timeout=HANG_SECONDS) == 0
    until(lambda: study.offered("bank")["state"] == "ended")
    report = json.loads(
        (tmp_path / "bank" / study.offered("bank")["id"] / "report.json").read_text()
    )
    assert (
        report["model"]["sha256"]
        == hashlib.sha256((tmp_path / "run/model.safetensors").read_bytes()).hexdigest()
    )
    del summary["sites_undelivered"]
    assert json.loads((tmp_path / "run/summary.json").read_text()) == summary | {
        "workers_unfinished": {}
    }


@pytest.mark.long
def test_sites_continue_a_run_and_repeat_a_masked_round_after_their_approval(study, tmp_path):
    names, third = (
        ("hospital", "bank", "clinic"),
        study.fedcore("site", "init", "clinic").stdout.replace('"0"', '"2"'),
    )
    job = study.job.replace('mode: "off"', "").replace(
        "replicas: 2", "replicas: 3"
    ) + textwrap.indent(third, 6 * " ")
    study.restart(job, resume=False)
    for name in names:
        study.site(name)
    assert study.coordinator.process.wait(timeout=HANG_SECONDS) == 0
    third_model = (tmp_path / "run/model.safetensors").read_bytes()
    (tmp_path / "run/versions/000003.json").write_text("{")
    study.restart(job.replace("rounds: 3", "rounds: 4"))
    for name in names:
        until(lambda name=name: "repeat rounds, from round 3 on" in study.offered(name)["why"])
        assert len(study.coordinator.events("round_closed")) == 3
        study.fedcore("site", "approve", "study", "--yes", "--state-dir", name)
    assert study.coordinator.process.wait(timeout=HANG_SECONDS) == 0
    assert (tmp_path / "run/versions/000003.safetensors").read_bytes() == third_model
    (earlier,), (final,) = (
        tmp_path.glob("bank/*/earlier/1/model.safetensors"),
        tmp_path.glob("bank/*/model.safetensors"),
    )
    assert (earlier.read_bytes(), final.read_bytes()) == (
        third_model,
        (tmp_path / "run/model.safetensors").read_bytes(),
    )


@pytest.mark.long
@pytest.mark.parametrize("masked", [True, False])
def test_a_sampled_job_asks_for_approval_only_at_its_start_when_continued_and_when_restored(
    study, tmp_path, masked
):
    names, job = (
        ["hospital", "bank", "c", "d", "e", "f"],
        study.job.replace("replicas: 2", "replicas: 6"),
    )
    for index in range(2, 6):
        job += textwrap.indent(
            study.fedcore("site", "init", names[index]).stdout.replace('"0"', f'"{index}"'), 6 * " "
        )
    job = (job.replace('mode: "off"', "") if masked else job).replace(
        "percent: 100", "percent: 100, workersPerRound: 3"
    )

    def approve_until_the_end():
        asked = {name: [] for name in names}

        def has_ended():
            for name in names:
                if (
                    "approval" in (offered := study.offered(name))["needs"]
                    and offered["why"] not in asked[name]
                ):
                    asked[name].append(offered["why"])
                    study.fedcore("site", "approve", "study", "--yes", "--state-dir", name)
            return study.coordinator.process.poll() is not None and all(
                study.offered(name)["state"] == "ended" for name in names
            )

        until(has_ended)
        assert study.coordinator.process.returncode == 0
        return {tuple(why.partition(",")[0] for why in reasons) for reasons in asked.values()}

    study.restart(job, resume=False)
    for name in names:
        study.site(name, "once")
    assert approve_until_the_end() == {("nobody has approved it yet",)}
    study.restart(job.replace("rounds: 3", "rounds: 5"))
    more = ("its terms differ from those that were approved: rounds",)
    assert approve_until_the_end() == {more}
    trained = [
        names[int(one["worker"].removeprefix("worker-"))]
        for one in study.coordinator.events("update")
        if one["round"] == 5
    ]
    (tmp_path / "run/versions/000005.json").write_text("{")
    study.restart(job.replace("rounds: 3", "rounds: 6"))
    # These return first. Otherwise the other three could repeat the round, and no site would be
    # asked for it twice.
    until(lambda: all(study.offered(name)["why"].startswith(more) for name in trained))
    for name in trained:
        study.fedcore("site", "approve", "study", "--yes", "--state-dir", name)
    repeat = ("the coordinator says that it has to repeat rounds",)
    until(lambda: all(study.offered(name)["why"].startswith(repeat) for name in trained))
    assert approve_until_the_end() - {more, more + repeat} == {repeat}


@pytest.mark.smoke
def test_three_sites_mask_their_updates_among_the_partners_that_were_approved(study, tmp_path):
    third = study.fedcore("site", "init", "clinic").stdout.replace('"0"', '"2"')
    job = study.job.replace('mode: "off"', "").replace(
        "replicas: 2", "replicas: 3"
    ) + textwrap.indent(third, 6 * " ")
    study.restart(f"{job}    code: {{mayDiffer: [drift_task.py]}}\n", resume=False)
    (tmp_path / "other").mkdir()
    (tmp_path / "other/drift_task.py").write_text(
        f"{(study.code / 'drift_task.py').read_text()}# another version\n"
    )
    study.site("hospital", "once")
    study.site("bank")
    study.site("clinic", python_path=str(tmp_path / "other"))
    until(lambda: study.offered("hospital")["state"] == "waiting")
    shown = study.fedcore("site", "approve", "study", "--yes", "--state-dir", "hospital").stdout
    keys = {
        name: public_text(read_site_key(tmp_path / f"{name}.key"))
        for name in ("hospital", "bank", "clinic")
    }
    assert (
        f"partners     bank {keys['bank']}\n               clinic {keys['clinic']}\n"
        "  smallest sum all 3 organizations\n" in shown
    )
    assert study.coordinator.process.wait(timeout=HANG_SECONDS) == 0
    (roster,), (log,) = (
        tmp_path.glob("hospital/*/roster-*.json"),
        tmp_path.glob("hospital/*/worker-0.log"),
    )
    assert list(json.loads(roster.read_text()).values()) == list(keys.values())
    assert (
        'protects_against="the coordinator" minimum_cohort=3 colluding=1 members=all'
        in log.read_text()
    )
    assert log.read_text().count("code_differs workers=2 ") == 1
    assert {(one["bytes"], one["train_loss"]) for one in study.coordinator.events("update")} == {
        (10 * 40, None)
    }
    assert [one["train_loss"] for one in study.coordinator.events("round_closed")] == pytest.approx(
        [1, 1 / 2, 1 / 3]
    )
    assert {
        line["report"]["train_loss"]
        for line in audit(tmp_path, "answered")
        if line["kind"] == "train"
    } == {1, 1 / 2, 1 / 3}
    assert not any("train_loss" in line["report"] for line in audit(tmp_path, "sent"))
    summed = audit(tmp_path, "summed")
    assert [(line["round"], line["members"]) for line in summed if "members" in line] == [
        (number, [0, 1, 2]) for number in (1, 2, 3)
    ]
    assert {tuple(members) for line in summed for members in line.get("metrics", {}).values()} == {
        (0, 1, 2)
    }
    assert (
        audit(tmp_path, "registered")[-1]["samples"]
        == audit(tmp_path, "sent")[-1]["report"]["samples"]
        > 0
    )


@pytest.mark.long
def test_the_slots_of_a_site_train_on_one_privacy_budget(study, tmp_path):
    shutil.copy(SUPPORT / "private_task.py", study.code)
    privacy = (
        "  privacy: {epsilon: 8, unit: patient, metrics: [{name: error, max: 1}]}\n"
        "  workload: {policy: fixed}\n  workers:"
    )
    job = (
        study.job.partition("      - name: bank")[0]
        .replace('indexes: "0"', 'indexes: "0-1"')
        .replace("  workers:", privacy)
    )
    study.restart(job.replace("drift_task:task", "private_task:PrivateVisits"), resume=False)
    study.site("hospital", entrypoint="private_task:PrivateVisits", metrics="error")
    assert study.coordinator.process.wait(timeout=HANG_SECONDS) == 0
    (ledger,) = tmp_path.glob("hospital/*/state/*.ledger")
    spent = json.loads(study.fedcore("privacy", str(ledger), "--json").stdout)
    assert [(one["unit"], one["trainings"], one["evaluations"]) for one in spent["runs"]] == [
        ("patient", 6, 6)
    ]
    assert 7.9 < spent["epsilon"] <= 8
    assert study.coordinator.events("round_closed")[-1]["epsilon"] == pytest.approx(
        spent["epsilon"]
    )
    assert study.coordinator.events("evaluated")[-1]["metrics"] == pytest.approx(
        {"error": 0.25}, abs=0.1
    )


@pytest.mark.slow
def test_a_site_trains_after_its_approval_until_the_code_changes(study, tmp_path):
    # An output in the project's folder, which differs at each start.
    with (study.code / "drift_task.py").open("a") as code:
        code.write(
            "import os, pathlib\n"
            "pathlib.Path(__file__).with_name('output.json').write_text(str(os.getpid()))\n"
        )
    study.restart(
        study.job.replace("percent: 100", "percent: 50").replace("rounds: 3", "rounds: 1000"),
        resume=False,
    )
    study.worker("bank", 1)
    study.site("hospital", "once")
    until(lambda: study.offered("hospital")["state"] == "waiting")
    said = study.fedcore("site", "jobs", "--state-dir", "hospital").stdout
    assert "study: waiting (nobody has approved it yet)" in said
    assert not [
        one for one in study.coordinator.events("worker_registered") if one["worker"] == "worker-0"
    ]

    def trains():
        study.fedcore("site", "approve", "study", "--yes", "--state-dir", "hospital")
        before = len(study.coordinator.events("round_closed"))
        until(
            lambda: any(
                one["accepted"] == 2 for one in study.coordinator.events("round_closed")[before:]
            )
        )

    trains()
    assert (study.code / "output.json").exists()
    (study.code / "helper.py").write_text("")
    until(lambda: study.offered("hospital")["state"] == "waiting")
    assert audit(tmp_path, "waiting")[-1]["problem"].endswith(
        "code has changed since it was approved: helper.py added"
    )
    listed = study.fedcore("site", "jobs", "--files", "--state-dir", "hospital").stdout
    assert "e3b0c44298fc helper.py" in listed
    assert "not covered  output.json (output)" in listed
    until(lambda: study.coordinator.events("round_closed")[-1]["accepted"] == 1)
    trains()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "after"),
    [
        pytest.param('values: "10"', 'values: "11"', id="parameters"),
        pytest.param("spec:\n", "spec:\n  workload: {epochs: 2}\n", id="epochs"),
    ],
)
def test_a_job_that_asks_for_something_else_is_asked_about_again(study, tmp_path, before, after):
    job = study.job.replace("percent: 100", "percent: 50").replace("rounds: 3", "rounds: 1000")
    study.restart(job, resume=False)
    bank = study.worker("bank", 1)
    study.site("hospital", "once")
    until(lambda: study.offered("hospital")["state"] == "waiting")
    study.fedcore("site", "approve", "study", "--yes", "--state-dir", "hospital")
    until(lambda: any(one["accepted"] == 2 for one in study.coordinator.events("round_closed")))
    approved = study.offered("hospital")["offer"]
    bank.kill()  # its task was created with the old parameters
    study.restart(job.replace(before, after), resume=False)
    study.worker("bank", 1)
    until(lambda: study.offered("hospital")["offer"]["uid"] != approved["uid"])
    until(lambda: study.offered("hospital")["state"] == "waiting")
    assert len({line["spec_sha256"] for line in audit(tmp_path, "waiting")}) == 2
    until(lambda: study.coordinator.events("round_closed"))
    assert {one["worker"] for one in study.coordinator.events("update")} == {"worker-1"}


@pytest.mark.slow
def test_a_coordinator_that_asks_for_more_than_its_hub_offered_gets_no_update(study, tmp_path):
    # It outlives the refusal.
    job = study.job.replace("percent: 100", "percent: 50").replace("rounds: 3", "rounds: 1000")
    study.restart(job, program=(sys.executable, "-c", DISHONEST), resume=False)
    study.site("hospital")
    until(lambda: study.offered("hospital")["state"] == "waiting")
    assert "its worker has refused" in study.offered("hospital")["why"]
    assert (
        "1 epoch in one round, at most 0.5 are allowed" in audit(tmp_path, "refused")[-1]["problem"]
    )
    assert not [line for line in audit(tmp_path, "sent") if line.get("round")]


@pytest.mark.slow
def test_a_site_goes_on_after_an_outage_of_its_hub(study, tmp_path):
    study.job = study.job.replace('seconds: "0.05"', 'seconds: "2"')
    study.restart(study.job, resume=False)
    study.site("hospital")
    study.site("bank")
    until(lambda: study.coordinator.events("round_closed"))
    study.restart(study.job)
    assert study.coordinator.process.wait(timeout=HANG_SECONDS) == 0
    until(lambda: study.offered("hospital")["state"] == "ended")


@pytest.mark.slow
def test_the_owner_of_a_key_and_the_organiser_learn_that_somebody_else_uses_it(study, tmp_path):
    study.site("hospital")
    until(lambda: study.coordinator.events("worker_registered"))
    study.site("hospital", state="thief")
    until(
        lambda: any(
            "registration_refused" in line and "worker-0" in line for line in study.coordinator.log
        )
    )
    until(lambda: "another live process" in (tmp_path / "thief.log").read_text())
    until(lambda: "key_used_elsewhere" in (tmp_path / "hospital.log").read_text())
    until(lambda: audit(tmp_path, "contested"))


@pytest.mark.linux
@pytest.mark.long
def test_a_site_with_a_full_disk_pauses_tells_everyone_why_and_returns(study, tmp_path):
    study.restart(study.job.replace("rounds: 3", "rounds: 1000"), resume=False)
    hospital = psutil.Process(study.site("hospital").pid)
    study.site("bank", "once")

    def why():
        return " ".join(study.fedcore("why", "run").stdout.split())

    until(lambda: study.coordinator.events("site_reported"))
    assert "Missing bank: it is waiting for approval at the site." in why()
    _, *words = advised(why(), "fedcore site jobs")
    assert "approv" in study.fedcore(*words, "--state-dir", "bank").stdout
    study.fedcore("site", "approve", "study", "--yes", "--state-dir", "bank")
    until(lambda: study.coordinator.events("round_closed"))

    def limit_files(size):
        for process in [hospital, *hospital.children(recursive=True)]:
            with suppress(psutil.NoSuchProcess):
                process.rlimit(psutil.RLIMIT_FSIZE, (size, psutil.RLIM_INFINITY))

    limit_files((tmp_path / "hospital.jsonl").stat().st_size + 10)
    until(lambda: study.coordinator.events("worker_left"))
    limit_files(0)
    until(lambda: study.coordinator.events("site_reported")[-1]["reason"] == "its disk is full")
    assert "Missing hospital: its disk is full." in why()
    shown = study.fedcore("site", "jobs", "--state-dir", "hospital").stdout
    assert re.match(r"study: paused \(.*disk.* is full", shown)
    closed = len(study.coordinator.events("round_closed"))
    limit_files(psutil.RLIM_INFINITY)
    until(lambda: len(study.coordinator.events("round_closed")) > closed + 1)
    received = {
        one["round"] for one in study.coordinator.events("update") if one["worker"] == "worker-0"
    }
    recorded = re.findall(
        r'"event": "sent".*"round": (\d+),.*}$',
        (tmp_path / "hospital.jsonl").read_text(),
        re.MULTILINE,
    )
    assert received <= set(map(int, recorded))


@pytest.mark.slow
def test_a_worker_runs_through_a_launcher_and_does_not_outlive_its_site(study):
    launcher = (
        "launcher: "
        f"{json.dumps([sys.executable, '-c', 'import subprocess, sys; sys.exit(subprocess.call(sys.argv[1:]))'])}"  # noqa: E501
    )
    hospital = study.site("hospital", more=launcher)  # it passes on neither descriptors nor signals
    until(lambda: study.coordinator.events("worker_registered"))
    children = psutil.Process(hospital.pid).children(recursive=True)
    assert any(child.cmdline()[1:2] == ["-c"] for child in children)
    hospital.kill()

    def is_alive(process):
        with suppress(psutil.NoSuchProcess):
            return process.status() != psutil.STATUS_ZOMBIE
        return False

    until(lambda: not any(map(is_alive, children)))
    study.restart(study.job)
    study.site("hospital", more=launcher)
    study.worker("bank", 1)
    assert study.coordinator.process.wait(timeout=HANG_SECONDS) == 0
    until(lambda: study.offered("hospital")["why"] == "the job has ended: Completed")
