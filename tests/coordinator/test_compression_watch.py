"""When compression is recommended, and where it has no effect."""

import pytest

from fedcore.coordinator.compression_watch import CompressionWatch
from fedcore.coordinator.idle_watch import IdleWatch
from fedcore.protocol.idle_time import IdleTime
from fedcore.spec import Spec
from tests.reference.compare import check
from tests.reference.jobs import Faults, Scenario, expand

COMPRESSED = {"transport": {"compression": True}}


def watch(**sections):
    job = {"task": {"entrypoint": "a:b"}, "rounds": 1, "workers": {"replicas": 4}}
    return CompressionWatch(Spec.model_validate(job | sections))


@pytest.mark.parametrize(
    ("sections", "could_compress"),
    [
        pytest.param({}, True, id="plain"),
        pytest.param(COMPRESSED, False, id="already compressed"),
        pytest.param(
            {"strategy": {"entrypoint": "a:b", "methods": ["count"]}}, False, id="would be refused"
        ),
    ],
)
def test_compression_is_recommended_only_where_it_is_possible(sections, could_compress):
    assert watch(**sections).could_compress is could_compress


@pytest.mark.parametrize(
    ("sections", "causes"),
    [
        ({}, set()),
        ({"security": {"secureAggregation": {"mode": "required"}}}, set()),
        ({"quorum": {"workersPerRound": 2}}, {"sampling"}),
        ({"simulation": {"clients": 9}}, {"simulation"}),
        ({"strategy": {"entrypoint": "fedcore.integrations.flower.strategy:Any"}}, {"flower"}),
    ],
)
def test_options_that_leave_a_direction_uncompressed(sections, causes):
    assert watch(**sections, **COMPRESSED).uncompressed == causes
    assert not watch(**sections).uncompressed


@pytest.mark.long
@pytest.mark.parametrize(
    ("mode", "compression", "outweighed"),
    [("required", True, ["worker-2"]), ("required", False, None), ("off", True, None)],
)
def test_a_site_that_masked_compression_may_round_away_is_named(mode, compression, outweighed):
    """The workers have 12, 137, 5 and 41 samples."""
    options = {
        "rounds": 1,
        "security.secureAggregation.mode": mode,
        "transport.compression": compression,
    }
    spec = expand(options) | {"task.parameters": {"traits": "", "odd": ""}}
    events = check(Scenario(0, spec, Faults())).events
    (closed,) = (event for event in events if event["event"] == "round_closed")
    assert closed.get("outweighed") == outweighed


@pytest.mark.long
@pytest.mark.parametrize(
    ("strategy", "is_recommended"), [("Steered", True), ("Drifting", False), ("Maximum", False)]
)
def test_compression_is_not_recommended_for_requests_that_it_would_refuse(
    monkeypatch, strategy, is_recommended
):
    def find_slow_link(_watch, *, could_compress):
        return IdleTime(percent=90, cause="link", cause_percent=90, could_compress=could_compress)

    monkeypatch.setattr(IdleWatch, "find_cause", find_slow_link)
    spec = expand({"rounds": 1, "strategy.entrypoint": f"tests.reference.strategies:{strategy}"})
    spec |= {"strategy.methods": ["train"], "task.parameters": {"traits": "", "odd": ""}}
    events = check(Scenario(0, spec, Faults())).events
    (closed,) = (event for event in events if event["event"] == "round_closed")
    assert closed["idle"]["could_compress"] is is_recommended
