"""A slot's durable record of what it has been asked, and its latest answers.

Each round is trained once and each version is evaluated once, in increasing order. The approved
number of rounds thus bounds the number of answers, whatever the coordinator says about runs and
restarts.
"""

from __future__ import annotations

import hashlib
import json
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from pydantic import BaseModel

from fedcore._util.files.checksums import dump_checked, load_checked
from fedcore._util.files.sync import append_durably, part_name, sync_directory, write_atomically
from fedcore.client.errors import WorkerExitError
from fedcore.client.exit_status import ExitReason, ExitStatus, PublicCause
from fedcore.protocol.messages import OrderKind
from fedcore.protocol.sums import Addend
from fedcore.worker.saved_work.answer_file import read_answer, write_answer
from fedcore_studies.federation.site.gate.format_1 import upgrade_counts

if TYPE_CHECKING:
    from pathlib import Path

    from fedcore._util.files.guarded_path import GuardedPath
    from fedcore.client.lifecycle import Contribution

_COUNTS = "counts.jsonl"


class Ticket(NamedTuple):
    """Identifies a request of one kind.

    Epochs and seed are no part of it, so changing them gets no second answer.
    """

    number: int
    """The round that is trained, or the version that is evaluated."""
    digest: str = ""
    """SHA-256 of the model, which includes a strategy's method and config. Empty if the request may
    not be repeated."""


class ChargedSum(BaseModel):
    """A sum across sites to which the slot has added its values. These have their own file."""

    size: int
    """The number of values."""
    basis: str
    """See `Addend.basis`."""
    sha256: str
    """That of the file."""


class RequestCounts(BaseModel):
    """What a slot has spent of its approval."""

    latest: dict[OrderKind, Ticket] = {}
    baselines: list[int] = []
    """For each attempt to train a baseline, the number of rounds that was approved then."""
    rollbacks: int = 0
    failures: int = 0
    approved_failures: int = 0
    samples: dict[str, int] = {}
    """The first count that each method has reported, if none was known at registration."""
    sums: dict[str, dict[str, ChargedSum]] = {}
    """The sums across sites, by the code's checksum and then by ticket."""
    shown: dict[str, str] = {}
    """Hashes of what should not change in a job, such as the registered counts and the names of the
    masked metrics."""

    def is_new(self, kind: OrderKind, ticket: Ticket) -> bool:
        """Return whether a request is later than all others of its kind."""
        return kind not in self.latest or ticket.number > self.latest[kind].number

    def allows(self, kind: OrderKind, ticket: Ticket) -> bool:
        """Return whether a request is new, or repeats the latest one."""
        return self.is_new(kind, ticket) or ticket == self.latest[kind]

    def forbid_repeat(self, kind: OrderKind) -> None:
        """Keep the latest request of a kind charged, but do not allow it to be repeated."""
        if kind in self.latest:
            self.latest[kind] = Ticket(self.latest[kind].number)

    def roll_back(self, first_round: int, rollbacks: int) -> None:
        """Allow the rounds from ``first_round`` on once more, with their evaluations and the
        comparison at the end.
        """
        # `last` is the highest number that stays charged. Round r starts from version r - 1, so
        # that version may be evaluated again too.
        for kind, last in (
            (OrderKind.TRAIN, first_round - 1),
            (OrderKind.EVALUATE, first_round - 2),
            (OrderKind.FINISH, 0),
        ):
            if kind in self.latest and self.latest[kind].number > last:
                self.latest[kind] = Ticket(last)
        self.baselines = [rounds for rounds in self.baselines if rounds < first_round]
        self.rollbacks = rollbacks


