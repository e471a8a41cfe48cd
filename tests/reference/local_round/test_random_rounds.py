"""A `TorchTask` and a script equal the plain loop. tests/examples has the trainers."""

import pytest

from support.tiers import slow_except
from tests.reference.local_round.ways import draw, draw_late

pytest.importorskip("torch")

from tests.reference.local_round.compare import check

pytestmark = [pytest.mark.torch, pytest.mark.fresh_process]


@pytest.mark.parametrize("way", ["task", "script"])
@pytest.mark.parametrize("seed", slow_except(range(40), range(2)))
def test_a_job_equals_the_plain_loop_or_is_refused(tmp_path, way, seed):
    check(*draw(way, seed), tmp_path)


@pytest.mark.parametrize("way", ["task", "script"])
@pytest.mark.parametrize("seed", slow_except(range(12), [0]))
def test_a_site_that_loads_slowly_returns_after_a_late_round(tmp_path, way, seed):
    check(*draw_late(way, seed), tmp_path)


@pytest.mark.seeds
@pytest.mark.parametrize("way", ["task", "script"])
@pytest.mark.parametrize("seed", range(40, 200))
def test_many_jobs_equal_the_plain_loop_or_are_refused(tmp_path, way, seed):
    check(*draw(way, seed), tmp_path)


@pytest.mark.seeds
@pytest.mark.parametrize("seed", range(12, 100))
def test_many_sites_that_load_slowly_return(tmp_path, seed):
    check(*draw_late("script", seed), tmp_path)
