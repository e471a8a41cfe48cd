"""Random histories converge to the children that the last accepted spec calls for.

`tests.operator.histories` plays them, and replays one by its seed.
"""

import pytest

from tests.operator.histories import play


@pytest.mark.integration
@pytest.mark.parametrize(
    "seeds",
    [
        pytest.param(range(80), id="sample"),
        *(
            pytest.param(range(first, 2000, 10), id=f"from {first}", marks=pytest.mark.long)
            for first in range(80, 90)
        ),
    ],
)
def test_random_histories(seeds):
    outcomes = {play(seed) for seed in seeds}
    assert outcomes >= {"running", "running with a refused edit", "suspended", "ended"}
