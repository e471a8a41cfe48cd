"""Whatever a coordinator says, no message of a worker, no sum and no difference of two reveals an
update.
"""

import pytest

from tests.fuzzing.histories import play_quietly
from tests.fuzzing.holes import HISTORIES, HOLES, QUICK_HISTORIES, find
from tests.fuzzing.sums import SUM_HISTORIES
from tests.support.mutations import is_applicable

_BATCH = 100
_FIRST_BATCHES = HISTORIES.start, SUM_HISTORIES.start


@pytest.mark.parametrize("seed", QUICK_HISTORIES)
def test_a_history_that_revealed_a_former_hole_decodes_no_update(seed):
    assert not play_quietly(seed).find_leak(), f"replay: python -m tests.fuzzing {seed}"


@pytest.mark.parametrize(
    "first",
    [
        pytest.param(
            first, marks=pytest.mark.integration if first in _FIRST_BATCHES else pytest.mark.long
        )
        for first in [*HISTORIES[::_BATCH], *SUM_HISTORIES[::_BATCH]]
    ],
)
def test_a_fuzzing_coordinator_decodes_no_update(first):
    histories = {seed: play_quietly(seed) for seed in range(first, first + _BATCH)}
    assert {seed: leak for seed, seen in histories.items() if (leak := seen.find_leak())} == {}, (
        "replay: python -m tests.fuzzing SEED"
    )
    assert sum(bool(seen.sums) for seen in histories.values()) > _BATCH / 4, (
        "too few histories get as far as a sum"
    )


@pytest.mark.long
@pytest.mark.parametrize("hole", HOLES)
def test_it_finds_a_former_hole(hole):
    assert find(hole)


def test_each_former_hole_can_still_be_opened():
    assert [name for name, replacements in HOLES.items() if not is_applicable(replacements)] == []