class RequestRecord:
    """Keeps `RequestCounts` and the latest answer of each kind in a folder.

    The caller holds the lock of the slot.

    Raises
    ------
    WorkerExitError
        A file is damaged. Going on without it would grant the requests again.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._file = folder / _COUNTS
        try:
            self.counts = _parse_counts(self._file.read_bytes() if self._file.exists() else b"")
        except ValueError:
            raise _damaged(self._file) from None

        # Rewrite the file with only the latest counts.
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._saved = _format_counts(self.counts)
        write_atomically(self._file, self._saved, mode=0o600)
        sync_directory(folder.parent)

    def save(self) -> None:
        """Make changes to the counts durable.

        Appending takes half as long as replacing the file.
        """
        line = _format_counts(self.counts)
        if line != self._saved:
            append_durably(self._file, line)
            self._saved = line

    def store(self, kind: OrderKind, key: str, answer: Contribution) -> None:
        """Store an answer durably, in place of the last one of its kind.

        An update that will be masked is stored without masks.
        """
        write_answer(self._folder / kind, key, answer)

    def recall(self, kind: OrderKind, key: str) -> Contribution | None:
        """Return the answer that was stored with this key.

        One that was sealed for secure aggregation has only ``weights``, and needs new masks.
        """
        path = self._folder / kind
        try:
            return read_answer(path, key)
        except ValueError:
            raise _damaged(path) from None

    def store_sum(self, ticket: str, addend: Addend, size: int) -> ChargedSum:
        """Store this slot's ``size`` values for a sum durably, and return what to charge."""
        write_atomically(self._folder / f"sum-{ticket}", addend.packed, mode=0o600)
        sha256 = hashlib.sha256(addend.packed).hexdigest()
        return ChargedSum(size=size, basis=addend.basis, sha256=sha256)

    def recall_sum(self, ticket: str, charged: ChargedSum) -> Addend:
        """Return the addend that was stored with this ticket."""
        path = self._folder / f"sum-{ticket}"
        packed = path.read_bytes() if path.exists() else b""
        if hashlib.sha256(packed).hexdigest() != charged.sha256:
            raise _damaged(path)
        return Addend(packed, charged.basis)


def forget_answers(folder: GuardedPath) -> None:
    """Delete the answers in the folder of a `RequestRecord`, without granting their requests again.

    The caller holds the lock of the slot. Raises OSError.
    """
    answers = {kind: folder / kind for kind in OrderKind if (folder / kind).exists()}

    # 1. Without its answer, a repeated request would be computed anew. So forbid that first. A
    #    request that was interrupted has no answer yet, and may still get one.
    file = folder / _COUNTS
    if answers and file.exists():
        # Damaged counts stop the worker, and so grant nothing.
        with suppress(ValueError):
            counts = _parse_counts(file.read_bytes())
            for kind, ticket in list(counts.latest.items()):
                if kind in answers and not _is_older(answers[kind], ticket):
                    counts.forbid_repeat(kind)
            file.write(_format_counts(counts).encode())

    # 2. Delete them, and any that a crash has left half written.
    for kind in OrderKind:
        for name in kind, part_name(kind):
            (folder / name).unlink(missing_ok=True)


def _is_older(answer: GuardedPath, ticket: Ticket) -> bool:
    """Return whether a stored answer certainly belongs to a request before this one."""
    with answer.open("rb") as file:
        head = file.readline()
    try:
        # The gate's key for an answer begins with its ticket.
        answered = Ticket(*json.loads(load_checked(head)["key"])[0])
    except (ValueError, LookupError, TypeError):
        return False
    return answered.number < ticket.number


def _parse_counts(content: bytes) -> RequestCounts:
    """Return the latest counts in a file's content, or raise ValueError if they are damaged."""
    # Nothing was done on the basis of a line without an end.
    lines = content.split(b"\n")[:-1]
    if not lines:
        return RequestCounts()
    return RequestCounts.model_validate(upgrade_counts(load_checked(lines[-1])))


def _format_counts(counts: RequestCounts) -> str:
    return dump_checked(counts.model_dump(mode="json")).decode() + "\n"


def _damaged(path: Path) -> WorkerExitError:
    message = (
        f"{path} is damaged; restore it, or delete it if the coordinator may repeat the requests "
        "that it recorded"
    )
    return WorkerExitError(ExitStatus(ExitReason.INVALID, message, cause=PublicCause.STATE))
