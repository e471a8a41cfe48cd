"""Check that all sites of a job have installed the same code.

Code from the hub needs no such check.

Each site reports checksums of its task's Python files to the hub. The hub answers with those that
most sites have, and the site trains only if its own are equal. This finds mistakes; it does not
stop a site that lies.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore._util.text import printable
from fedcore.federation.code_reports import MAX_FILES, MAX_NAME_CHARS, code_digest
from fedcore.federation.offers import MAX_REASON_CHARS, ExpectedCode
from fedcore.federation.site.approved_files import describe_changes
from fedcore.tasks.code_digest import hash_code

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping
    from pathlib import Path


def read_code(
    entrypoint: str, search_dir: Path | None = None, may_differ: Collection[str] = ()
) -> dict[str, str]:
    """Return the result of `fedcore.tasks.code_digest.hash_code`, shortened to what a site may
    report to the hub.
    """
    digests = hash_code(entrypoint, search_dir, may_differ)
    listed = sorted(name for name in digests if len(name) <= MAX_NAME_CHARS and name.isprintable())[
        :MAX_FILES
    ]
    code = {name: digests.pop(name) for name in listed}
    return code | ({"(other files)": code_digest(digests)} if digests else {})


def find_difference(expected: ExpectedCode, code: Mapping[str, str]) -> str | None:
    """Return how a site's code differs, an empty string if it does not, or None if the hub has yet
    to compare it.
    """
    if "*" in expected.may_differ:
        return ""
    if expected.reported != code_digest(code):
        return None
    if expected.files == code:
        return ""
    return printable(
        f"its code differs from that of {expected.site}: {describe_changes(expected.files, code)}"
    )[:MAX_REASON_CHARS]
