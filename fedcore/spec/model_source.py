"""What ``task.initialWeights`` names: a file, an object in a bucket, or an earlier job's model."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, NamedTuple

from fedcore.protocol.run_files import BEST_MODEL, MODEL

if TYPE_CHECKING:
    from fedcore.spec.status import SummaryStatus

_BUCKET = "s3://"
_JOB = "job:"
_URL = r"s3://[a-z0-9][a-z0-9.-]{1,61}[a-z0-9](/[A-Za-z0-9_][A-Za-z0-9_.=-]*)+"
"""No name starts with a dot or has an escape, so a URL that starts with a prefix lies below it."""
_JOB_MODEL = r"job:[A-Za-z0-9][A-Za-z0-9_.-]*[*]?(/best)?"
_URL_FORM = (
    "a URL must be s3://BUCKET/KEY; the key may contain letters, digits and _ . = - /, and none of "
    "its parts may start with a dot"
)
_JOB_FORM = (
    "a job must be job:NAME or job:NAME/best, where NAME is a job of the same namespace and may "
    "end in *"
)
PASSED_OVER = "has failed, has not trained, or has made its model far worse; name one in full"
"""What to say of the matching jobs if `JobModel.accepts` none."""
SOURCE_RULES = (
    (f"!self.startsWith('{_BUCKET}') || self.matches('^{_URL}$')", _URL_FORM),
    (f"!self.startsWith('{_JOB}') || self.matches('^{_JOB_MODEL}$')", _JOB_FORM),
)
"""The checks of `check_source` in CEL, each with its message."""


class JobModel(NamedTuple):
    """The model of an earlier job, as in ``job:weekly-*/best``."""

    name: str
    """The job's name. A ``*`` at its end stands for any characters."""
    is_best: bool

    @property
    def is_pattern(self) -> bool:
        """Whether it means the job that has trained and succeeded last, among all that match."""
        return self.name.endswith("*")

    @property
    def file_name(self) -> str:
        """The model's file in that job's run directory."""
        return BEST_MODEL if self.is_best else MODEL

    def matches(self, name: str) -> bool:
        """Return whether a job of this name is meant."""
        if self.is_pattern:
            return name.startswith(self.name.removesuffix("*"))
        return name == self.name

    def accepts(self, summary: SummaryStatus | None) -> bool:
        """Return whether a matching job that has succeeded with this summary is a candidate."""
        if not self.is_pattern or summary is None:
            return True
        # A job that only evaluates has the model of another, which may be much older.
        if summary.rounds == 0:
            return False
        return self.is_best or summary.degradation is None


def check_source(source: str) -> str:
    """Return the value of ``task.initialWeights``, or raise ValueError if it is malformed."""
    if is_url(source) and not re.fullmatch(_URL, source):
        raise ValueError(_URL_FORM)
    if source.startswith(_JOB) and not re.fullmatch(_JOB_MODEL, source):
        raise ValueError(_JOB_FORM)
    return source


def is_url(source: str) -> bool:
    """Return whether a source is an object in a bucket."""
    return source.startswith(_BUCKET)


def is_path(source: str) -> bool:
    """Return whether a source is a file on the coordinator's machine."""
    return not source.startswith((_BUCKET, _JOB))


def parse_job_model(source: str | None) -> JobModel | None:
    """Return the job that a valid source names; None if it names none."""
    if source is None or not source.startswith(_JOB):
        return None
    name, _, which = source.removeprefix(_JOB).partition("/")
    return JobModel(name, is_best=which == "best")
