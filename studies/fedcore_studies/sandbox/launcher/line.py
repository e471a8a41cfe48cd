"""What a worker and its keeper say to each other, through the launcher's standard streams.

Each `Notice` is one short line of text that begins with a secret marker. So it passes a launcher
that buffers lines or labels them, and other output, such as a prolog's, is told apart. The messages
between the worker and the child are inside notices if they are short, and otherwise in files:
``srun`` would take minutes to relay a model.
"""

from __future__ import annotations

import io
from contextlib import contextmanager
from itertools import chain, count
from typing import IO, TYPE_CHECKING, Annotated, Literal, TypeAlias

from pydantic import BaseModel, ConfigDict, Field, TypeAdapter

from fedcore.client.exit_status import PublicCause  # noqa: TC001 - pydantic reads the annotations

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from fedcore._util.files.guarded_path import GuardedPath

SETUP = "setup.json"
"""The file in an allocation's folder that has its `ChildSetup`."""
MAX_LINE_BYTES = 4096
MAX_PROBLEM_CHARS = 700
_MAX_INLINE_BYTES = 600
"""In base64, that stays below the 1,024 bytes which Slurm relays in one piece."""


class _Notice(BaseModel):
    model_config = ConfigDict(ser_json_bytes="base64", val_json_bytes="base64")


class Relayed(_Notice):
    """A message from the worker to the child, or the child's reply."""

    kind: Literal["relayed"] = "relayed"
    content: bytes = b""
    """Empty if it is in the file with this ``number``."""
    number: int = 0


class Abort(_Notice):
    """The worker wants the child killed. If it only closes the line, the child may exit calmly."""

    kind: Literal["abort"] = "abort"


class Started(_Notice):
    """The keeper has started the child."""

    kind: Literal["started"] = "started"
    version: str
    memory_bytes: int
    """The child's limit on that machine."""


class Warned(_Notice):
    """The keeper has got SIGTERM, so the allocation is about to be taken away."""

    kind: Literal["warned"] = "warned"


class Failed(_Notice):
    """The child has ended by itself, was killed for a limit, or could not be started."""

    kind: Literal["failed"] = "failed"
    problem: str
    cause: Literal[PublicCause.LIMIT, PublicCause.SANDBOX, PublicCause.LAUNCHER] | None = None


Notice: TypeAlias = Relayed | Abort | Started | Warned | Failed
_NOTICE: TypeAdapter[Notice] = TypeAdapter(Annotated[Notice, Field(discriminator="kind")])


class Line:
    """One end of the line, which writes to the unbuffered stream ``output``."""

    def __init__(
        self, marker: str, output: IO[bytes], folder: GuardedPath, *, is_worker: bool
    ) -> None:
        self._marker = marker.encode()
        self._output = output
        self._folder = folder
        self._own_files, self._peer_files = ("call", "reply") if is_worker else ("reply", "call")
        # No name is used twice, because a network file system may remember the old file.
        self._numbers = count(1)

    def tell(self, notice: Notice) -> None:
        """Send a notice, or raise `BrokenPipeError`."""
        self._output.write(self._marker + notice.model_dump_json().encode() + b"\n")

    def parse(self, line: bytes) -> Notice | None:
        """Return the notice in a line; None if it has none. Raise ValueError if that is damaged."""
        _, marker, text = line.partition(self._marker)
        return _NOTICE.validate_json(text) if marker else None

    def relay(self, pieces: Iterable[bytes | memoryview]) -> None:
        """Send a message that consists of these pieces, or raise OSError."""
        remaining = iter(pieces)
        first = next(remaining)
        second = next(remaining, None)
        if second is None and len(first) <= _MAX_INLINE_BYTES:
            self.tell(Relayed(content=bytes(first)))
            return

        # The file is closed before the notice is sent, which makes it visible to other machines.
        number = next(self._numbers)
        with (self._folder / f"{self._own_files}-{number}").open("ab") as file:
            file.writelines(chain([first, second or b""], remaining))
        self.tell(Relayed(number=number))

    @contextmanager
    def open(self, message: Relayed) -> Iterator[io.BufferedIOBase]:
        """Open a message for reading, and delete it afterwards. Raise OSError if it is missing."""
        if message.content:
            yield io.BytesIO(message.content)
            return
        path = self._folder / f"{self._peer_files}-{message.number}"
        try:
            with path.open("rb") as file:
                yield file
        finally:
            path.discard()
