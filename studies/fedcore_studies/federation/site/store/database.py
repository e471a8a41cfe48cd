"""The SQLite file of a site.

It uses a rollback journal, so it is a single file at rest and can be read on a full disk. Each
transaction has its own connection, and therefore notices a file that has been replaced.
"""

from __future__ import annotations

import hashlib
import sqlite3
from contextlib import closing, contextmanager, suppress
from typing import TYPE_CHECKING

from pydantic import ValidationError

from fedcore._util.files.sync import NO_SPACE
from fedcore_studies.federation.errors import SiteStoreError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from contextlib import AbstractContextManager
    from pathlib import Path

FORMAT = 3
"""The file's ``user_version``. Raise it with any change of a table or a record."""
_EARLIER_FORMAT = 1
"""The number of both formats 1 and 2. Format 3 has changed nothing else."""
_LOCK_SECONDS = 10.0
_NO_SPACE_CODES = {sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR_WRITE}
"""SQLite reports a limit on the size of files as a failed write."""
_SCHEMA = """
CREATE TABLE sequence (number INTEGER NOT NULL);
INSERT INTO sequence VALUES (0);

CREATE TABLE decisions (number INTEGER PRIMARY KEY, action TEXT, record TEXT, digest TEXT);
CREATE TABLE subjects (id TEXT, decision INTEGER, PRIMARY KEY (id, decision)) WITHOUT ROWID;

-- The site itself, its studies, their requests, and the sets of people that jobs have used.
CREATE TABLE records (kind TEXT, id TEXT, record TEXT, digest TEXT, PRIMARY KEY (kind, id));

CREATE TABLE jobs (
    position INTEGER PRIMARY KEY, id TEXT UNIQUE, name TEXT, is_archived INTEGER, record TEXT,
    digest TEXT
);
CREATE INDEX jobs_by_name ON jobs (name);
CREATE INDEX jobs_by_state ON jobs (is_archived);

-- Offers and other parts that jobs share.
CREATE TABLE parts (digest TEXT PRIMARY KEY, record TEXT);
CREATE TABLE job_parts (job TEXT, digest TEXT, PRIMARY KEY (job, digest)) WITHOUT ROWID;
CREATE INDEX job_parts_by_digest ON job_parts (digest);

-- Lines that the audit log still lacks.
CREATE TABLE unlogged (position INTEGER PRIMARY KEY, record TEXT, digest TEXT)
"""


def digest_of(record: str) -> str:
    """Return the digest that is stored with a record. SQLite's own checks miss a changed text."""
    return hashlib.sha256(record.encode()).hexdigest()[:32]


def verified(record: str, digest: str) -> str:
    """Return a record, or raise `sqlite3.DatabaseError` if it has another digest."""
    if digest_of(str(record)) != digest:
        raise sqlite3.DatabaseError("a record does not match its digest")
    return record


class SiteDatabase:
    """Runs transactions. All failures are raised as `SiteStoreError`.

    ``upgrade_records`` converts the records of the earlier formats.
    """

    def __init__(self, path: Path, upgrade_records: Callable[[sqlite3.Connection], None]) -> None:
        self.path = path
        self._upgrade_records = upgrade_records
        self.damage_mark = path.with_name("damaged")
        """An empty file by which whoever meets damage tells the agent, which works from memory."""
        self._uri = f"{path.absolute().as_uri()}?mode=rw"

    def exists(self) -> bool:
        """Return whether there is a file with tables."""
        with self.translating_errors():
            if not self.path.exists():
                return False
            with self._connect() as connection:
                return _read_format(connection) != 0

    def create_if_missing(self) -> None:
        """Create the file and its tables, unless they exist."""
        if self.exists():
            return
        with self.translating_errors():
            self.path.touch(0o600)
            with self._connect() as connection, connection:
                connection.executescript(f"BEGIN; {_SCHEMA}; PRAGMA user_version = {FORMAT};")

    def check(self) -> None:
        """Check the structure of the whole file."""
        with self.transaction() as connection:
            [(result,)] = connection.execute("PRAGMA integrity_check(1)")
            if result != "ok":
                raise sqlite3.DatabaseError(result)

    @contextmanager
    def transaction(self, *, writes: bool = False) -> Iterator[sqlite3.Connection]:
        """Yield a connection, and commit durably unless the block raises.

        With ``writes``, other writers wait from the start of the block. The first such transaction
        also migrates a file of an earlier format. Until then, readers get a migrated copy.
        """
        with self.translating_errors(), self._connect() as connection, connection:
            if writes:
                # FULL would not sync the journal's deletion, so a power cut could undo a commit.
                connection.execute("PRAGMA synchronous = EXTRA")
                connection.execute("PRAGMA fullfsync = ON")  # for macOS
            connection.execute("BEGIN IMMEDIATE" if writes else "BEGIN")
            found = _read_format(connection)
            if found not in {_EARLIER_FORMAT, FORMAT}:
                raise SiteStoreError(
                    f"{self.path} has format {found}, but this FedCore reads format {FORMAT}; "
                    "install the version that wrote it. Nothing was changed, and the models are "
                    f"in the jobs' folders in {self.path.parents[1]}"
                )
            if found == FORMAT:
                yield connection
            elif writes:
                yield self._migrate(connection)
            else:
                with closing(sqlite3.connect(":memory:")) as copy:
                    connection.backup(copy)
                    yield self._migrate(copy)

    def _migrate(self, connection: sqlite3.Connection) -> sqlite3.Connection:
        self._upgrade_records(connection)
        connection.execute(f"PRAGMA user_version = {FORMAT}")
        return connection

    @contextmanager
    def translating_errors(self) -> Iterator[None]:
        """Tell faults of the machine, which may pass, from damage to the file."""
        try:
            yield
        except OSError as error:
            message = f"cannot use {error.filename or self.path}: {error.strerror}"
            raise SiteStoreError(message, is_disk_full=error.errno in NO_SPACE) from error
        except sqlite3.OperationalError as error:
            is_full = getattr(error, "sqlite_errorcode", None) in _NO_SPACE_CODES
            raise SiteStoreError(
                f"cannot use {self.path}: {error}", is_disk_full=is_full
            ) from error
        except (sqlite3.DatabaseError, ValidationError) as error:
            with suppress(OSError):
                self.damage_mark.touch()
            raise SiteStoreError(
                f"{self.path} is damaged; restore it from a backup, or move it away. Unless the "
                "backup is current, every study then needs a new approval"
            ) from error

    def _connect(self) -> AbstractContextManager[sqlite3.Connection]:
        return closing(
            sqlite3.connect(self._uri, uri=True, timeout=_LOCK_SECONDS, isolation_level=None)
        )


def _read_format(connection: sqlite3.Connection) -> int:
    [(number,)] = connection.execute("PRAGMA user_version")
    return int(number)
