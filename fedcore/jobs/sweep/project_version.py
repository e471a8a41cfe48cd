"""Find out whether a project has changed since its last sweep."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import TYPE_CHECKING

from pydantic import BaseModel

from fedcore._util.files.fingerprint import hash_file
from fedcore._util.files.project import project_digest, walk_project
from fedcore._util.files.sync import write_atomically

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

_RECORD = "project.json"
_DOCUMENTS = {".ipynb", ".md"}
"""Endings of files that no job reads. A notebook changes whenever it is run."""


class _ProjectRecord(BaseModel):
    digest: str = ""
    hashes: dict[str, str] = {}
    outputs: set[str] = set()
    """The files to which the output of a sweep was redirected."""


class ProjectVersion:
    """Compares a project's files, except those ``left_out``, with the record in a sweep's folder.

    Attributes
    ----------
    hashes : dict of str to str
        The hash of each file that a run may depend on, by its relative path.
    changed : list of str
        The files that were added, edited or deleted. Ignoring a file is no change.
    digest : str
        It stays the same until there is a change.
    """

    def __init__(self, project: Path, folder: Path, left_out: Iterable[Path]) -> None:
        self._file = folder / _RECORD
        earlier = _ProjectRecord()
        with suppress(OSError, ValueError):
            earlier = _ProjectRecord.model_validate_json(self._file.read_bytes())

        # 1. Hash the files.
        self._project = project
        self._left_out = {path.resolve() for path in left_out}
        self._outputs = earlier.outputs
        files = self.select_inputs(walk_project(project, ignored_code=True))
        self.hashes = {str(path.relative_to(project)): hash_file(path) for path in files}

        # 2. Compare them with those of the last sweep, if there was one.
        new = [name for name, _ in self.hashes.items() - earlier.hashes.items()]
        deleted = [name for name in earlier.hashes if not (project / name).exists()]
        self.changed = sorted(new + deleted) if earlier.digest else []
        is_same = earlier.digest and not self.changed
        self.digest = earlier.digest if is_same else project_digest(self.hashes)

    def select_inputs(self, files: Iterable[Path]) -> list[Path]:
        """Return the files that a run may read, and remember those that receive our output."""
        inputs = []
        for path in files:
            name = os.path.relpath(path, self._project)
            if _receives_output(path):
                self._outputs.add(name)
            is_input = path.suffix not in _DOCUMENTS and name not in self._outputs
            if is_input and path.resolve() not in self._left_out:
                inputs.append(path)
        return inputs

    def save(self) -> None:
        """Write the record for the next sweep."""
        record = _ProjectRecord(digest=self.digest, hashes=self.hashes, outputs=self._outputs)
        write_atomically(self._file, record.model_dump_json(indent=1))


def _receives_output(file: Path) -> bool:
    standard_streams = (os.fstat(1), os.fstat(2))
    return any(os.path.samestat(file.stat(), stream) for stream in standard_streams)
