"""The join string: all that a worker needs to reach its coordinator, trust it, and be admitted."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from pathlib import Path

from fedcore.jobs.errors import JobError

_SCHEME = "fedcore://"
_JOIN = re.compile(
    rf"{_SCHEME}(?P<address>[^/\s]+:[0-9]{{1,5}})/(?P<fingerprint>[0-9a-f]{{64}})/"
    r"(?P<token>worker-(?P<index>[0-9]{1,5})\.1\.[0-9a-f]{64})"
)
_MAX_FILE_BYTES = 4096


@dataclass(frozen=True, slots=True)
class Join:
    """The parts of a join string. It is a secret, so no error quotes it."""

    address: str
    """The coordinator's host and port."""
    fingerprint: str
    """The SHA-256 of the coordinator's certificate."""
    token: str = field(repr=False)
    index: int

    def to_text(self) -> str:
        """Return the join string."""
        return f"{_SCHEME}{self.address}/{self.fingerprint}/{self.token}"


def read_join(text_or_path: str) -> Join:
    """Parse a join string, or the file that contains one.

    Raises
    ------
    JobError
        It is neither.
    """
    text = text_or_path.strip()
    if not text.startswith(_SCHEME):
        text = _read_file(text)
    match = _JOIN.fullmatch(text)
    if match is None:
        raise JobError(
            "--join: the join string is incomplete or has been changed; copy it again from the "
            "folder join/ in the coordinator's run directory"
        )
    return Join(match["address"], match["fingerprint"], match["token"], int(match["index"]))


def _read_file(name: str) -> str:
    try:
        with Path(name).open("rb") as file:
            return file.read(_MAX_FILE_BYTES).decode(errors="replace").strip()
    except OSError as error:
        # The name may be a damaged join string.
        shown = "it" if re.search("[0-9a-f]{32}", name) else name
        raise JobError(
            f"--join needs a string that starts with {_SCHEME}, or a file with one, but {shown} "
            f"cannot be read ({error.strerror}); `fedcore coordinator` creates both"
        ) from None
