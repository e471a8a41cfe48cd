"""A dataset's privacy ledger, which is shared by all jobs.

It has one JSON line for each round of private training or evaluation on the dataset.

Training is charged before it starts, so a crash still spends the budget. Reading, checking and
charging happen under one lock, so two jobs cannot both spend the remaining budget. Each line has a
checksum, so that a damaged digit cannot lower what is spent.

Processes of several versions may share a ledger, so each line has its own format, and none is ever
rewritten. A line of a later format states it under the key ``format``.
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
from fedcore.protocol.errors import AccountingError

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path
    from typing import BinaryIO

    from fedcore._util.files.guarded_path import GuardedPath

_LOCK_SECONDS = 300.0
"""Lock timeout. Each worker holds the lock while it computes an epsilon, which takes up to a few
seconds."""

LEDGER_FORMAT = 1
"""Raise it with any change of what a line stores."""
_LINE_START = b'{"sampling_rate":'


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

    @property
    def is_training(self) -> bool:
        """Whether it is for a round of training, and not for an evaluation."""
        return self.model is None


class _UnknownFormatError(Exception):
    """An intact line has the format that is the argument."""


class Ledger:
    """A ledger that this process has locked, see `open_ledger`."""

    def __init__(self, path: Path, file: BinaryIO) -> None:
        self._file = file
        self.charges, self._length = _parse(path, file.read())

    def charge(self, charge: Charge) -> None:
        """Append a charge. It is durable when this returns."""
        line = dump_checked(charge.model_dump(mode="json")) + b"\n"
        # Write after the last complete line, over anything that a crash has left there.
        self._file.seek(self._length)
        self._length += self._file.write(line)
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
    with _as_accounting_error(path):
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
    with _as_accounting_error(path):
        charges, _ = _parse(path, path.read_bytes())
    return charges


def _parse(path: Path | GuardedPath, content: bytes) -> tuple[list[Charge], int]:
    """Return the charges and their length in bytes.

    A truncated charge at the end is ignored, because its training never started.
    """
    *lines, unterminated = content.split(b"\n")
    charges = []
    for number, line in enumerate(lines, start=1):
        try:
            charges.append(_parse_line(line))
        except ValueError:
            raise _damaged_line(path, number) from None
        except _UnknownFormatError as error:
            raise AccountingError(
                f"{path}:{number}: this line of the privacy ledger has format {error}, which this "
                "FedCore cannot read. Nothing was changed. Use the FedCore that wrote it"
            ) from None
    if not _is_truncated_charge(unterminated):
        raise _damaged_line(path, len(lines) + 1)
    return charges, len(content) - len(unterminated)


def _is_truncated_charge(tail: bytes) -> bool:
    """Return whether the bytes after the last newline, if any, can be an interrupted write."""
    # After a crash, a file system may fill the unwritten part of a file with zeros.
    text = tail.rstrip(b"\0")
    starts_like_charge = _LINE_START.startswith(text[: len(_LINE_START)])
    # A complete charge may have been spent, and its newline then removed by an editor.
    is_complete = text.rstrip().endswith(b"}")
    return starts_like_charge and not is_complete


def _damaged_line(path: Path | GuardedPath, number: int) -> AccountingError:
    return AccountingError(
        f"{path}:{number}: this line of the privacy ledger is damaged; restore this line "
        "from a backup and keep the others, or the budget spent since then is forgotten"
    )


@lru_cache(maxsize=4096)  # the whole ledger is read for each round
def _parse_line(line: bytes) -> Charge:
    fields = load_checked(line)
    stated_format = fields.pop("format", LEDGER_FORMAT)
    if stated_format != LEDGER_FORMAT:
        raise _UnknownFormatError(stated_format)
    if not fields.keys() <= Charge.model_fields.keys():
        raise ValueError("unknown key")
    return Charge.model_validate(fields)


@contextmanager
def _as_accounting_error(path: Path | GuardedPath) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise AccountingError(f"cannot use the privacy ledger {path}: {error.strerror}") from error
