"""Find out whether a project has changed since its last sweep."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import TYPE_CHECKING

from pydantic import BaseModel

from fedcore._util.files.fingerprint import hash_file
from fedcore._util.files.project import is_code, project_digest, walk_project
from fedcore._util.files.sync import write_atomically
from fedcore.jobs.sweep.run_outputs import FileStamp, RunOutputs

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from pathlib import Path

_RECORD = "project.json"
_DOCUMENTS = {".ipynb", ".md"}
"""Endings of files that no job reads. A notebook changes whenever it is run."""


class _ProjectRecord(BaseModel):
    digest: str = ""
    hashes: dict[str, str] = {}
    outputs: set[str] = set()
    """The files to which the output of a sweep was redirected."""
    run_outputs: RunOutputs = RunOutputs()


class ProjectVersion:
    """Compares a project's files, except those ``left_out``, with the record in a sweep's folder.

    Attributes
    ----------
    hashes : dict of str to str
        The hash of each file that a run may depend on, by its relative path.
    changed : list of str
        The files that were added, edited or deleted. Ignoring a file is no change, and neither is
        the output of a run.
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
        stamps = self.stamp_files()
        self._written = earlier.run_outputs.select(stamps, earlier.hashes)
        self.hashes = {name: hash_file(project / name) for name in stamps.keys() - self._written}

        # 2. Compare them with those of the last sweep, if there was one.
        new = [name for name, _ in self.hashes.items() - earlier.hashes.items()]
        earlier_inputs = earlier.hashes.keys() - self._written
        deleted = [name for name in earlier_inputs if not (project / name).exists()]
        self.changed = sorted(new + deleted) if earlier.digest else []

        # 3. Continue that version, or begin another.
        if earlier.digest and not self.changed:
            self.digest = earlier.digest
            self._run_outputs = earlier.run_outputs
            # A further run may show that an overwritten file was edited after all.
            for name in self._written & earlier.hashes.keys():
                self.hashes[name] = earlier.hashes[name]
        else:
            self.digest = project_digest(self.hashes)
            left_behind = {name: stamps[name] for name in self._written & stamps.keys()}
            self._run_outputs = RunOutputs(stamps=left_behind)

    def stamp_files(self) -> dict[str, FileStamp]:
        """Return the stamps of the project's files by their relative paths."""
        stamps = {}
        for path in self._select_inputs(walk_project(self._project, ignored_code=True)):
            status = path.stat()
            stamps[str(path.relative_to(self._project))] = (status.st_size, status.st_mtime_ns)
        return stamps

    def record_run(self, before: Mapping[str, FileStamp], *, has_succeeded: bool) -> None:
        """Save which files a run has written, given the result of `stamp_files` at its start."""
        touched = self.stamp_files().items() - before.items()
        written = {name: stamp for name, stamp in touched if not is_code(name)}
        self._run_outputs.add_run(written, has_succeeded=has_succeeded)
        self.save()

    def list_outputs(self) -> list[str]:
        """Return the files that are taken to be the output of the runs so far."""
        return sorted(self._run_outputs.select(self.stamp_files(), self.hashes))

    def list_edits_during_runs(self) -> list[str]:
        """Return the other files whose content has changed during a run."""
        touched = self._run_outputs.stamps.keys() & self.hashes.keys()
        edits = []
        for name in sorted(touched.difference(self.list_outputs())):
            file = self._project / name
            if not file.exists() or hash_file(file) != self.hashes[name]:
                edits.append(name)
        return edits

    def select_data(self, files: Iterable[Path]) -> list[Path]:
        """Return the files that a run may read, and that this version does not account for."""
        known = {self._project / name for name in self.hashes.keys() | self._written}
        return [path for path in self._select_inputs(files) if path not in known]

    def _select_inputs(self, files: Iterable[Path]) -> list[Path]:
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
        record = _ProjectRecord(
            digest=self.digest,
            hashes=self.hashes,
            outputs=self._outputs,
            run_outputs=self._run_outputs,
        )
        write_atomically(self._file, record.model_dump_json(indent=1))


def _receives_output(file: Path) -> bool:
    standard_streams = (os.fstat(1), os.fstat(2))
    return any(os.path.samestat(file.stat(), stream) for stream in standard_streams)
