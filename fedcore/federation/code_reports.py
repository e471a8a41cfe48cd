"""The hub's side of `fedcore.federation.site.same_code`: collect the sites' checksums, and tell
each site which it has to match.
"""

from __future__ import annotations

import math
import time
from collections import Counter
from typing import TYPE_CHECKING, Annotated

from pydantic import Field, TypeAdapter, ValidationError

from fedcore._util.files.project import DIGEST_CHARS, project_digest
from fedcore.federation.offers import ExpectedCode

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from fedcore.spec import Spec

MAX_FILES = 200
"""Further files share one checksum, so that a report stays small."""
MAX_NAME_CHARS = 128
_REPORT_SECONDS = 8.0
"""Time within which a site that is running polls the hub."""
_REPORT = TypeAdapter(
    Annotated[
        dict[
            Annotated[str, Field(max_length=MAX_NAME_CHARS)],
            Annotated[str, Field(pattern="^[0-9a-f]{16}$")],
        ],
        Field(max_length=MAX_FILES + 1),
    ]
)


def code_digest(code: Mapping[str, str]) -> str:
    """Return one checksum for the result of `fedcore.federation.site.same_code.read_code`."""
    return project_digest(code)[:DIGEST_CHARS]


class CodeReports:
    """The code that the sites of one job have reported.

    Parameters
    ----------
    clock : callable
        Returns monotonic seconds.
    resumed : bool
        Whether sites may be training already. There is then no verdict until a majority agrees, or
        all of them have had time to report.
    """

    def __init__(
        self, clock: Callable[[], float] = time.monotonic, *, resumed: bool = True
    ) -> None:
        self._clock = clock
        self._since = math.inf if resumed else -math.inf
        """When the first report arrived."""
        self._code: dict[str, dict[str, str]] = {}
        """By site, in the order in which they first reported it."""
        self._cleared: dict[str, float] = {}
        """When each site that may be training was last told that its code matches."""

    def answer(self, spec: Spec, site: str, report: str) -> ExpectedCode:
        """Take a site's checksums by file, as JSON or empty, and return what the site has to match.

        In a tie, the code that has been there the longest counts, so that a change pauses the site
        that made it. No site is cleared while an outvoted one may still be training.
        """
        try:
            code = _REPORT.validate_json(report)
        except ValidationError:
            code = None
        if self._code.get(site) != code:
            self._code.pop(site, None)
        self._cleared.pop(site, None)
        expected, now = ExpectedCode(may_differ=spec.workers.code.may_differ), self._clock()
        if code is None:
            return expected
        self._code[site], self._since = code, min(self._since, now)
        admitted = {site, *(one.name for one in spec.workers.sites if not one.suspended)}
        digests = {name: code_digest(one) for name, one in self._code.items() if name in admitted}
        votes = Counter(digests.values())
        leader = max(digests, key=lambda name: votes[digests[name]])
        if (
            2 * votes[digests[leader]] <= len(admitted)
            and len(digests) < len(admitted)
            and now < self._since + _REPORT_SECONDS
        ):
            return expected
        if digests[site] == digests[leader]:
            if any(
                one != digests[leader]
                and now < self._cleared.get(name, -math.inf) + _REPORT_SECONDS
                for name, one in digests.items()
            ):
                return expected
            self._cleared[site] = now
        return expected.model_copy(
            update={"files": self._code[leader], "site": leader, "reported": digests[site]}
        )
