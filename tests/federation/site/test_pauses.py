"""What a site does, shows and reveals when it has a problem of its own."""

import errno
import json
import sys
from types import SimpleNamespace

import pytest

from fedcore.cli.site import approve
from fedcore.client.errors import WorkerExitError
from fedcore.client.exit_status import ExitReason, ExitStatus, PublicCause
from fedcore.client.options import WorkerOptions
from fedcore.federation.offers import Offer
from fedcore.federation.site.gate.audit import write_audit
from fedcore.privacy.errors import AccountingError
from fedcore.privacy.ledger import Charge, open_ledger
from fedcore.protocol.messages import PrivacyPlan
from fedcore.supervision.supervisor import Exited
from fedcore.tasks.errors import EntrypointError
from fedcore.worker.diagnosis import diagnose

RULE = {
    "name": "study",
    "approval": "none",
    "entrypoint": "paused_task:task",
    "limits": {"epochs": 1, "rounds": 9},
}
OFFER = Offer(
    uid="u",
    name="study",
    coordinator_key="k",
    indexes=(0,),
    entrypoint=RULE["entrypoint"],
    rounds=3,
    epochs=1,
    algorithm="x",
)
TASK = "from support.drift_task import task\n"


@pytest.fixture
def site(stepped_site, tmp_path, monkeypatch):
    """A site that is offered a job with installed code."""
    (tmp_path / "code").mkdir()
    (tmp_path / "code/paused_task.py").write_text(TASK)
    monkeypatch.syspath_prepend(tmp_path / "code")
    (tmp_path / "logs").mkdir()
    stepped_site.set_policy(jobs=[RULE], audit="logs/audit.jsonl")
    stepped_site.hub.answer = ((OFFER,), "")

    def look():
        """Return the state of the job, its reason, and what the hub is told."""
        job = stepped_site.look()
        return job.state, job.why, stepped_site.hub.report.refused.get("u")

    def offer(**changes):
        return stepped_site.offer(OFFER.model_copy(update=changes)).state

    shared = {
        name: getattr(stepped_site, name)
        for name in ("hub", "started", "commands", "signals", "end", "restart")
    }
    yield SimpleNamespace(look=look, offer=offer, withdraw=stepped_site.offer, **shared)
    sys.modules.pop("paused_task", None)


@pytest.mark.parametrize(
    "change", [{"uid": "v"}, {"indexes": (0, 1)}], ids=["another run", "another slot"]
)
def test_automatic_approval_does_not_renew_the_counts(site, tmp_path, change):
    assert (site.offer(), site.offer(rounds=4)) == ("approved", "approved")
    site.end(Exited("worker-0", 0, "left"))
    assert site.offer(**change) == "waiting"
    assert "approved automatically before" in site.look()[1]
    approve(job="study", state_dir=tmp_path / "state", yes=True)
    assert site.look()[0] == "approved"


def test_after_three_failures_a_worker_restarts_only_with_an_approval(site, tmp_path):
    site.look()
    site.end(
        Exited(
            "worker-0",
            2,
            "invalid",
            "start this worker with --approve-failures 3",
            cause="FAILURES",
            approval="3",
        )
    )
    state, why, _ = site.look()
    assert (state, why[:39], site.started) == (
        "waiting",
        "three times, this site could not answer",
        ["worker-0"],
    )
    approve(job="study", state_dir=tmp_path / "state", yes=True)
    assert (site.look()[0], site.commands[-1][-2:]) == ("approved", ["--approve-failures", "3"])


def test_a_hub_can_neither_lift_a_hold_nor_hide_other_terms_behind_it(site, tmp_path):
    (tmp_path / "site.yaml").write_text(json.dumps({"jobs": [RULE | {"approval": "once"}]}))
    site.look()
    approve(job="study", state_dir=tmp_path / "state", yes=True)
    site.look()
    site.end(Exited("worker-0", 2, "invalid", PublicCause.POLICY, deviated=True))
    site.withdraw()
    site.restart()
    assert (site.offer(), site.offer(rounds=4)) == ("waiting", "waiting")
    assert site.look()[1].startswith(
        "its terms differ from those that were approved: rounds; its worker has refused"
    )


def test_a_hub_cannot_probe_which_packages_are_installed(site):
    assert (
        len({(site.offer(entrypoint=name), site.look()[2]) for name in ("yaml:x", "absent:x")}) == 1
    )


def test_no_worker_starts_until_the_audit_log_has_every_decision(site, tmp_path):
    (tmp_path / "logs").rmdir()
    state, why, told = site.look()
    assert (state, told, site.started) == ("paused", "its audit log cannot be written", [])
    assert why.endswith("audit.jsonl: No such file or directory")
    (tmp_path / "logs").mkdir()
    assert (site.look(), site.started) == (("approved", "", None), ["worker-0"])
    lines = (tmp_path / "logs/audit.jsonl").read_text().splitlines()
    assert [json.loads(line)["event"] for line in lines] == ["approved", "paused", "approved"]


