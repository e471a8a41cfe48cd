"""What a site's agent and its steward read and write."""

from __future__ import annotations

import json
import os
import time
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, TypeVar

from pydantic import BaseModel

from fedcore._util.files.guarded_path import GuardedPath
from fedcore._util.files.sync import sync_directory
from fedcore_studies.federation.site.decisions import Approval, Review, SiteDecision
from fedcore_studies.federation.site.frozen_data import PeopleSet
from fedcore_studies.federation.site.records import (
    PRIVATE,
    SiteRecord,
    StudyRecord,
    StudyRequestRecord,
)
from fedcore_studies.federation.site.store.database import SiteDatabase, digest_of, verified
from fedcore_studies.federation.site.store.format_1 import upgrade_records
from fedcore_studies.federation.site.store.job_rows import JobRows, delete_job, write_job

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping, Sequence
    from pathlib import Path
    from sqlite3 import Connection

    from fedcore_studies.federation.site.agent.plan import SitePlan
    from fedcore_studies.federation.site.records import JobRecord

STORE = "store.sqlite"
_Model = TypeVar("_Model", bound=BaseModel)
_DECISION_CLASSES: dict[str, type[SiteDecision]] = {"approved": Approval, "reviewed": Review}
_KINDS: dict[type[BaseModel], str] = {
    SiteRecord: "site",
    StudyRecord: "study",
    StudyRequestRecord: "request",
    PeopleSet: "people",
}
_MAX_SEQUENCE = 2**53
_MAX_NAME_BYTES = 75
"""Keeps the name of a pending decision's file within 255 bytes."""


