"""Options that can be combined, and those that cannot."""

from pathlib import Path

import pytest
from pydantic import ValidationError

from docs.site import compatibility_page
from fedcore.protocol import conflicts
from fedcore.protocol.capabilities import Option
from fedcore.spec import Spec

SIMULATED = {"simulation": {"clients": 40}}
ONE_SITE = {
    "workers": {"replicas": 2, "sites": [{"name": "a", "indexes": "0"}]},
    "security": {"secureAggregation": {"mode": "off"}},
}
CLIENT_LEVEL = {"privacy": {"unit": "client", "epsilon": 1.0}}
TRAINS = {"strategy": {"entrypoint": "a:b"}}
COUNTS = {"strategy": {"entrypoint": "a:b", "methods": ["train", "counts"]}}
NEED_UPDATES = [
    {"transport": {"compression": True}},
    {"aggregation": {"clipNorm": 1.0}},
    {"aggregation": {"maxNorm": 1.0}},
    {"evaluation": {"baselines": True}},
    {"task": {"script": {"path": "train.py"}}},
]
TRIMMED = {"algorithm": "trimmedmean", "serverOptimizer": "fedadam"}


def spec(**parts):
    return Spec.model_validate(
        {"task": {"entrypoint": "a:b"}, "rounds": 1, "workers": {"replicas": 12}, **parts}
    )


@pytest.mark.parametrize(
    "parts",
    [
        {**SIMULATED, "aggregation": {"clipNorm": 1.0}, "transport": {"compression": True}},
        {"aggregation": {**TRIMMED, "parameters": {"trim": "0.25", "learningRate": "0.1"}}},
    ],
    ids=["clipping and quantization in a simulation", "a server optimizer after the trimmed mean"],
)
def test_options_that_work_together(parts):
    spec(**parts)


@pytest.mark.parametrize(
    ("parts", "message"),
    [
        (
            {"workers": {"replicas": 1}, "simulation": {"clients": 2}, "aggregation": TRIMMED},
            "a round has only 2 simulated clients",
        ),
        ({**SIMULATED, **ONE_SITE}, "workers.sites cannot be used with simulation"),
        (
            {**SIMULATED, "security": {"secureAggregation": {"mode": "required"}}},
            "yet, because a simulation trains many clients",
        ),
        ({"transport": {"exactBytes": 0}}, "needs secure aggregation"),
        ({"aggregation": {"algorithm": "krum"}}, "allowed: fedavg, trimmedmean"),
        (
            {"aggregation": {**TRIMMED, "parameters": {"momentum": "0.5"}}},
            "fedadam has trim, group, learningRate",
        ),
        ({"aggregation": TRIMMED, "quorum": {"percent": 50}}, "needs 9 updates"),
        (
            {**CLIENT_LEVEL, "security": {"secureAggregation": {"mode": "required"}}},
            "client cannot be used with secure aggregation",
        ),
        *(
            (
                {"evaluation": {"everyRounds": 0, "metric": "loss", name: 1}},
                f"{name} cannot be used with evaluation.everyRounds 0",
            )
            for name in ("target", "patience")
        ),
        ({**TRAINS, **CLIENT_LEVEL}, "client cannot be used with strategy"),
        (
            {**TRAINS, "aggregation": {"algorithm": "trimmedmean"}},
            "other than fedavg cannot be used with strategy",
        ),
        (
            {**TRAINS, "aggregation": {"serverOptimizer": "fedadam"}},
            "serverOptimizer cannot be used with strategy",
        ),
        (
            {**COUNTS, "privacy": {"epsilon": 1.0}},
            "privacy cannot be used with strategy.methods other than train",
        ),
        ({**CLIENT_LEVEL, "aggregation": TRIMMED}, "needs single updates, not their sum"),
        (
            {**CLIENT_LEVEL, "aggregation": {"maxNorm": 1.0}},
            "publishes only the noisy mean",
        ),
        ({**CLIENT_LEVEL, "quorum": {"workersPerRound": 3}}, "needs a secret sample"),
    ],
)
def test_an_option_that_would_have_no_effect_is_refused(parts, message):
    with pytest.raises(ValidationError, match=message):
        spec(**parts)


@pytest.mark.parametrize("parts", NEED_UPDATES, ids=str)
def test_an_option_for_updates_needs_a_strategy_that_only_trains(parts):
    assert str(conflicts.OTHER_REPLIES) in spec(**TRAINS, **parts).step_order.refused_requests
    with pytest.raises(
        ValidationError, match="cannot be used with a strategy that does more than train"
    ):
        spec(**COUNTS, **parts)


def test_without_such_options_a_strategy_may_request_anything():
    assert spec(**TRAINS).step_order.refused_requests == {}


def test_each_declared_option_is_on_the_page():
    page = compatibility_page.page()
    assert [
        str(option)
        for option in vars(conflicts).values()
        if isinstance(option, Option) and f"| {option} |" not in page
    ] == []


def test_the_page_is_up_to_date():
    assert (
        Path(__file__).parents[2] / "docs/reference/compatibility.md"
    ).read_text() == compatibility_page.page(), "run make crd"
