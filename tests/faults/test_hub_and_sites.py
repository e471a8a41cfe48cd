"""A hub and its sites as processes, with shipped code, and what can go wrong between them."""

import hashlib
import json
import re
import shutil
import signal
import sys
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import psutil
import pytest
from typer.testing import CliRunner

from fedcore.cli.main import app
from fedcore.client.exit_status import PublicCause
from fedcore_studies.federation.site.gate.audit import read_audit
from support.advice import advised
from support.federation import WarmFederation
from support.json_lines import read_json_lines
from support.limits import HANG_SECONDS
from support.local_federation import HUB, write_project
from support.programs import program
from support.waiting import eventually

pytestmark = pytest.mark.studies

SUPPORT = Path(__file__).parents[1] / "support"
THREE = ("hospital", "insurer", "lab")
MASKED = {"secureAggregation": {"mode": "required"}}
SPEC = {
    "rounds": 3,
    "task": {"entrypoint": "drift_task:task", "parameters": {"seconds": "0.05", "values": "10"}},
    "quorum": {"percent": 100, "roundTimeoutSeconds": HANG_SECONDS},
    "security": {"secureAggregation": {"mode": "off"}},
}
ENDLESS = 100_000
DISHONEST = """
import sys
from fedcore.cli.main import main
from fedcore_studies.federation.offers import Offer
honest = Offer.of
Offer.of = lambda *given, **more: honest(*given, **more).model_copy(update={"epochs": 0.5})
sys.argv[0] = "fedcore"
main()
"""

LAUNCHER = "import subprocess, sys; sys.exit(subprocess.call(sys.argv[1:]))"
"""It passes on neither descriptors nor signals."""


class OneJob(WarmFederation):
    """A federation with one job, which is named study."""

    def __init__(self, folder, sites, files, spec):
        super().__init__(folder, sites)
        files = {"drift_task.py": source_of("drift_task"), **dict(files)}
        self.job = self.add_job(write_project(folder / "study", SPEC | spec, files))

    def begin(self):
        self.start_all()
        self.approve_at(self.sites, self.job)

    def finish(self):
        assert self.wait_for_end(self.job) == "Succeeded"

    def at(self, site="hospital"):
        return self.record(site, self.job)

    def folder_at(self, site="hospital"):
        return self.steward(site).state_dir / self.at(site).id

    def events(self, name):
        lines = read_json_lines(self.job.path / "events.jsonl")
        return [line for line in lines if line["event"] == name]

    def audit(self, name):
        lines = read_audit(self.folder / "hospital/site/audit.jsonl")
        return [line for line in lines if line["event"] == name]


@pytest.fixture
def submit(tmp_path, monkeypatch):
    """Return a function that sets up a `OneJob`, whose processes end with the test."""
    program("bwrap")
    monkeypatch.chdir(tmp_path)
    with ExitStack() as stack:
        yield lambda sites=("hospital",), files=(), **spec: stack.enter_context(
            closing(OneJob(tmp_path, sites, files, spec))
        )


def fedcore(*words):
    done = CliRunner().invoke(app, list(map(str, words)), catch_exceptions=False)
    assert done.exit_code == 0, done.output
    return done.stdout


def source_of(module):
    return (SUPPORT / f"{module}.py").read_text()


def model_in(folder):
    return (folder / "model.safetensors").read_bytes()


def held_in_round_two(file):
    """Return the code of a task that waits in its second round while a file exists."""
    file.touch()
    code = f"""
import os, time
class task(Drift):
    def train(self, weights, work):
        while work.round == 2 and os.path.exists({str(file)!r}):
            time.sleep(0.1)
        return super().train(weights, work)
"""
    return {"drift_task.py": source_of("drift_task") + code}


