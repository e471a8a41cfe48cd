"""What has become of each row: as sums that leave a site, and as a part of the result.

The rows that an eligibility rule excludes say something about their people, so they follow the
rules for cells. The number of rows that were read is not sent, or it would give a withheld number
by subtraction. Numbers of rows with missing values are exact: they follow from the sizes of any
two analyses.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np
from pydantic import BaseModel

from fedcore._util.text import count
from fedcore_studies.analyses.base.people_flow import (
    PeopleFlow,
    decode_people_flow,
    encode_people_flow,
    people_flow_size,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from numpy.typing import NDArray

    from fedcore_studies.analyses.base.rows import SiteRows


class Exclusion(NamedTuple):
    """The rows that do not meet an eligibility rule."""

    rule: str
    rows: int
    is_partial: bool
    """Whether a few more are withheld."""

    def __repr__(self) -> str:
        return f"{self.rule}: {_show(self.rows, is_partial=self.is_partial)}"


class RowAccount(BaseModel):
    """The rows of all sites. Each is in exactly one of the numbers from ``blank`` to ``used``."""

    sites: int
    empty_sites: int = 0
    """Further sites, which have no row in the subset."""
    blank: int
    excluded: list[Exclusion]
    incomplete: int
    outside_subset: int
    used: int
    people: int
    """The people who have the used rows."""
    held_out: int = 0
    """The used rows that have validated a model, and not trained it."""
    people_flow: PeopleFlow | None = None
    """The steps up to the cohort, in people. None for an analysis with a ``subset``."""

    @property
    def counts_people(self) -> bool:
        """Whether each number up to the cohort is known to be the same for rows and people."""
        people = self.people_flow
        if people is None or any(people.is_partial):
            return False
        rows = [self.eligible, self.blank, *(step.rows for step in self.excluded)]
        return rows == [people.eligible, people.blank, *people.removed]

    @property
    def eligible(self) -> int:
        """The size of the cohort."""
        return self.incomplete + self.outside_subset + self.used

    @property
    def all_sites(self) -> int:
        """The number of sites whose rows were read."""
        return self.sites + self.empty_sites

    @property
    def selection(self) -> list[tuple[str, str]]:
        """The steps of `flow` up to the cohort, which all of its analyses share."""
        read = self.blank + sum(step.rows for step in self.excluded) + self.eligible
        is_partial = any(step.is_partial for step in self.excluded)
        steps = [("Read", _show(read, is_partial=is_partial)), ("Blank", str(self.blank))]
        for step in self.excluded:
            shown = _show(step.rows, is_partial=step.is_partial)
            steps.append((f"Not {step.rule}", shown))
        return [*steps, ("Eligible", str(self.eligible))]

    def flow(self) -> list[tuple[str, str]]:
        """Return the steps of a flow diagram, each with its number of rows as text."""
        return [
            *self.selection,
            ("Missing values", str(self.incomplete)),
            ("Outside the subset", str(self.outside_subset)),
            ("Analyzed", str(self.used)),
        ]

    def __str__(self) -> str:
        text = count(self.people, "person", "people")
        if self.people < self.used:
            text = f"{self.used} rows of {text}"
        text += f" at {count(self.sites, 'site')}"
        if self.held_out:
            text += f", with {count(self.held_out, 'row')} held out for validation"
        if self.outside_subset:
            # The incomplete rows are not split by the subset, which could reveal one's value.
            text += (
                f"; of the whole cohort's {self.eligible} rows, {self.incomplete} had missing "
                f"values, and {self.outside_subset} of the others were outside the subset"
            )
        elif self.incomplete:
            text += f"; {count(self.incomplete, 'row')} with missing values left out"
        return text


def _show(rows: int, *, is_partial: bool) -> str:
    if not is_partial:
        return str(rows)
    return f"more than {rows}" if rows else "withheld (a few)"


def account_size(rules: Sequence[str]) -> int:
    """Return the length of an encoded account, given the eligibility rules."""
    return 7 + 3 * len(rules) + people_flow_size(len(rules))


def encode_account(rows: SiteRows) -> NDArray[np.int64]:
    """Return what a site adds to the account, as int64 of shape (`account_size`,)."""
    cohort = rows.cohort.account
    numbers = [
        min(1, len(rows)),  # a site without rows does not count
        cohort.blank,
        rows.incomplete,
        rows.outside_subset,
        len(rows),
        rows.count_people(),
        int(not rows),
    ]
    for excluded, people in zip(cohort.excluded, cohort.excluded_people, strict=True):
        is_withheld = 0 < people < rows.rules.min_cell_count
        numbers += [0, 0, 1] if is_withheld else [excluded, people, 0]
    return np.array(numbers + encode_people_flow(rows), np.int64)


def decode_account(
    totals: NDArray[np.int64], rules: Sequence[str], min_cell_count: int = 1
) -> RowAccount:
    """Read the sum of the sites' accounts, which is int64 of shape (`account_size`,)."""
    sites, blank, incomplete, outside_subset, used, people, empty_sites = totals[:7].tolist()
    excluded = []
    flow_start = 7 + 3 * len(rules)
    steps = totals[7:flow_start].reshape(-1, 3).tolist()
    affected = [excluded_people for _, excluded_people, _ in steps]
    for rule, (rows, excluded_people, withholding_sites) in zip(rules, steps, strict=True):
        if 0 < excluded_people < min_cell_count:
            excluded.append(Exclusion(rule, 0, is_partial=True))
        else:
            excluded.append(Exclusion(rule, rows, is_partial=withholding_sites > 0))
    return RowAccount(
        sites=sites,
        empty_sites=empty_sites,
        blank=blank,
        excluded=excluded,
        incomplete=incomplete,
        outside_subset=outside_subset,
        used=used,
        people=people,
        people_flow=decode_people_flow(totals[flow_start:].tolist(), affected, min_cell_count),
    )
