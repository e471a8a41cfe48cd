"""Whatever a coordinator says, no message of a worker, no sum and no difference of two reveals an update."""

from itertools import pairwise

import pytest

from tests.fuzzing.coordinator import play_quietly
from tests.fuzzing.holes import HISTORIES, HOLES, find

_BATCHES = [range(*ends) for ends in pairwise([0, 100, *HISTORIES[500::500], len(HISTORIES)])]
"""About 40% of the histories reach a sum. Among a hundred batches of 100, that share can drop to a quarter by chance."""


@pytest.mark.parametrize("seeds", [pytest.param(one, id=str(one.start), marks=[pytest.mark.long] * (one.start > 0)) for one in _BATCHES])
def test_a_fuzzing_coordinator_decodes_no_update(seeds):
    histories = {seed: play_quietly(seed) for seed in seeds}
    assert {seed: leak for seed, seen in histories.items() if (leak := seen.find_leak())} == {}, "replay: python -m tests.fuzzing SEED"
    assert sum(bool(seen.sums) for seen in histories.values()) > len(seeds) / 4, "too few histories get as far as a sum"


@pytest.mark.long
@pytest.mark.parametrize("hole", HOLES)
def test_it_finds_a_former_hole(hole):
    assert find(hole)
