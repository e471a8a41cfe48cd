"""Tell the files that a sweep's runs write to the project from those that a person edits.

The file system does not say who has written a file, only when. So a file counts as output if it
has appeared during a run, or if every run has overwritten it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeAlias

from pydantic import BaseModel

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

FileStamp: TypeAlias = tuple[int, int]
"""The size of a file in bytes, and its modification time in nanoseconds."""


class RunOutputs(BaseModel):
    """The files that have changed during the runs of one version of a project, by relative path."""

    stamps: dict[str, FileStamp] = {}
    """How the runs have left each file."""
    successes: int = 0
    """Number of runs that have succeeded. The others may have ended before they wrote anything."""
    writers: dict[str, int] = {}
    """How many of these runs have written each file."""

    def add_run(self, written: Mapping[str, FileStamp], *, has_succeeded: bool) -> None:
        """Note the files that have changed during a run."""
        self.stamps |= written
        if has_succeeded:
            self.successes += 1
            for name in written:
                self.writers[name] = self.writers.get(name, 0) + 1

    def select(self, current: Mapping[str, FileStamp], original: Collection[str]) -> set[str]:
        """Return the outputs, given the files that exist now and those from before the runs."""
        outputs = set()
        for name, stamp in self.stamps.items():
            is_written_by_all = self.writers.get(name, 0) == self.successes
            # An older file that only some runs have seen change was probably edited meanwhile.
            if name in original and not is_written_by_all:
                continue
            # A later change is an edit too, unless several runs have shown that they overwrite it.
            has_changed_since = name in current and current[name] != stamp
            is_confirmed = is_written_by_all and self.successes > 1
            if is_confirmed or not has_changed_since:
                outputs.add(name)
        return outputs