@pytest.mark.integration
def test_three_sites_mask_their_updates_and_keep_the_model_despite_a_wrong_clock(submit, tmp_path):
    study = submit(THREE, security=MASKED)
    (tmp_path / "clock").mkdir()
    (tmp_path / "clock/sitecustomize.py").write_text(
        "import time\nright = time.time\ntime.time = lambda: right() - 600\n"
    )
    study.start("insurer", PYTHONPATH=str(tmp_path / "clock"))
    study.begin()
    study.finish()

    # The partners are those that the steward was shown.
    keys = study.hub.read().keys
    shown = {text for _, text in study.at().verdict.terms}
    assert shown >= {f"insurer {keys['insurer']}", f"lab {keys['lab']}", "all 3 organizations"}
    roster = json.loads((study.folder_at() / "roster.json").read_text())
    assert list(roster.values()) == list(keys.values())
    log = (study.folder_at() / "worker-0.log").read_text()
    assert 'protects_against="the coordinator" minimum_cohort=3 colluding=1 members=all' in log

    # The coordinator has only sums, and the audit log has the site's part of them.
    assert {(event["bytes"], event["train_loss"]) for event in study.events("update")} == {
        (10 * 40, None)
    }
    assert [event["train_loss"] for event in study.events("round_closed")] == pytest.approx(
        [1, 1 / 2, 1 / 3]
    )
    assert {
        line["report"]["train_loss"] for line in study.audit("answered") if line["kind"] == "train"
    } == {1, 1 / 2, 1 / 3}
    assert not any("train_loss" in line["report"] for line in study.audit("sent"))
    summed = study.audit("summed")
    assert [(line["round"], line["members"]) for line in summed if "members" in line] == [
        (number, [0, 1, 2]) for number in (1, 2, 3)
    ]
    assert {tuple(members) for line in summed for members in line.get("metrics", {}).values()} == {
        (0, 1, 2)
    }
    assert (
        study.audit("registered")[-1]["samples"] == study.audit("sent")[-1]["report"]["samples"] > 0
    )

    # Each site has the model, and a report on itself alone.
    model = model_in(study.job.path)
    for index, name in enumerate(THREE):
        report = json.loads((study.folder_at(name) / "report.json").read_text())
        assert model_in(study.folder_at(name)) == model
        assert report["model"] == {
            "file": "model.safetensors",
            "bytes": len(model),
            "sha256": hashlib.sha256(model).hexdigest(),
        }
        assert {line["index"] for line in report["updates"]} == {index}, (
            "a site learns nothing of the others"
        )
        assert report["rounds"] == 3

    for site in map(study.processes.get, THREE):
        assert site.poll() is None, "it waits for the next job"
        site.send_signal(signal.SIGTERM)
        assert site.wait(timeout=HANG_SECONDS) == 0


@pytest.mark.long
def test_a_site_takes_part_again_when_a_job_is_resumed_after_its_strategy_failed(submit):
    source = source_of("momentum_strategy")
    study = submit(
        files={"momentum_strategy.py": source},
        strategy={"entrypoint": "momentum_strategy:Momentum"},
    )
    strategy = study.job.project / "momentum_strategy.py"
    strategy.write_text(source.replace('"steps"] += 1', '"steps"] += 1 // (1 - state["steps"])'))
    study.begin()
    assert study.wait_for_end(study.job) == "Failed"

    strategy.write_text(source)
    fedcore("resume", "study", "--detach")
    study.finish()
    assert json.loads((study.job.path / "results/seen.json").read_text())["steps"] == 3
    assert model_in(study.folder_at()) == model_in(study.job.path)


@pytest.mark.long
def test_sites_continue_a_run_and_repeat_a_masked_round_after_their_approval(submit):
    study = submit(THREE, security=MASKED)
    study.begin()
    study.finish()
    third_model = model_in(study.job.path)

    (study.job.path / "versions/000003.json").write_text("{")
    fedcore("resume", "study", "--rounds=4", "--detach")
    study.approve_at(THREE, study.job)
    for name in THREE:
        eventually(lambda name=name: "repeat rounds, from round 3 on" in study.at(name).why)
        assert len(study.events("round_closed")) == 3
        study.approve_at([name], study.job)
    study.finish()
    assert (study.job.path / "versions/000003.safetensors").read_bytes() == third_model
    assert model_in(study.folder_at() / "earlier/1") == third_model
    assert model_in(study.folder_at()) == model_in(study.job.path)


