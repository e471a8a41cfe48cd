"""The error that every backend raises, and the exit codes of the commands that report it."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING

from fedcore.protocol.format_number import StoredFormatError

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from fedcore.spec.loading import Problem

FAILED = 1
USAGE = 2
"""There is no such job, or the job, its project or an option is refused."""
UNREACHABLE = 4
"""The place where the job runs does not answer, or denies access."""
TIMED_OUT = 124
"""The same as in timeout(1)."""
INTERRUPTED = 130


class JobError(Exception):
    """A job cannot be started, found or changed. The message says what to do about it.

    ``problems`` are the mistakes in the job's fields, if those are the cause.
    """

    def __init__(
        self, message: str, exit_code: int = USAGE, problems: Sequence[Problem] = ()
    ) -> None:
        super().__init__("\n".join([*map(str, problems), message]))
        self.message = message
        self.exit_code = exit_code
        self.problems = problems


@contextmanager
def as_job_error() -> Iterator[None]:
    """Raise `JobError` for a file or a value that cannot be used. Also works as a decorator."""
    try:
        yield
    except BrokenPipeError:  # the reader of the output has gone, as `head` does
        raise
    except (ValueError, OSError, StoredFormatError) as error:
        raise JobError(str(error)) from None
