"""After a withdrawal, a site keeps its records, and nothing that its jobs have made of its rows."""

import os
from contextlib import ExitStack, closing

import pytest

from fedcore._util.files.lock import lock_file
from fedcore.client.lifecycle import Contribution
from fedcore.privacy.ledger import read_ledger
from fedcore.protocol.messages import OrderKind, UpdateReport
from fedcore.supervision.supervisor import Exited
from fedcore_studies.federation.site.causes import CauseKind
from fedcore_studies.federation.site.gate.request_record import RequestRecord, Ticket
from support import withdrawal
from support.programs import program
from support.waiting import eventually
from tests.studies.federation.site.test_consent import regression, site  # noqa: F401 - a fixture
from tests.studies.slurm.federation import HOSPITAL, SlurmFederation

pytestmark = pytest.mark.integration

# ruff: noqa: F811 - tests name that fixture

STEWARD = "Data Steward"
WORK = [
    "data/table.csv",
    "worker-0/predictions.csv",
    "worker-0.log",
    "state/worker-0/personal.pt",
    "state/worker-0/task/cache/rows",
    "state/worker-0/.fedcore/checkpoint.safetensors",
    "state/worker-0/.fedcore/.checkpoint.safetensors.part",
    "state/worker-0/.fedcore/state/000001.safetensors",
    "state/.worker-0.requests/.train.part",
]
RECORDS = [
    "model.safetensors",
    "state/.seed",
    "state/.worker-0.lock",
    "state/.worker-0.requests/sum-1234",
    "state/clinic.ledger",
    "state/worker-0/comparison.json",
    "state/worker-0/task/.secret",
    "state/worker-0/.fedcore/contract.json",
    "state/worker-0/.fedcore/masked-sums.0",
    "state/worker-0/.fedcore/opacus.json",
]


def fill(folder):
    for name in WORK + RECORDS:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text("{}")


def list_left(folder):
    return [name for name in WORK + RECORDS if (folder / name).exists()]


@pytest.fixture
def folder(site):
    """The folder of a running job."""
    site.offer(regression())
    folder = site.state_dir / site.approve().id
    assert site.running
    fill(folder)
    return folder


@pytest.mark.parametrize("has_lost_its_store", [False, True])
def test_a_restart_deletes_only_the_copy_of_the_table(site, folder, has_lost_its_store):
    site.close()
    if has_lost_its_store:
        (site.state_dir / "private/store.sqlite").unlink()
    site.open()
    assert list_left(folder) == WORK[1:] + RECORDS
    assert [*site.state_dir.glob("private/frozen/**/*.*")]


def test_the_work_goes_once_the_workers_have_stopped_but_not_after_a_pause(site, folder):
    site.steward.manage(site.steward.job("study").study_id, "paused", STEWARD)
    site.look()
    site.end(Exited("worker-0", 0))
    site.look()
    assert list_left(folder) == WORK[1:] + RECORDS

    site.steward.manage(site.steward.job("study").study_id, "resumed", STEWARD)
    site.look()
    site.steward.decline("study", STEWARD)
    site.look()
    assert "worker-0.log" in list_left(folder)
    site.end(Exited("worker-0", 0))
    site.look()
    assert list_left(folder) == RECORDS


def test_a_worker_that_has_outlived_its_site_is_waited_for(site, folder):
    lock = lock_file(folder / "state/.worker-0.lock")
    site.steward.decline("study", STEWARD)
    site.restart()
    assert list_left(folder) == WORK[1:] + RECORDS
    os.close(lock)
    site.look()
    assert list_left(folder) == RECORDS


def test_the_work_of_a_job_that_was_archived_goes_too(site, folder):
    study_id = site.steward.job("study").study_id
    site.offer()
    site.end(Exited("worker-0", 0))
    site.look()
    site.look()
    assert not site.steward.site(with_archive=False).jobs
    assert "state/worker-0/personal.pt" in list_left(folder)
    site.steward.decline(study_id, STEWARD)
    site.look()
    assert list_left(folder) == RECORDS


