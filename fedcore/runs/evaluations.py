"""The evaluations of a run's global models, kept in little memory.

A rollback can make any of them the latest again, so none can be forgotten. As an object, one takes
several kilobytes; as a compressed line of the log, a few hundred bytes.
"""

from __future__ import annotations

import zlib
from typing import TYPE_CHECKING, NamedTuple

from fedcore.protocol.events import VersionEvaluated

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator


class _PackedEvaluation(NamedTuple):
    version: int
    line: bytes

    @classmethod
    def of(cls, event: VersionEvaluated) -> _PackedEvaluation:
        line = event.model_copy(update={"details": None}).to_line()
        return cls(event.version, zlib.compress(line))

    def unpack(self) -> VersionEvaluated:
        return VersionEvaluated.model_validate_json(zlib.decompress(self.line))


class Evaluations:
    """All evaluations that no rollback has undone, oldest first, without their ``details``.

    A version may have several. Model selection considers only its last one, and forgets the final
    evaluation of a run that has trained on. The others are *selectable*.
    """

    def __init__(self) -> None:
        self._all: list[_PackedEvaluation] = []
        self._selectable: dict[int, _PackedEvaluation] = {}

    def __len__(self) -> int:
        return len(self._all)

    def __getitem__(self, position: int) -> VersionEvaluated:
        return self._all[position].unpack()

    def __iter__(self) -> Iterator[VersionEvaluated]:
        return (packed.unpack() for packed in self._all)

    def add(self, event: VersionEvaluated) -> None:
        """Add the next evaluation."""
        packed = _PackedEvaluation.of(event)
        self._all.append(packed)
        self._selectable[event.version] = packed

    def of_version(self, version: int | None) -> list[VersionEvaluated]:
        """Return the evaluations of one version, oldest first."""
        return [packed.unpack() for packed in self._all if packed.version == version]

    def selectable(self) -> Iterator[VersionEvaluated]:
        """Yield the selectable evaluations."""
        return (packed.unpack() for packed in self._selectable.values())

    def find_selectable(self, version: int | None) -> VersionEvaluated | None:
        """Return the selectable evaluation of a version, if it has one."""
        packed = None if version is None else self._selectable.get(version)
        return None if packed is None else packed.unpack()

    def newest_selectable(self) -> VersionEvaluated | None:
        """Return the selectable evaluation of the highest version, if there is any."""
        return self.find_selectable(max(self._selectable, default=None))

    def withdraw(self, version: int) -> None:
        """Make the evaluation of a version no longer selectable."""
        self._keep_selectable(self._selectable.keys() - {version})

    def roll_back(self, newest: int) -> None:
        """Forget the evaluations of all versions after this one."""
        self._all = [packed for packed in self._all if packed.version <= newest]
        self._keep_selectable(version for version in self._selectable if version <= newest)

    def _keep_selectable(self, versions: Iterable[int]) -> None:
        self._selectable = {version: self._selectable[version] for version in sorted(versions)}
