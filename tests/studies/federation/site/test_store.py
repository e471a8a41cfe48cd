"""A site's store, with the real agent and steward."""

import multiprocessing
import os
import random
import signal
import sqlite3
from contextlib import closing
from itertools import count

import pytest

from fedcore_studies.federation.errors import SiteStoreError
from fedcore_studies.federation.site.causes import CauseKind, VerdictCause
from fedcore_studies.federation.site.pauses import PauseReason, StorageFaults
from fedcore_studies.federation.site.store.database import FORMAT
from tests.studies.federation.site.agent.model import Job, Terms
from tests.studies.federation.site.agent.test_studies import FIRST, approved
from tests.studies.federation.site.agent.world import DAY, World, id_of, offer_of

LONG_STUDY = Terms(jobs=10_000)


def execute(world, statement):
    with closing(sqlite3.connect(world.database.path)) as connection, connection:
        return connection.execute(statement).fetchall()


def test_a_restart_finds_the_same_state():
    world = approved()
    world.requested = FIRST
    world.offer(Job(1, people=5), Job(2, kind="code"), Job(3, people=97))
    before = world.state
    world.restart()
    assert world.state == before


def test_a_file_of_another_format_is_refused_and_kept():
    world = approved()
    execute(world, f"PRAGMA user_version = {FORMAT + 1}")
    content = world.database.path.read_bytes()
    with pytest.raises(SiteStoreError, match=f"has format {FORMAT + 1}"):
        world.restart()
    assert world.database.path.read_bytes() == content


@pytest.mark.parametrize("table", ["records", "jobs", "parts", "decisions"])
def test_a_changed_digit_counts_as_damage(table):
    world = approved()
    execute(world, f"UPDATE {table} SET record = replace(record, '1', '2')")
    with pytest.raises(SiteStoreError, match="is damaged"):
        world.restart()


def test_damage_that_keeps_a_steward_from_withdrawing_stops_the_workers():
    world = approved()
    intact = world.database.path.read_bytes()
    execute(world, "UPDATE jobs SET digest = ''")
    with pytest.raises(SiteStoreError, match="is damaged"):
        world.steward.decline(world.record(FIRST).study_id, "Steward")
    world.settle()
    assert not world.runs(FIRST)
    world.database.path.write_bytes(intact)
    world.settle()
    assert world.runs(FIRST)


def test_the_largest_offer_can_be_stored_with_what_the_site_adds(monkeypatch):
    offer = offer_of(FIRST)
    size = len(offer.model_dump_json(exclude_defaults=True))
    monkeypatch.setattr("fedcore_studies.federation.offers.MAX_OFFER_BYTES", size)
    world = approved()
    world.lies = {"contested": 1000}
    world.settle()
    world.restart()
    assert world.record(FIRST).offer.contested == 1000


def test_ended_jobs_leave_the_state_and_share_their_codebook():
    first = Job(terms=Terms(columns=("ill", "age", "chol")))
    world = approved(first)
    copies = []
    for uid in range(1, 5):
        world.jobs.clear()
        world.offer(Job(uid, terms=first.terms))
        records = execute(world, "SELECT record FROM jobs UNION ALL SELECT record FROM parts")
        copies.append(str(records).count("chol"))
    assert len(set(copies)) == 1
    assert len(world.state.jobs) == 1
    assert len(world.steward.site().jobs) == 5

    world.offer(first)
    assert world.runs(first)
    assert world.record(first).verdict.jobs_left == first.terms.jobs - 5


def test_a_forgotten_offer_leaves_nothing():
    world = World()
    for rounds in 10, 20:
        world.offer(Job(rounds=rounds))
    world.jobs.clear()
    world.settle()
    assert execute(world, "SELECT digest FROM parts UNION SELECT digest FROM jobs") == []


def test_a_withdrawal_during_a_pass_comes_before_it():
    world = approved()
    world.jobs[id_of(Job(1))] = Job(1)
    world.agent.read_decisions()
    world.steward.decline(world.record(FIRST).study_id, "Steward")
    plan = world.agent.decide(world.observe(), world.now)
    assert not plan.workers
    assert not world.record(Job(1)).charges


def test_a_withdrawal_on_a_full_disk_stops_the_workers_and_is_stored_later():
    world = approved()
    study_id = world.record(FIRST).study_id
    world.fail("before")
    with pytest.raises(ValueError, match="takes effect, but without its note"):
        world.steward.decline(study_id, "Data/Privacy, Officer", "We are leaving.")
    world.settle()
    assert not world.runs(FIRST)

    world.restart()
    world.fail(None)
    world.settle()
    assert world.record(FIRST).state == "declined"
    assert world.steward.decisions(study_id).history[-1].by == "Data/Privacy, Officer"


