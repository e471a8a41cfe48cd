"""Trainers with FSDP2, on gloo, against the same jobs without sharding."""

import pytest

pytest.importorskip("torch")

from tests.reference.sharded.compare import CASES, check_against_unsharded, check_interruptions

pytestmark = [pytest.mark.examples, pytest.mark.filterwarnings("default")]

WAYS = ["transformers", "lightning"]


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("case", CASES)
def test_a_sharded_site_trains_as_an_unsharded_one(tmp_path, way, case):
    check_against_unsharded(tmp_path, way, case)


@pytest.mark.parametrize("way", WAYS)
def test_interruptions_leave_the_bytes_as_they_are(tmp_path, way):
    check_interruptions(tmp_path, way)
