"""What a limit and its cases consist of."""

from __future__ import annotations

import os
from contextlib import redirect_stderr
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

    from .servers import Server

FAR = 1000
WRITTEN_BYTES = 32 * 2**20
"""More than any reader accepts at once. The rest of a file is a hole, and of a request unsent."""
_LOG_END_BYTES = 4000


class Repeated(NamedTuple):
    """A text of any length that takes no memory: a head, a unit many times, and a tail."""

    head: bytes
    unit: bytes
    times: int
    tail: bytes = b""

    @classmethod
    def of_size(cls, size_bytes: int, head: bytes, filler: bytes, tail: bytes = b"") -> Repeated:
        """Return a text of this size, or the shortest possible."""
        return cls(head, filler, max(size_bytes - len(head) - len(tail), 0), tail)

    @property
    def size_bytes(self) -> int:
        return len(self.head) + len(self.unit) * self.times + len(self.tail)

    def beginning(self) -> Iterator[bytes]:
        """Yield the text in pieces, until `WRITTEN_BYTES` are reached."""
        yield self.head
        per_piece = max(2**16 // max(len(self.unit), 1), 1)
        for done in range(0, self.times, per_piece):
            if done * len(self.unit) > WRITTEN_BYTES:
                return
            yield self.unit * min(per_piece, self.times - done)
        yield self.tail

    def write(self, path: Path) -> None:
        with path.open("wb") as file:
            file.writelines(self.beginning())
            file.truncate(self.size_bytes)


class Command(NamedTuple):
    """The words after ``fedcore``. It runs in the case's folder."""

    words: list[str]


class FunctionCall(NamedTuple):
    """For input that reaches FedCore in the middle of a job: the function that reads it."""

    function: Callable[[Path], object]
    """Gets the case's folder. It has to be picklable. It returns a text if that is its answer."""

    def answer(self, folder: Path) -> str:
        """Return the end of the function's log, and then its answer or its error."""
        log_path = folder / "stderr"
        with log_path.open("w", encoding="utf-8") as log, redirect_stderr(log):
            try:
                result = self.function(folder)
            except Exception as error:  # noqa: BLE001 - the test compares its text
                result = f"{type(error).__name__}: {error}"
        with log_path.open("rb") as file:
            file.seek(max(os.fstat(file.fileno()).st_size - _LOG_END_BYTES, 0))
            log_end = file.read().decode(errors="replace")
        return log_end + (result if isinstance(result, str) else "")


def call_with_size(function: Callable[[Path], object]) -> Callable[[Path, int], FunctionCall]:
    """Return the ``prepare`` of a function that makes its own input, after `read_size`."""

    def prepare(folder: Path, size: int) -> FunctionCall:
        (folder / "size").write_text(str(size))
        return FunctionCall(function)

    return prepare


def read_size(folder: Path) -> int:
    return int((folder / "size").read_text())


@dataclass(frozen=True)
class Case:
    """One way to meet a limit."""

    name: str
    prepare: Callable[[Path, int], Command | FunctionCall] | None
    """Writes an input of this size into a folder. None if there is a ``server``."""
    says: str
    """A part of the refusal, with the limit's figure."""
    outer_says: str = ""
    """The same for a thousandfold input, if that meets another limit first."""
    largest: int | None = None
    """With ``outer_says``: about the largest input that gets past that other limit."""
    excess: int = 1
    """How much counts as a little too much."""
    factor: int = FAR
    """Less than `FAR` if all of the excess takes real time, sockets or disk space."""
    sizes: dict[str, int] | None = None
    """By label, the inputs to use instead, for a limit that no larger number exceeds."""
    valid: int = 1
    """The size of an input that is accepted."""
    needs_linux: bool = False
    server: type[Server] | None = None
    send: Callable[[Server, int], str] | None = None
    """Sends an input of this size to the server, and returns its answer."""


@dataclass(frozen=True)
class Limit:
    """A row of the table: the constant, and how it is shown to hold."""

    value: float
    cases: tuple[Case, ...] = ()
    shown_by: str = ""
    """The test of a limit without a case. It lowers the limit, which takes long to reach."""


class Excess(NamedTuple):
    """An input beyond a limit, and the refusal that it must get."""

    label: str
    size: int
    says: str


def list_excesses(limit: Limit, case: Case) -> list[Excess]:
    if case.sizes is not None:
        return [Excess(label, size, case.says) for label, size in case.sizes.items()]
    far = "thousandfold" if case.factor == FAR else f"{case.factor}-fold"
    excesses = [
        Excess("a little", int(limit.value) + case.excess, case.says),
        Excess(far, int(limit.value) * case.factor, case.outer_says or case.says),
    ]
    if case.largest is not None:
        excesses.append(Excess("largest", case.largest, case.says))
    return excesses


def command_environment(folder: Path) -> dict[str, str]:
    """Return the variables under which a command finds no cluster, and breaks no line."""
    return {"KUBECONFIG": str(folder / "no-cluster"), "COLUMNS": "1000"}
