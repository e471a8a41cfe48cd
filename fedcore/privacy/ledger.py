"""A dataset's privacy ledger: one JSON line per round of private training or evaluation on it,
across all jobs.

Training is charged before it starts, so a crash still spends the budget. Reading, checking and
charging happen under one lock, so two jobs cannot both spend the remaining budget. Each line has a
checksum, so that a damaged digit cannot lower what is spent.
"""

from __future__ import annotations

import os
from contextlib import contextmanager
from datetime import datetime  # noqa: TC003 - pydantic reads the annotations
from functools import lru_cache
from typing import TYPE_CHECKING

from fedcore._util.files.checksums import dump_checked, load_checked
from fedcore._util.files.lock import lock_file
from fedcore._util.files.sync import sync_directory, sync_file
from fedcore.privacy.accounting import GaussianSteps
from fedcore.privacy.errors import AccountingError

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path
    from typing import BinaryIO

    from fedcore._util.files.guarded_path import GuardedPath

_LOCK_SECONDS = 300.0
"""Lock timeout. Each worker holds the lock while it computes an epsilon, which takes up to a few
seconds."""


class Charge(GaussianSteps):
    """The charge for one round of training, or for one evaluation."""

    at: datetime
    job: str
    """Name of the job, or its id at the site; empty if the worker does not know it."""
    run: str
    index: int
    """Index of the worker in its job."""
    round: int
    """The round that was trained, or the version that was evaluated."""
    unit: str = "record"
    """The unit of privacy. Charges for different units cannot be composed."""
    model: str | None = None
    """For an evaluation: the ID of the global model."""
    metrics: dict[str, float] | None = None
    """For an evaluation: the noisy metrics. Sending them again costs nothing."""


class Ledger:
    """A ledger that this process has locked, see `open_ledger`."""

    def __init__(self, path: Path, file: BinaryIO) -> None:
        self._file = file
        self.charges, self._length = _parse(path, file.read())

    def charge(self, charge: Charge) -> None:
        """Append a charge. It is durable when this returns."""
        self._file.seek(self._length)
        self._length += self._file.write(dump_checked(charge.model_dump(mode="json")) + b"\n")
        self._file.truncate()
        self._file.flush()
        sync_file(self._file.fileno())
        self.charges.append(charge)


@contextmanager
def open_ledger(path: Path) -> Iterator[Ledger]:
    """Lock and read a ledger, creating the file if necessary.

    Its folder is never created, so that a volume that is not mounted cannot pass for a dataset with
    an unspent budget.

    Raises
    ------
    AccountingError
        It cannot be read or written, is damaged, or stays locked.
    """
    with _naming(path):
        descriptor = lock_file(path, _LOCK_SECONDS)
        if descriptor is None:
            raise AccountingError(
                f"another process has held the lock on the privacy ledger {path} for "
                f"{_LOCK_SECONDS:.0f} s; stop that process"
            )
        with os.fdopen(descriptor, "r+b") as file:
            sync_directory(path.parent)
            yield Ledger(path, file)


def read_ledger(path: Path | GuardedPath) -> list[Charge]:
    """Return the charges without locking the ledger, oldest first.

    Raises
    ------
    AccountingError
        It cannot be read, or is damaged.
    """
    with _naming(path):
        return _parse(path, path.read_bytes())[0]


def _parse(path: Path | GuardedPath, content: bytes) -> tuple[list[Charge], int]:
    """Return the charges and their length in bytes.

    A truncated charge is ignored, because its training never started.
    """
    *lines, rest = content.split(b"\n")
    start, torn = b'{"sampling_rate":', rest.rstrip(b"\0")
    charges = []
    try:
        for line in lines:
            charges.append(_parse_line(line))  # noqa: PERF401 - the message needs the number of the line
    except ValueError:
        pass
    else:
        # A complete charge without a trailing newline may have been spent, and the file then saved
        # by an editor.
        if start.startswith(torn[: len(start)]) and not torn.rstrip().endswith(b"}"):
            return charges, len(content) - len(rest)
    raise AccountingError(
        f"{path}:{len(charges) + 1}: this line of the privacy ledger is damaged; restore the file "
        "from a backup"
    )


@lru_cache(maxsize=4096)  # the whole ledger is read for each round
def _parse_line(line: bytes) -> Charge:
    fields = load_checked(line)
    if not fields.keys() <= Charge.model_fields.keys():
        raise ValueError("unknown key")
    return Charge.model_validate(fields)


@contextmanager
def _naming(path: Path | GuardedPath) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise AccountingError(f"cannot use the privacy ledger {path}: {error.strerror}") from error
