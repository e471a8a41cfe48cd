"""The manifest: the object that lists a run's files, and names the one writer of them.

The content of the files is in parts. Each part is an object with a unique key, and is never
overwritten. So replacing the manifest changes all files at once, and a conditional put of the
manifest is all the fencing that is needed.
"""

from __future__ import annotations

import re
from datetime import datetime  # noqa: TC003 - pydantic reads the annotations
from itertools import chain
from typing import TYPE_CHECKING, Annotated, NamedTuple, Self

import xxhash
from pydantic import BaseModel, ConfigDict, Field

from fedcore._util.files.checksums import dump_checked, load_checked
from fedcore.protocol.format_number import FORMAT_FILE
from fedcore.protocol.run_files import (
    ENDED,
    EVENTS,
    FAILURE_LOGS,
    JOB,
    LEDGER,
    MODEL,
    RESULTS,
    RETAINED,
    RUN_FORMAT,
    START_MODEL,
    SUM,
    SUMMARY,
    VERSIONS,
)
from fedcore.runs.object_storage.errors import BucketError

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from fedcore.runs.object_storage.bucket import Bucket

MANIFEST = "checkpoints/manifest.json"
PARTS = "checkpoints/parts"
PROBES = "checkpoints/probes"

LOGS = (EVENTS, LEDGER)
"""Files that only grow while a coordinator runs."""
_FILES = (FORMAT_FILE, JOB, *LOGS, SUMMARY, START_MODEL)
STORED = (*_FILES, VERSIONS, ENDED, SUM, RESULTS, FAILURE_LOGS)
"""Files and folders of a run directory that are kept in the bucket. Models and tables are generated
from them."""
_NAME = "|".join(
    [
        *map(re.escape, _FILES),
        rf"{VERSIONS}/({RETAINED}/)?\d+\.(json|safetensors|optimizer)",
        rf"({ENDED}|{SUM}|{RESULTS}|{FAILURE_LOGS})/[^./][^/]*",
    ]
)
_KNOWN_FORMATS = range(1, RUN_FORMAT + 1)
"""A manifest has the newest format that its writer knows, so that no earlier FedCore takes it over.
Formats 1 and 2 both have the number 1, and differ from format 3 only by listing fewer files."""


class ObjectPart(NamedTuple):
    """An object with a range of a file."""

    key: Annotated[str, Field(pattern=r"^\d+-\d+$")]
    """Its name in `PARTS`: the epoch of the coordinator that wrote it, and a serial number."""
    size_bytes: int
    checksum: str
    """XXH3, 128 bits in hex."""

    @property
    def path(self) -> str:
        """Its key in the bucket, below the run's prefix."""
        return f"{PARTS}/{self.key}"

    def matches(self, content: bytes) -> bool:
        """Return whether this is the part's content."""
        return xxhash.xxh3_128_hexdigest(content) == self.checksum


class Manifest(BaseModel):
    """The state of a run in a bucket."""

    model_config = ConfigDict(frozen=True)

    epoch: int = 0
    """Increases each time that a coordinator takes over."""
    writer: str = ""
    """Random name of the process that has taken over last."""
    attempt: tuple[str, int] | None = None
    """If it is a pod: the uid of its FederatedJob, and its attempt."""
    serial: int = 0
    """Increases with each write, so that no two manifests have the same ETag."""
    written_at: datetime | None = None
    run_id: str = ""
    uid: str = ""
    """Of the FederatedJob that last ran the run; empty outside a cluster."""
    code: str | None = None
    """The code of that job; see `fedcore.protocol.events.RunStarted`."""
    earlier_continuations: int = 0
    """Added to that job's own count of continuations, which starts at 0."""
    published: bool = False
    """Whether the results of this state exist under their plain names."""
    files: dict[Annotated[str, Field(pattern=f"^({_NAME})$")], tuple[ObjectPart, ...]] = {}
    """By path in the run directory."""

    @property
    def keys(self) -> set[str]:
        """Keys of all parts."""
        return {part.path for part in chain.from_iterable(self.files.values())}

    def encode(self) -> bytes:
        """Return the content of the object."""
        return dump_checked({"schema": RUN_FORMAT, **self.model_dump(mode="json")})

    @classmethod
    def read(cls, bucket: Bucket) -> tuple[Self, str | None]:
        """Return the manifest of a location and its ETag; an empty one and None if there is none.

        Raises
        ------
        BucketError
            It is damaged, has an unknown format, or cannot be read.
        """
        response = bucket.get(MANIFEST)
        if response is None:
            return cls(), None
        encoded, tag = response
        try:
            content = load_checked(encoded)
            if content["schema"] not in _KNOWN_FORMATS:
                raise BucketError(
                    f"{bucket.url} has format {content['schema']}, which this FedCore cannot read. "
                    "Nothing was changed. Use the FedCore that wrote it. If its run has ended, "
                    f"the model is {bucket.url}/{MODEL}"
                )
            return cls.model_validate(content), tag
        except (ValueError, KeyError, TypeError):
            pass
        raise BucketError(
            f"{bucket.url}/{MANIFEST} is damaged. Nothing was changed. Restore it from a backup, "
            "or choose another prefix"
        )


def stored_files(run_dir: Path, entries: Sequence[str] = STORED) -> list[str]:
    """Return the files that belong in the bucket, as paths relative to the run directory.

    ``entries`` are the files and folders of the run directory to look at.
    """
    paths: list[Path] = []
    for entry in entries:
        if (run_dir / entry).is_dir():
            paths += (run_dir / entry).rglob("*")
        else:
            paths.append(run_dir / entry)
    names = []
    for path in paths:
        name = path.relative_to(run_dir).as_posix()
        if re.fullmatch(_NAME, name) and path.is_file():
            names.append(name)
    return sorted(names)


def entry_of(name: str) -> str:
    """Return the file or folder at the top of the run directory that a stored file belongs to."""
    return name.partition("/")[0]


def newest_checkpoint_state(manifest: Manifest) -> str:
    """Return the name of the newest checkpoint's JSON file; an empty string if there is none."""
    names = [
        name for name in manifest.files if entry_of(name) == VERSIONS and name.endswith(".json")
    ]
    return max(names, default="")


def leading_parts(path: Path, parts: Sequence[ObjectPart]) -> tuple[ObjectPart, ...]:
    """Return the parts with which a local file starts."""
    matching = []
    with path.open("rb") as file:
        for part in parts:
            if not part.matches(file.read(part.size_bytes)):
                break
            matching.append(part)
    return tuple(matching)


def size_of(parts: Sequence[ObjectPart]) -> int:
    """Return the length of a file in bytes."""
    return sum(part.size_bytes for part in parts)