def test_links_are_followed_only_to_the_folder_of_an_earlier_launcher(site, folder, tmp_path):
    shared = tmp_path / "cluster/fedcore-clinic" / folder.name
    elsewhere = tmp_path / "elsewhere" / folder.name
    for index, target in enumerate([shared, elsewhere], 1):
        fill(target)
        (target / WORK[-1]).unlink()  # answers are never on a shared disk
        (folder / f"state/worker-{index}").mkdir()
        (folder / f"state/worker-{index}/task").symlink_to(target / f"state/worker-{index}/task")
    (folder / "state/worker-0/task/linked").symlink_to(elsewhere)
    site.steward.decline("study", STEWARD)
    site.restart()
    assert (list_left(shared), list_left(elsewhere)) == (RECORDS, WORK[:-1] + RECORDS)


@pytest.mark.parametrize(("answered", "may_repeat"), [(1, True), (2, False)])
def test_a_round_whose_update_is_deleted_cannot_be_repeated(site, folder, answered, may_repeat):
    requests = folder / "state/.worker-0.requests"
    record = RequestRecord(requests)
    record.counts.latest[OrderKind.TRAIN] = Ticket(2, "model")
    record.counts.failures = 2
    record.save()
    key = f'[[{answered}, "model"], 0, "", [120, 0]]'
    record.store(OrderKind.TRAIN, key, Contribution(UpdateReport(base="", samples=120)))

    site.steward.decline("study", STEWARD)
    site.restart()
    record = RequestRecord(requests)
    assert record.recall(OrderKind.TRAIN, key) is None
    assert record.counts.allows(OrderKind.TRAIN, Ticket(2, "model")) == may_repeat
    assert not record.counts.allows(OrderKind.TRAIN, Ticket(1, "model"))
    assert record.counts.failures == 2


def test_an_update_stays_until_its_repetition_is_forbidden_on_disk(site, folder):
    requests = folder / "state/.worker-0.requests"
    record = RequestRecord(requests)
    record.counts.latest[OrderKind.TRAIN] = Ticket(2, "model")
    record.save()
    (requests / "train").write_text("damaged")
    obstacle = requests / ".counts.jsonl.part"
    obstacle.mkdir()

    site.steward.decline("study", STEWARD)
    site.restart()
    assert (requests / "train").exists()
    assert "state/worker-0/task/cache/rows" not in list_left(folder)
    obstacle.rmdir()
    site.look()
    assert not (requests / "train").exists()
    assert not RequestRecord(requests).counts.allows(OrderKind.TRAIN, Ticket(2, "model"))


# -- with real processes ---------------------------------------------------------------------------


@pytest.fixture
def federate(tmp_path):
    program("bwrap")
    with ExitStack() as stack:
        yield lambda job: stack.enter_context(closing(SlurmFederation(tmp_path / "a", None, *job)))


@pytest.mark.linux
def test_a_crashed_site_keeps_no_row_and_does_not_train_without_its_state(federate):
    federation = federate(withdrawal.SCRIPT_JOB)
    withdrawal.hold_in_round_2(federation, HOSPITAL)
    assert [path for path in withdrawal.find_marked(federation) if "checkpoint" in path.name]
    withdrawal.withdraw_and_check(federation, after_crash=True)

    federation.approve_again()
    withdrawal.wait_for_lost_state(federation)
    assert withdrawal.list_answered_rounds(federation) == [1]


@pytest.mark.linux
def test_a_running_site_keeps_no_row_and_does_not_answer_a_round_again(federate):
    federation = federate(withdrawal.PRIVATE_JOB)
    hold = withdrawal.hold_in_round_2(federation, "lab")
    eventually(lambda: 2 in [line.get("round") for line in federation.audit("sent")])
    withdrawal.withdraw_and_check(federation, after_crash=False)

    federation.approve_again()
    hold.unlink()
    causes = [CauseKind.ROLLBACK]
    eventually(lambda: [cause.kind for cause in federation.at_hospital().causes] == causes)
    assert withdrawal.list_answered_rounds(federation) == [1, 2]
    [ledger] = federation.home.glob("site/*/state/*.ledger")
    assert [charge.round for charge in read_ledger(ledger) if charge.is_training] == [1, 2]