@pytest.mark.long
@pytest.mark.parametrize("security", [MASKED, SPEC["security"]], ids=["masked", "plain"])
def test_a_sampled_job_asks_for_approval_only_at_its_start_when_continued_and_when_restored(
    submit, security, tmp_path
):
    waits = f"""
import os, time
def task(context):
    while os.path.exists({str(tmp_path / "hold-")!r} + str(context.index)):
        time.sleep(0.1)
    return Drift(context)
"""
    study = submit(
        tuple("abcdef"),
        {"drift_task.py": source_of("drift_task") + waits},
        security=security,
        quorum=SPEC["quorum"] | {"workersPerRound": 3},
    )
    study.turn_off_sandbox()
    study.begin()
    study.finish()
    fedcore("resume", "study", "--rounds=5", "--detach")
    study.approve_at(study.sites, study.job)
    study.finish()

    # The last sample returns first. Otherwise the other three could repeat the round, and no site
    # would be asked for it twice.
    sample = {event["worker"] for event in study.events("update") if event["round"] == 5}
    holds = [Path(f"hold-{index}") for index in range(6) if f"worker-{index}" not in sample]
    for hold in holds:
        hold.touch()
    (study.job.path / "versions/000005.json").write_text("{")
    fedcore("resume", "study", "--rounds=6", "--detach")
    study.approve_at(study.sites, study.job)
    eventually(lambda: any(study.at(site).holds for site in study.sites))
    for hold in holds:
        hold.unlink()
    questions = {}

    def approve_repetitions():
        for site in study.sites:
            if "approval" in study.at(site).needs:
                assert site not in questions
                questions[site] = study.at(site).why.partition(",")[0]
                study.approve_at([site], study.job)
        return study.job.current_status().has_ended

    eventually(approve_repetitions)
    assert study.job.current_status().phase == "Succeeded"
    assert set(questions.values()) == {"the coordinator says that it has to repeat rounds"}


@pytest.mark.long
def test_the_slots_of_a_site_train_on_one_privacy_budget(submit):
    study = submit(
        files={"private_task.py": source_of("private_task")},
        task={"entrypoint": "private_task:PrivateVisits"},
        privacy={"epsilon": 8, "unit": "patient", "metrics": [{"name": "error", "max": 1}]},
        workload={"policy": "fixed"},
        workers={"replicas": 2, "sites": [{"name": "hospital", "indexes": "0-1"}]},
    )
    study.begin()
    study.finish()
    (ledger,) = study.folder_at().glob("state/*.ledger")
    spent = json.loads(fedcore("privacy", ledger, "--json"))
    assert [(run["unit"], run["trainings"], run["evaluations"]) for run in spent["runs"]] == [
        ("patient", 6, 6)
    ]
    assert 7.9 < spent["epsilon"] <= 8
    assert study.events("round_closed")[-1]["epsilon"] == pytest.approx(spent["epsilon"])
    assert study.events("evaluated")[-1]["metrics"] == pytest.approx({"error": 0.25}, abs=0.1)


@pytest.mark.integration
def test_a_coordinator_that_asks_for_more_than_its_hub_offered_gets_no_update(submit):
    study = submit()
    study.start(HUB, program=(sys.executable, "-c", DISHONEST))
    study.begin()
    eventually(lambda: "its worker has refused" in study.at().why)
    assert study.at().state == "waiting"
    refusals = eventually(lambda: study.audit("refused"))
    assert "1 epoch in one round, at most 0.5 are allowed" in refusals[-1]["problem"]
    assert not [line for line in study.audit("sent") if line.get("round")]


@pytest.mark.integration
def test_a_stolen_key_is_noticed_and_its_owner_outlasts_an_outage_of_the_hub(submit, tmp_path):
    study = submit(files=held_in_round_two(tmp_path / "hold"))
    study.turn_off_sandbox()
    shutil.copytree("hospital", "thief")
    study.begin()
    eventually(lambda: study.events("round_closed"))

    study.start("thief")
    study.approve_at(["thief"], study.job)
    eventually(lambda: "another process is running as" in Path("thief.log").read_text())
    eventually(
        lambda: "registration_refused" in (study.job.path / "logs/coordinator.log").read_text()
    )
    eventually(lambda: study.audit("contested"))
    eventually(
        lambda: "another process with the key of hospital" in Path("hospital.log").read_text()
    )
    study.kill("thief")

    study.kill(HUB)
    Path("hold").unlink()
    study.start(HUB)
    study.finish()