class SiteStore:
    """The store in a site's state directory. Its methods raise `SiteStoreError`."""

    def __init__(self, state_dir: Path) -> None:
        self.folder = state_dir / PRIVATE
        self.database = SiteDatabase(self.folder / STORE, upgrade_records)
        self.run_lock = self.folder / ".run.lock"
        """Held by ``fedcore site run``."""
        self._counter = GuardedPath(state_dir) / "sequence"
        """Has the number of the latest write. Unlike the audit log, it is never a pipe."""
        self._expected = 0
        # The following are empty files, which can usually be created on a full disk.
        self._pending = self.folder / "pending"
        """Has a file ``ACTION,SUBJECT,PERSON`` for each withdrawal that could not be stored."""
        self._stale = self.folder / "stale"
        """Exists while the agent cannot write."""

    def archive(self, sha256: str) -> Path:
        """Return where the archive of code with this digest is kept."""
        return self.folder / f"{sha256}.tar.gz"

    # -- the sequence ------------------------------------------------------------------------------

    def expect(self, number: int) -> None:
        """Note that a write has had this number. A store without it has lost records."""
        if number < _MAX_SEQUENCE:  # it may come from a file that workers can change
            self._expected = max(self._expected, number)

    def catch_up(self) -> int:
        """Return the number of the latest write.

        Before that, create a missing store, and record any loss and any pending withdrawals.
        """
        self.database.create_if_missing()
        if os.path.lexists(self.database.damage_mark):
            self._confirm_repair()
        # Writers update the counter last, so reading it first cannot make the store look older.
        self._read_counter()
        with self.database.transaction() as connection:
            number = _read_sequence(connection)
            is_current = number >= self._expected and not self._list_pending()
        if not is_current:
            with self._writing() as connection:  # entering it records both
                number = _read_sequence(connection)
        self.expect(number)
        return number

    def _confirm_repair(self) -> None:
        """Read every record, which raises for as long as one is damaged."""
        self.database.check()
        self.read_site()
        self.read_decisions()
        self.read_released()
        with self.database.translating_errors():
            self.database.damage_mark.unlink(missing_ok=True)

    @contextmanager
    def _writing(self) -> Iterator[Connection]:
        """Yield a transaction for writing, in which any loss and withdrawals are already stored."""
        with self.database.transaction(writes=True) as connection:
            # 1. Notice a loss. No number is used twice, or another backup could pass as current.
            self._read_counter()
            if _read_sequence(connection) < self._expected:
                connection.execute("UPDATE sequence SET number = ?", (self._expected,))
                _add_decision(connection, SiteDecision(action="lost", at=time.time()))

            # 2. Store the pending withdrawals, which came before the caller's write.
            pending = self._list_pending()
            for file in pending:
                _add_decision(connection, _read_pending(file))

            yield connection
            number = _read_sequence(connection)

        # 3. The rest follows the commit, so that a crash does not look like a loss.
        self.expect(number)
        with suppress(OSError):
            for file in pending:
                file.unlink(missing_ok=True)
            self._counter.write(str(number).encode())

    def _read_counter(self) -> None:
        # An unreadable counter says nothing about the store, and the next write replaces it.
        with suppress(OSError, ValueError):
            self.expect(int(self._counter.read_bytes()))

    # -- decisions ---------------------------------------------------------------------------------

    def read_decisions(self, after: int = 0) -> list[SiteDecision]:
        """Return the decisions whose numbers are higher than this, oldest first."""
        query = "SELECT action, record, digest FROM decisions WHERE number > ? ORDER BY number"
        return self._select_decisions(query, after)

    def read_decisions_on(self, subject: str) -> list[SiteDecision]:
        """Return the decisions about the study, request or job with this ID, oldest first."""
        query = """SELECT action, record, digest FROM decisions JOIN subjects ON decision = number
            WHERE id = ? ORDER BY number"""
        return self._select_decisions(query, subject)

    def _select_decisions(self, query: str, value: object) -> list[SiteDecision]:
        with self.database.transaction() as connection:
            rows = connection.execute(query, (value,)).fetchall()
        with self.database.translating_errors():
            return [
                _parse(_DECISION_CLASSES.get(action, SiteDecision), *row) for action, *row in rows
            ]

    @contextmanager
    def deciding(self) -> Iterator[list[SiteDecision]]:
        """Yield a list for new decisions, and store them. Meanwhile, nobody else can write."""
        decisions: list[SiteDecision] = []
        self.catch_up()  # the caller has to see a pending withdrawal
        with self._writing() as connection:
            yield decisions
            for decision in decisions:
                _add_decision(connection, decision)

    # -- when writes fail --------------------------------------------------------------------------

    def leave_pending(self, decision: SiteDecision) -> None:
        """Keep a withdrawal or a pause that cannot be stored. `catch_up` fails until it is."""
        [subject] = decision.subjects
        person = decision.by.encode()[:_MAX_NAME_BYTES].hex()
        with self.database.translating_errors():
            # The order matters: a withdrawal ends an earlier pause, but not a later one.
            position = max(map(_pending_position, self._list_pending()), default=0) + 1
            (self._pending / f"{position},{decision.action},{subject},{person}").touch()
            sync_directory(self._pending)

    def check_withdrawals(self) -> None:
        """Raise `SiteStoreError` if not even `leave_pending` would work."""
        probe = self._pending / ".probe"
        with self.database.translating_errors():
            self._pending.mkdir(exist_ok=True)
            probe.touch()
            probe.unlink()

    def _list_pending(self) -> list[Path]:
        return sorted(self._pending.glob("[0-9]*,*,*,*"), key=_pending_position)

    def set_stale(self, *, is_stale: bool) -> None:
        """Tell the console and the commands whether the agent fails to write, if possible."""
        with suppress(OSError):
            if is_stale:
                self._stale.touch()
            else:
                self._stale.unlink()

    def find_write_problem(self) -> str:
        """Return why the jobs may be out of date, or an empty string."""
        if not os.access(self.folder, os.W_OK):
            return f"{self.folder.parent} is read-only"
        if self._stale.exists():
            return f"the disk of {self.folder.parent} is full or failing"
        return ""

    # -- the agent's state -------------------------------------------------------------------------

    def read_site(self, *, with_archive: bool = True) -> SiteRecord | None:
        """Return the state without `SiteRecord.released`, or None if the site has never run."""
        if not self.database.exists():
            return None
        with self.database.transaction() as connection:
            sites = _read_records(connection, SiteRecord)
            studies = _read_records(connection, StudyRecord)
            requests = _read_records(connection, StudyRequestRecord)
            jobs = JobRows(connection, "TRUE" if with_archive else "is_archived = 0")
        if not sites:
            return None
        [site] = sites.values()
        site.studies = studies
        site.requests = list(requests.values())
        with self.database.translating_errors():
            site.jobs = jobs.parse()
        return site

    def read_released(self) -> dict[str, PeopleSet]:
        """Return `SiteRecord.released`, which only the agent needs."""
        with self.database.transaction() as connection:
            return _read_records(connection, PeopleSet)

    def read_requests(self) -> list[StudyRequestRecord]:
        """Return `SiteRecord.requests`."""
        with self.database.transaction() as connection:
            return list(_read_records(connection, StudyRequestRecord).values())

    def find_jobs(self, names: Collection[str]) -> list[JobRecord]:
        """Return the jobs with these IDs or names, archived or not."""
        with self.database.transaction() as connection:
            matches = [JobRows(connection, "id = ? OR name = ?", (name, name)) for name in names]
        with self.database.translating_errors():
            return [job for rows in matches for job in rows.parse()]

    def save(self, before: SiteRecord, plan: SitePlan) -> bool:
        """Store what a pass has changed, with its lines for the audit log.

        If anything has been written since the pass's observation, return False instead.
        """
        state = plan.state
        with self._writing() as connection:
            if _read_sequence(connection) != plan.sequence:
                return False
            number = _advance_sequence(connection)

            # The site's row leaves out the collections, whose items have rows of their own.
            emptied: dict[str, Any] = {"jobs": [], "requests": [], "studies": {}, "released": {}}
            _write_records(connection, {}, {"site": state.model_copy(update=emptied)})
            _write_records(connection, before.studies, state.studies)
            _write_records(connection, before.released, state.released)
            _write_records(
                connection,
                {request.id: request for request in before.requests},
                {request.id: request for request in state.requests},
            )
            _write_jobs(connection, before.jobs, plan)
            for line in plan.audit_lines:
                record = json.dumps(line | {"sequence": number})
                connection.execute(
                    "INSERT INTO unlogged VALUES (NULL, ?, ?)", (record, digest_of(record))
                )
        return True

    def read_unlogged(self) -> list[dict[str, Any]]:
        """Return the lines that the audit log still lacks, oldest first."""
        with self.database.transaction() as connection:
            rows = connection.execute("SELECT record, digest FROM unlogged ORDER BY position")
            return [json.loads(verified(*row)) for row in rows]

    def forget_unlogged(self, count: int) -> None:
        """Forget the oldest of those lines, because the audit log now has them."""
        with self.database.transaction(writes=True) as connection:
            connection.execute(
                """DELETE FROM unlogged
                WHERE position IN (SELECT position FROM unlogged ORDER BY position LIMIT ?)""",
                (count,),
            )