@pytest.mark.parametrize(
    ("exited", "told"),
    [
        (Exited("worker-0", 5), "its disk is full"),
        (Exited("worker-0", 137), "its worker was killed, for example for lack of memory"),
        (Exited("worker-0", 1, "crashed", "KeyError at secret.py:7"), "it failed; see its own log"),
        (
            Exited("worker-0", 2, "invalid", "no secret", cause="DATA"),
            "its data cannot be read; the path may be wrong",
        ),
    ],
)
def test_a_worker_that_fails_pauses_the_job_and_only_a_fixed_sentence_leaves(site, exited, told):
    site.look()
    site.end(exited)
    state, why, said = site.look()
    assert (state, said) == ("paused", told)
    assert exited.message in why
    assert why.endswith("worker-0.log")


def test_a_private_site_stops_retrying_before_its_budget_is_gone(site, tmp_path):
    plan = PrivacyPlan(epsilon=1, delta=1e-6, clip=1, rounds=3, epochs=1)
    site.hub.answer = ((OFFER.model_copy(update={"privacy": plan}),), "")
    site.look()
    (folder,) = (tmp_path / "state").glob("study-*")
    (folder / "state").mkdir()
    states = []
    for number in (1, 2, 2, 2):
        charge = Charge(
            at="2026-01-01T00:00:00Z",
            job=folder.name,
            run="r",
            index=0,
            round=number,
            sampling_rate=1,
            noise_multiplier=1,
            steps=1,
        )
        with open_ledger(folder / "state/clinic.ledger") as ledger:
            ledger.charge(charge)
        site.end(Exited("worker-0", 1, "crashed"))
        states.append(site.look()[0])
    assert states == ["paused", "paused", "paused", "waiting"]
    assert site.look()[1].startswith("3 attempts at one round have each spent privacy budget")


def test_a_site_rejoins_a_continued_run_but_not_on_an_answer_from_before_its_end(site):
    site.look()
    site.offer(restarts=1)  # the worker has outlived a coordinator
    site.end(
        Exited(
            "worker-0",
            0,
            "stopped",
            "the job has ended: CheckpointFailed",
            end_reason="CheckpointFailed",
        )
    )
    assert [site.offer(restarts=1), site.offer(restarts=1, phase="Failed")] == ["ended", "ended"]
    assert (site.offer(restarts=2, phase="Running"), site.started) == (
        "approved",
        ["worker-0", "worker-0"],
    )


def test_repeating_rounds_needs_an_approval_whatever_the_policy_says(site, tmp_path):
    site.look()
    site.end(
        Exited(
            "worker-0",
            2,
            "invalid",
            "start this worker with --approve-rollback 1:7",
            cause="ROLLBACK",
            approval="1:7",
            first_repeated_round=7,
        )
    )
    state, why, _ = site.look()
    assert (state, "from round 7 on" in why, site.started) == ("waiting", True, ["worker-0"])
    approve(job="study", state_dir=tmp_path / "state", yes=True)
    assert site.look()[0] == "approved"
    assert ["--approve-rollback 1:7" in " ".join(words) for words in site.commands] == [False, True]


def test_missing_code_and_a_broken_policy_file_are_no_refusals_of_the_policy(site, tmp_path):
    (tmp_path / "code/paused_task.py").unlink()
    assert site.look()[2] == PublicCause.IMPORT
    (tmp_path / "site.yaml").write_text("jobs: [")
    assert site.look()[2] == "its policy file cannot be used"


def test_a_line_after_one_that_a_full_disk_has_cut_short_can_be_read(tmp_path):
    (tmp_path / "audit").write_text('{"at": "20')
    write_audit(tmp_path / "audit", "sent", round=4)
    assert json.loads((tmp_path / "audit").read_text().splitlines()[1])["round"] == 4


def raised_from(error, origin):
    error.__cause__ = origin
    return error


@pytest.mark.parametrize(
    ("origin", "data", "loading", "cause"),
    [
        (OSError(errno.ENOSPC, ""), "data", False, PublicCause.DISK_FULL),
        (
            raised_from(AccountingError(), OSError(errno.EFBIG, "")),
            "data",
            False,
            PublicCause.DISK_FULL,
        ),
        (
            raised_from(AccountingError(), OSError(errno.EACCES, "")),
            "data",
            False,
            PublicCause.LEDGER,
        ),
        (OSError(errno.EROFS, "", "state/worker/file"), "data", False, PublicCause.STATE),
        (EntrypointError("no module"), "data", True, PublicCause.IMPORT),
        (ValueError(), "elsewhere", True, PublicCause.DATA),
        (OSError(errno.ENOENT, "", "data/table.csv"), "data", True, PublicCause.DATA),
        (OSError(errno.ENOENT, "", "data/patient-7.png"), "data", False, None),
        (ValueError(), "data", True, None),
    ],
)
def test_a_worker_finds_the_cause_of_its_failure(
    tmp_path, monkeypatch, origin, data, loading, cause
):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "data").mkdir()
    options = WorkerOptions(
        coordinator="http://localhost:1",
        entrypoint="a:b",
        state_dir=tmp_path / "state",
        data_dir=tmp_path / data,
    )
    error = raised_from(WorkerExitError(ExitStatus(ExitReason.CRASHED, "it failed")), origin)
    status = diagnose(error.status, error, options, loading=loading)
    assert (status.cause, status.exit_code) == (cause, 5 if cause is PublicCause.DISK_FULL else 1)