@pytest.mark.linux
@pytest.mark.long
def test_a_site_with_a_full_disk_pauses_tells_everyone_why_and_returns(submit, monkeypatch):
    monkeypatch.setenv("PYTHONDONTWRITEBYTECODE", "1")  # the limit would truncate cached bytecode
    study = submit(rounds=ENDLESS)
    study.begin()
    eventually(lambda: study.events("round_closed"))
    hospital = psutil.Process(study.processes["hospital"].pid)
    audit = Path("hospital/site/audit.jsonl")

    def limit_files(size):
        for process in [hospital, *hospital.children(recursive=True)]:
            with suppress(psutil.NoSuchProcess):
                process.rlimit(psutil.RLIMIT_FSIZE, (size, psutil.RLIM_INFINITY))

    limit_files(audit.stat().st_size + 10)
    eventually(lambda: study.events("worker_left"))
    limit_files(0)
    # The worker's last words name the cause too, before the site's agent has noticed it.
    eventually(lambda: any("disk" in event["reason"] for event in study.events("site_reported")))
    eventually(
        lambda: "Missing hospital: its disk is full." in " ".join(fedcore("why", "study").split())
    )
    _, *words = advised(fedcore("why", "study"), "fedcore site jobs")
    shown = fedcore(*words, "--state-dir=hospital/site")
    assert re.search(r"study: paused \(.*disk.* is full", shown)

    closed = len(study.events("round_closed"))
    limit_files(psutil.RLIM_INFINITY)
    eventually(lambda: len(study.events("round_closed")) > closed + 1)
    received = {event["round"] for event in study.events("update")}
    assert received <= {line.get("round") for line in study.audit("sent")}


@pytest.mark.integration
def test_the_training_runs_through_a_launcher_and_does_not_outlive_its_site(submit, tmp_path):
    study = submit(files=held_in_round_two(tmp_path / "hold"))
    study.turn_off_sandbox()
    study.set_launcher("hospital", [sys.executable, "-c", LAUNCHER])
    study.begin()
    eventually(lambda: study.events("round_closed"))
    children = psutil.Process(study.processes["hospital"].pid).children(recursive=True)
    assert any(child.cmdline()[1:3] == ["-c", LAUNCHER] for child in children)
    study.kill("hospital", children=False)

    def is_alive(process):
        with suppress(psutil.NoSuchProcess):
            return process.status() != psutil.STATUS_ZOMBIE
        return False

    eventually(lambda: not any(map(is_alive, children)))
    Path("hold").unlink()
    study.start("hospital")
    study.finish()
    assert study.at().why == "the job has ended: Completed"


IMPATIENT = """
import sys
from fedcore.cli.main import main
from fedcore_studies.federation.hub import scheduler
scheduler.BLOCKED_SECONDS = 2
sys.argv[0] = "fedcore"
main()
"""
"""A hub that does not wait a minute before it sets a paused job aside."""
GREEDY = """
import pathlib, threading
class task(Drift):
    def train(self, weights, work):
        if work.round == 2:  # the trial has to pass
            pathlib.Path("big").write_bytes(bytes(9_000_000))
            threading.Event().wait()
        return super().train(weights, work)
"""


@pytest.mark.linux
@pytest.mark.integration
def test_code_that_exceeds_a_limit_pauses_its_job_while_another_finishes(submit, tmp_path):
    study = submit(files={"drift_task.py": source_of("drift_task") + GREEDY})
    with Path("hospital/site.yaml").open("a") as policy:
        policy.write("sandbox: {diskGigabytes: 0.005}")
    files = {"drift_task.py": source_of("drift_task")}
    modest = study.add_job(write_project(tmp_path / "modest", SPEC, files))
    study.start(HUB, program=(sys.executable, "-c", IMPATIENT))
    study.begin()

    # The steward learns which limit it was, and the organizer gets a fixed sentence.
    paused = re.compile(r"study: paused \(.*sandbox\.diskGigabytes")
    eventually(lambda: paused.search(fedcore("site", "jobs", "--state-dir=hospital/site")))
    eventually(lambda: PublicCause.LIMIT in " ".join(fedcore("why", "study").split()))

    study.approve_at(study.sites, modest)
    assert study.wait_for_end(modest) == "Succeeded"
    assert not study.job.current_status().has_ended
