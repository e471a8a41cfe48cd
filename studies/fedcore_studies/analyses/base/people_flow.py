"""How many people each step of a cohort's selection removes, for the flow diagram.

A person leaves with their last row. So an eligibility rule divides people into those who lose all
of their rows, some, or none. The account of rows gives the sum of the first two groups, so the
first is released only if each of the three is large enough for a cell, or empty.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from pydantic import BaseModel

if TYPE_CHECKING:
    from collections.abc import Sequence

    from fedcore_studies.analyses.base.rows import SiteRows


class PeopleFlow(BaseModel):
    """The people of all sites. Each is in at most one of these numbers."""

    eligible: int
    blank: int
    """People who have only blank rows."""
    removed: list[int]
    """For each eligibility rule, the people whose last rows it excludes."""
    is_partial: list[bool]
    """For each rule, whether a site's number is withheld."""

    def show_read(self) -> str:
        """Return the number of people who were read, as text."""
        total = self.eligible + self.blank + sum(self.removed)
        return f"at least {total}" if any(self.is_partial) else str(total)

    def show_removed(self) -> list[str]:
        """Return the number of people whom the blank rows and then each rule remove, as text."""
        texts = [str(self.blank)]
        for people, is_partial in zip(self.removed, self.is_partial, strict=True):
            if not is_partial:
                texts.append(str(people))
            else:
                texts.append(f"at least {people}" if people else "withheld")
        return texts

    def withhold_small(self, affected: Sequence[int], min_cell_count: int) -> None:
        """Withhold what would reveal a small group. ``affected`` lose any row to each rule."""
        before = self.eligible + sum(self.removed)
        for rule, removed in enumerate(self.removed):
            groups = (removed, affected[rule] - removed, before - affected[rule])
            before -= removed
            if any(0 < people < min_cell_count for people in groups):
                self.removed[rule] = 0
                self.is_partial[rule] = True


def people_flow_size(rule_count: int) -> int:
    """Return the length of an encoded flow."""
    return 2 + 2 * rule_count


def encode_people_flow(rows: SiteRows) -> list[int]:
    """Return what a site adds to the flow."""
    cohort = rows.cohort
    rule_count = len(cohort.account.excluded)
    # Beside the size of a subset, that of the cohort would count the people who are not in it.
    if rows.has_chosen_subset:
        return [0] * people_flow_size(rule_count)

    flow = PeopleFlow(
        eligible=len(cohort.source_rows) if cohort.ids is None else cohort.ids.n_unique(),
        blank=cohort.account.blank_people,
        removed=list(cohort.account.removed_people),
        is_partial=[False] * rule_count,
    )
    flow.withhold_small(cohort.account.excluded_people, rows.rules.min_cell_count)
    return [flow.eligible, flow.blank, *flow.removed, *flow.is_partial]


def decode_people_flow(
    totals: Sequence[int], affected: Sequence[int], min_cell_count: int
) -> PeopleFlow | None:
    """Read the sum of the sites' flows, and apply any pooled threshold. None if none was sent."""
    if not any(totals):
        return None
    eligible, blank, *by_rule = totals
    withholding_sites = by_rule[len(affected) :]
    flow = PeopleFlow(
        eligible=eligible,
        blank=blank,
        removed=by_rule[: len(affected)],
        is_partial=[sites > 0 for sites in withholding_sites],
    )
    flow.withhold_small(affected, min_cell_count)
    return flow
