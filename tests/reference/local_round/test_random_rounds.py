"""A `TorchTask` and a script equal the plain loop. tests/examples has the trainers."""

from dataclasses import replace
from itertools import product
from unittest.mock import patch

import pytest

from fedcore.engine.late_starts import LateStarts
from support.markers import long_except
from tests.reference.local_round.ways import draw, draw_late

pytest.importorskip("torch")

from tests.reference.local_round.compare import check

pytestmark = pytest.mark.fresh_process

_LATE = [*product(["task"], range(12)), *product(["script"], range(100))]


@pytest.mark.integration
@pytest.mark.parametrize("way", ["task", "script"])
@pytest.mark.parametrize("seed", long_except(range(200), range(2)))
def test_a_job_equals_the_plain_loop_or_is_refused(tmp_path, way, seed):
    check(*draw(way, seed), tmp_path)


@pytest.mark.integration
@pytest.mark.parametrize("case", long_except(_LATE, [("task", 0), ("script", 0)]), ids=str)
def test_a_site_that_loads_slowly_returns_after_a_late_round(tmp_path, case):
    check(*draw_late(*case), tmp_path)


_MASKED = {"security.secureAggregation.mode": "required"}
_SAMPLED = {"quorum.workersPerRound": 4}


@pytest.mark.long
@pytest.mark.parametrize(
    "options",
    [_MASKED, _SAMPLED, _MASKED | _SAMPLED | {"workers.replicas": 8}],
    ids=["masked", "sampled", "both"],
)
def test_a_site_that_sits_out_a_round_returns(tmp_path, options):
    recipe, scenario = draw_late("script", 0)
    rounds = scenario.spec["rounds"]
    spec = scenario.spec | {"workers.replicas": 5, "quorum.percent": 75} | options
    slow = {(index, number): 6.0 for index in range(8) for number in range(1, rounds + 1)}
    faults = replace(scenario.faults, slow=slow | {(0, 1): 30.0})
    sat_out = []

    def should_sit_out(self, state, current, index, now, decide=LateStarts.should_sit_out):
        sits_out = decide(self, state, current, index, now)
        if sits_out:
            sat_out.append((current.number, index))
        return sits_out

    with patch.object(LateStarts, "should_sit_out", should_sit_out):
        counted = check(recipe, replace(scenario, spec=spec, faults=faults), tmp_path)
    number, index = max(sat_out)
    assert (number, index) not in counted
    assert any((later, index) in counted for later in range(number + 1, rounds + 1))
