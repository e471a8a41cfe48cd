"""Random jobs with the three trainers equal the plain loop of tests/reference/local_round."""

import pytest

from tests.reference.local_round.ways import draw

pytestmark = [pytest.mark.examples, pytest.mark.fresh_process, pytest.mark.filterwarnings("ignore")]


@pytest.mark.parametrize("seed", range(30))
@pytest.mark.parametrize("way", ["transformers", "lightning", "keras"])
def test_a_job_equals_the_plain_loop_or_is_refused(tmp_path, monkeypatch, way, seed):
    from tests.reference.local_round.compare import check

    monkeypatch.setenv("KERAS_BACKEND", "jax")
    check(*draw(way, seed), tmp_path)


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize("way", ["transformers", "lightning", "keras"])
def test_interruptions_within_a_round_leave_the_bytes_alone(tmp_path, monkeypatch, way, seed):
    from tests.reference.local_round.interrupted import assert_same_bytes, draw_job

    monkeypatch.setenv("KERAS_BACKEND", "jax")
    text, spec, fraction = draw_job(way, seed)
    assert_same_bytes(tmp_path, text, spec, seed, fraction)


@pytest.mark.parametrize("decays", [False, True])
@pytest.mark.parametrize("way", ["transformers", "lightning", "keras"])
def test_an_edited_rate_applies_after_a_restart(tmp_path, monkeypatch, way, decays):
    from tests.reference.local_round.interrupted import assert_edited_rate_applies

    monkeypatch.setenv("KERAS_BACKEND", "jax")
    assert_edited_rate_applies(tmp_path, way, decays=decays)
