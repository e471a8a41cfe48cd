"""What a site does, shows and reveals when it has a problem of its own."""

import errno
import json
import shutil
from pathlib import Path

import pytest

from fedcore.client.errors import WorkerExitError
from fedcore.client.exit_status import ExitReason, ExitStatus, PublicCause
from fedcore.client.options import WorkerOptions
from fedcore.privacy.ledger import Charge, open_ledger
from fedcore.protocol.errors import AccountingError
from fedcore.protocol.messages import PrivacyPlan
from fedcore.shipping.archive import pack_files
from fedcore.supervision.supervisor import Exited
from fedcore.tasks.errors import EntrypointError
from fedcore.worker.diagnosis import diagnose
from fedcore_studies.federation.site.causes import CauseKind
from fedcore_studies.federation.site.gate.audit import read_audit, write_audit
from support import private_task
from tests.studies.federation.site.test_consent import (
    BASE,
    REVIEWER,
    regression,
    review,
    with_archive,
)

pytestmark = pytest.mark.integration

OFFER = regression()


@pytest.fixture
def site(stepped_site, tmp_path):
    """A site whose steward has approved a job, which starts at the next look."""
    rows = [f"{30 + row * 7 % 41},{row % 2},usual,70\n" for row in range(60)]
    (tmp_path / "stays.csv").write_text("".join(["age,ill,ward,Weight\n", *rows]))
    (tmp_path / "logs").mkdir()
    stepped_site.set_policy(datasets={"stays": {"path": "stays.csv"}}, audit="logs/audit.jsonl")
    stepped_site.offer(regression(phase="Queued"))
    stepped_site.approve()
    stepped_site.hub.answer = ((OFFER,), "")
    return stepped_site


def look(site):
    """Return the state of the job, its reason, and what the hub is told."""
    job = site.look()
    return job.state, job.why, site.hub.report.refused.get("u")


def offer(site, **changes):
    """Change the offer, and return the state of the job."""
    return site.offer(OFFER.model_copy(update=changes)).state


@pytest.mark.parametrize(
    "change", [{"uid": "v"}, {"indexes": (1,), "replicas": 2}], ids=["another run", "another slot"]
)
def test_a_hub_cannot_renew_the_counts_of_an_approval(site, change):
    assert offer(site, **change) == "waiting"
    assert not site.started
    assert site.approve().state == "approved"


def test_after_three_failures_a_worker_restarts_only_with_an_approval(site):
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
    state, why, _ = look(site)
    assert (state, why[:39], site.started) == (
        "waiting",
        "three times, this site could not answer",
        ["worker-0"],
    )
    site.approve()
    assert "--approve-failures=3" in site.commands[-1]


def test_a_hub_can_neither_lift_a_hold_nor_hide_other_terms_behind_it(site):
    site.look()
    site.end(Exited("worker-0", 2, "invalid", PublicCause.POLICY, deviated=True))
    site.offer()
    site.restart()
    assert (offer(site), offer(site, rounds=4)) == ("waiting", "waiting")
    assert look(site)[1].startswith(
        "its terms differ from those that were approved: rounds; its worker has refused"
    )


def test_a_hub_cannot_probe_which_packages_are_installed(site):
    assert (
        len({(offer(site, entrypoint=name), look(site)[2]) for name in ("yaml:x", "absent:x")}) == 1
    )


def test_no_worker_starts_until_the_audit_log_has_every_decision(site, tmp_path):
    offer(site, rounds=4)
    shutil.rmtree(tmp_path / "logs")
    site.approve()
    state, why, told = look(site)
    assert (state, told, site.started) == ("paused", "its audit log cannot be written", [])
    assert why.endswith("audit.jsonl: No such file or directory")

    (tmp_path / "logs").mkdir()
    assert (look(site), site.started) == (("approved", "", None), ["worker-0"])
    events = [line["event"] for line in read_audit(tmp_path / "logs/audit.jsonl")]
    assert [event for event in events if event != "waiting"] == ["decided", "paused", "approved"]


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
    state, why, said = look(site)
    assert (state, said) == ("paused", told)
    assert exited.message in why
    assert why.endswith("worker-0.log")


def test_a_private_site_stops_retrying_before_its_budget_is_gone(site, tmp_path):
    plan = PrivacyPlan(epsilon=1, delta=1e-6, clip=1, rounds=3, epochs=1)
    site.set_policy(codeReviewers=[REVIEWER])
    archive = pack_files({"task.py": Path(private_task.__file__).read_bytes()})
    private = BASE.model_copy(update={"entrypoint": "task:PrivateVisits", "privacy": plan})
    site.offer(with_archive(site, archive, private))
    review(site)
    assert site.approve().state == "approved"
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
        states.append(look(site)[0])
        site.restart()  # instead of waiting for the next attempt
    assert states == ["paused", "paused", "paused", "waiting"]
    assert site.look().causes[0].kind is CauseKind.BUDGET_WASTED


def test_a_site_rejoins_a_continued_run_but_not_on_an_answer_from_before_its_end(site):
    site.look()
    offer(site, restarts=1)  # the worker has outlived a coordinator, and is replaced
    site.end(Exited("worker-0", 0, "left"))
    site.look()
    site.end(
        Exited(
            "worker-0",
            0,
            "stopped",
            "the job has ended: CheckpointFailed",
            end_reason="CheckpointFailed",
        )
    )
    assert [offer(site, restarts=1), offer(site, restarts=1, phase="Failed")] == ["ended", "ended"]
    assert (offer(site, restarts=2, phase="Running"), site.started) == (
        "approved",
        ["worker-0"] * 3,
    )


def test_repeating_rounds_needs_another_approval(site):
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
    state, why, _ = look(site)
    assert (state, "from round 7 on" in why, site.started) == ("waiting", True, ["worker-0"])
    site.approve()
    assert look(site)[0] == "approved"
    assert ["--approve-rollback=1:7" in words for words in site.commands] == [False, True]


def test_a_broken_policy_file_is_no_refusal_of_the_policy(site, tmp_path):
    (tmp_path / "site.yaml").write_text("hubs: [")
    assert look(site)[2] == "its policy file cannot be used"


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