def _read_sequence(connection: Connection) -> int:
    [(number,)] = connection.execute("SELECT number FROM sequence")
    return int(number)


def _advance_sequence(connection: Connection) -> int:
    connection.execute("UPDATE sequence SET number = number + 1")
    return _read_sequence(connection)


def _add_decision(connection: Connection, decision: SiteDecision) -> None:
    decision.number = _advance_sequence(connection)
    record = decision.model_dump_json(by_alias=True)
    row = (decision.number, decision.action, record, digest_of(record))
    connection.execute("INSERT INTO decisions VALUES (?, ?, ?, ?)", row)
    for subject in decision.subjects:
        connection.execute("INSERT INTO subjects VALUES (?, ?)", (subject, decision.number))


def _pending_position(file: Path) -> int:
    return int(file.name.partition(",")[0])


def _read_pending(file: Path) -> SiteDecision:
    _position, action, subject, person = file.name.split(",", 3)
    name = bytes.fromhex(person).decode(errors="ignore")
    fields = {"action": action, "subjects": [subject], "by": name, "at": time.time()}
    return SiteDecision.model_validate(fields)


def _parse(kind: type[_Model], record: str, digest: str) -> _Model:
    return kind.model_validate_json(verified(record, digest), strict=False)


def _read_records(connection: Connection, kind: type[_Model]) -> dict[str, _Model]:
    query = "SELECT id, record, digest FROM records WHERE kind = ? ORDER BY rowid"
    return {name: _parse(kind, *row) for name, *row in connection.execute(query, (_KINDS[kind],))}


def _write_records(
    connection: Connection, before: Mapping[str, BaseModel], after: Mapping[str, BaseModel]
) -> None:
    """Write the records that have changed, and delete those that are gone. Both are by ID."""
    if after is before:
        return
    for name in before.keys() - after.keys():
        kind = _KINDS[type(before[name])]
        connection.execute("DELETE FROM records WHERE kind = ? AND id = ?", (kind, name))
    for name, model in after.items():
        if (name, model) in before.items():  # unchanged
            continue
        record = model.model_dump_json(by_alias=True)
        connection.execute(
            """INSERT INTO records VALUES (?, ?, ?, ?)
            ON CONFLICT (kind, id) DO UPDATE SET record = excluded.record, digest = excluded.digest
            """,
            (_KINDS[type(model)], name, record, digest_of(record)),
        )


def _write_jobs(connection: Connection, before: Sequence[JobRecord], plan: SitePlan) -> None:
    earlier = {job.id: job for job in before}
    for job in plan.state.jobs:
        if job != earlier.get(job.id):
            write_job(connection, job, is_archived=False)
    for job in plan.archived:
        write_job(connection, job, is_archived=True)
    kept = {job.id for job in plan.state.jobs + plan.archived}
    for job_id in earlier.keys() - kept:
        delete_job(connection, job_id)