@pytest.mark.parametrize(
    "actions", [("withdrew", "paused"), ("paused", "withdrew"), ("paused", "withdrew") * 6]
)
def test_decisions_on_a_full_disk_keep_their_order(actions):
    world = approved()
    study_id = world.record(FIRST).study_id
    world.fail("before")
    for action in actions:
        if action == "paused":
            world.steward.manage(study_id, action, "Steward")
        else:
            world.steward.decline(study_id, "Steward")

    world.fail(None)
    world.settle()
    _approval, *later = world.steward.decisions(study_id).history
    assert tuple(decision.action for decision in later) == actions
    world.approve(FIRST)
    assert world.runs(FIRST) == (actions[-1] != "paused")


def test_workers_stop_if_a_withdrawal_could_not_be_recorded():
    world = approved()
    pending = world.steward.store.folder / "pending"
    pending.rmdir()
    pending.touch()
    world.settle()
    assert not world.runs(FIRST)
    pending.unlink()
    world.settle()
    assert world.runs(FIRST)


def test_a_site_without_workers_writes_nothing():
    world = approved(ask_each=True)
    world.jobs.clear()
    world.offer(Job(1))
    paths = [world.folder, *world.folder.rglob("*")]
    for path in paths:
        os.utime(path, (0, 0))
    for _ in range(3):
        world.now += 40
        world.step()
    assert [path for path in paths if path.stat().st_mtime] == []


def test_each_line_of_the_audit_log_has_the_number_of_its_write():
    world = World()
    for uid in range(2):
        world.offer(Job(uid))
        assert world.audit[-1]["sequence"] == world.steward.store.catch_up()


def test_setting_the_clock_back_needs_a_new_approval():
    world = approved()
    for days in 9, -9:
        world.now += days * DAY
        world.restart()
        world.settle()
    assert world.record(FIRST).causes == (VerdictCause(CauseKind.SEEN_EXPIRED),)
    world.approve(FIRST)
    assert world.runs(FIRST)


def test_the_wait_after_a_fault_doubles_up_to_a_minute():
    now = 0
    faults = StorageFaults(lambda: now)
    attempts = []
    for now in range(200):
        if faults.is_due("store"):
            attempts.append(now)
            faults.add("store", PauseReason("its disk is full", ""))
    assert attempts == [0, 1, 2, 4, 8, 16, 32, 64, 124, 184]


@pytest.mark.parametrize("kind", CauseKind)
def test_no_cause_gives_its_detail_to_the_hub(kind):
    cause = VerdictCause(kind, detail="MARKER", public="a rule")
    assert cause.for_site
    assert "MARKER" not in cause.for_hub


def answer_jobs(folder, first_uid, pipe):
    """Run one job after another, and send the UID of each whose workers may start."""
    world = World(folder)
    for uid in count(first_uid):
        job = Job(uid, terms=LONG_STUDY)
        world.jobs = {id_of(job): job}
        while not world.runs(job):
            assert world.step()
        pipe.send(uid)
        world.steward.tell(id_of(job), "Steward", "Stewards write too.")


def freeze_during_a_write(process, file, draw):
    """Suspend a process in the middle of a commit, which the next reader has to roll back."""
    journal = file.with_name(f"{file.name}-journal")
    spared = draw.randrange(8)
    while process.is_alive():
        if not journal.exists():
            continue
        os.kill(process.pid, signal.SIGSTOP)
        os.waitpid(process.pid, os.WUNTRACED)
        # SQLite fills in the journal's header just before it starts to change the file.
        if journal.exists() and any(journal.read_bytes()[:8]):
            spared -= 1
            if spared < 0:
                return
        os.kill(process.pid, signal.SIGCONT)
    raise AssertionError("the site has stopped by itself")


@pytest.mark.long
def test_thirty_kills_during_writes_lose_no_count(tmp_path):
    first = Job(terms=LONG_STUDY)
    world = World(tmp_path)
    world.offer(first)
    world.approve(first)
    context = multiprocessing.get_context("spawn")
    draw = random.Random(0)
    answered = {0}
    for attempt in range(1, 31):
        receiver, sender = context.Pipe(duplex=False)
        process = context.Process(target=answer_jobs, args=(tmp_path, attempt * 1000, sender))
        process.start()
        try:
            answered.add(receiver.recv())
            freeze_during_a_write(process, world.database.path, draw)
        finally:
            process.kill()
            process.join()
        while receiver.poll():
            answered.add(receiver.recv())

        world.restart()
        world.agent.read_decisions()
        site = world.steward.site()
        charged = {int(job.offer.uid) for job in site.jobs if job.charges}
        [study] = site.studies.values()
        assert answered <= charged
        assert study.charges == len(charged)
        assert not world.agent.decisions.last_loss
