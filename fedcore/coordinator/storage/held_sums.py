"""The current round's masked sum on disk.

The file ``words`` holds the sum of each group in upload format, and ``state.json`` the engine's
state.

Members unmask at most one sum per round. Once any of them may have agreed, a restarted coordinator
must continue with the same sum.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import xxhash

from fedcore._util.files.checksums import checksum_file, dump_checked, load_checked
from fedcore._util.files.sync import sync_file, write_atomically
from fedcore.protocol.cohort import SUM_FORMAT

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from pathlib import Path

    from fedcore.privacy.secure_aggregation.exchange import HeldSum


class HeldSums:
    """Keeps the newest sum.

    Parameters
    ----------
    folder : Path
        The directory; it is created if necessary.
    """

    def __init__(self, folder: Path) -> None:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        self.words = folder / "words"
        self._state = folder / "state.json"

    def write(self, pieces: Iterable[memoryview], state: Mapping[str, Any]) -> None:
        """Replace the stored sum. The state is written last, which makes the sum valid."""
        self._state.unlink(missing_ok=True)
        digest = xxhash.xxh3_128()
        # Overwriting the blocks of the last sum is faster than allocating new ones.
        mode = "r+b" if self.words.exists() else "wb"
        with self.words.open(mode) as file:
            for piece in pieces:
                digest.update(piece)
                file.write(piece)
            file.truncate()
            sync_file(file.fileno())
        write_atomically(self._state, dump_checked({**state, "words": digest.hexdigest()}))

    def read(self, run_id: str, round_number: int, rollbacks: int = 0) -> HeldSum | None:
        """Return the stored sum of this round, or None if there is no usable one.

        Raises
        ------
        ValueError
            A file is damaged, or belongs to another run.
        """
        if not self._state.exists():
            return None
        try:
            fields = load_checked(self._state.read_bytes())
        except ValueError:
            raise _damaged(self._state) from None
        if fields["format"] != SUM_FORMAT or fields["round"]["number"] != round_number:
            return None
        # The sum predates the last rollback, so it belongs to another global model.
        if fields["rollbacks"] != rollbacks:
            return None
        if fields["run_id"] != run_id:
            raise ValueError(f"the masked sum in {self._state} belongs to another run")
        # The state's entry "words" is the checksum of the file with the sum.
        if not self.words.exists() or fields["words"] != checksum_file(self.words):
            raise ValueError(
                f"the masked sum is damaged: {self.words} does not match {self._state}"
            )
        from fedcore.privacy.secure_aggregation.exchange import HeldSum

        try:
            return HeldSum.model_validate_json(json.dumps(fields))
        except ValueError:
            raise _damaged(self._state) from None


def _damaged(path: Path) -> ValueError:
    return ValueError(f"the masked sum in {path} is damaged")
