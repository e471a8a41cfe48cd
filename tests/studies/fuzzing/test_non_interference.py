"""Whatever a coordinator says, a site's clear messages do not depend on its records, and it answers
no more than it has approved.
"""

from itertools import pairwise

import pytest

from tests.fuzzing.holes import HISTORIES, POLICY_HOLES, QUICK_POLICY_HISTORIES, find
from tests.studies.fuzzing.non_interference.checks import check_seeds, find_shallow
from tests.studies.fuzzing.non_interference.jobs import LATER_HISTORIES, SUM_HISTORIES, kind_of
from tests.support.mutations import is_applicable

pytestmark = [pytest.mark.integration, pytest.mark.fresh_process]

_BATCHES = [range(*ends) for ends in pairwise([0, 72, *HISTORIES[1000::1000], len(HISTORIES)])]
_BATCHES += [LATER_HISTORIES[:30], LATER_HISTORIES[30:], SUM_HISTORIES[:30], SUM_HISTORIES[30:]]


@pytest.mark.parametrize("seed", QUICK_POLICY_HISTORIES)
def test_a_history_that_revealed_a_former_hole_has_no_problem(seed):
    problems, _ = check_seeds([seed])
    assert problems == {}, f"replay: python -m tests.studies.fuzzing.non_interference {seed}"


@pytest.mark.parametrize(
    ("seeds", "kind"),
    [
        pytest.param(
            batch,
            kind,
            id=f"{batch.start}-{kind}",
            marks=pytest.mark.long if len(batch) > 100 else pytest.mark.integration,
        )
        for batch in _BATCHES
        for kind in sorted(set(map(kind_of, batch)))
    ],
)
def test_records_change_no_clear_message_and_no_approval_is_exceeded(seeds, kind):
    problems, reached = check_seeds(seed for seed in seeds if kind_of(seed) == kind)
    assert problems == {}, "replay: python -m tests.studies.fuzzing.non_interference SEED"
    assert (list(reached), find_shallow(reached)) == ([kind], []), (
        "too few histories get as far as a result"
    )


@pytest.mark.long
@pytest.mark.parametrize("hole", POLICY_HOLES)
def test_it_finds_a_former_hole_of_the_policy(hole):
    assert find(hole)


def test_each_former_hole_can_still_be_opened():
    assert [
        name for name, hole in POLICY_HOLES.items() if not is_applicable(hole.replacements)
    ] == []
