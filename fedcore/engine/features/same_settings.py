"""Fail a job whose scripts have read different contents from the same settings file."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore._util.text import printable
from fedcore.engine.feature import Feature
from fedcore.engine.state import EndRequest
from fedcore.protocol.reasons import EndReason

if TYPE_CHECKING:
    from fedcore.engine.state import SharedState
    from fedcore.protocol.messages import Hello, Welcome


class SameSettings(Feature):
    """Compares each worker's settings files with those of the workers before it.

    There is no vote, because the majority may have the old file. Nothing is saved, so a run that
    is resumed takes the files as they are then.
    """

    def __init__(self, state: SharedState) -> None:
        super().__init__(state)
        self._readers: dict[str, dict[str, str]] = {}
        """For each file, the checksum that each worker has last read."""

    def on_register(self, hello: Hello, welcome: Welcome) -> Welcome:
        """Compare the worker's files."""
        self._compare(hello)
        return welcome

    def on_evaluator_register(self, hello: Hello) -> None:
        """Compare the worker's files."""
        self._compare(hello)

    def _compare(self, hello: Hello) -> None:
        for path, digest in (hello.settings or {}).items():
            readers = self._readers.setdefault(path, {})
            others = [name for name, other in readers.items() if other != digest]
            if others:
                self._fail(hello.name, others, printable(path))
                return
            readers[hello.name] = digest

    def _fail(self, worker: str, others: list[str], path: str) -> None:
        if worker in others:
            message = (
                f"{path} was edited during the run, and {worker} has started again with it; "
                "resume the job, with the edit or without, so that all workers have the same"
            )
        else:
            message = (
                f"{others[0]} and {worker} differ in {path}; give all workers the same file and "
                "resume the job, or if it is each machine's own, list it in .fedcoreignore"
            )
        self.state.stop(EndRequest(EndReason.NON_RETRYABLE_EXIT, message))
