"""Settings from environment variables."""

import json

import pytest

from fedcore._util.process.options import InvalidOptionsError
from fedcore_operator.api.settings import OperatorSettings
from support.operator_objects import DEFAULT_PROFILE

REQUIRED = {
    "FEDCORE_OPERATOR_NAMESPACE": "fedcore",
    "FEDCORE_PROFILES": json.dumps({"default": DEFAULT_PROFILE}),
}


def test_lists_and_json():
    settings = OperatorSettings.read(
        {
            **REQUIRED,
            "FEDCORE_NAMESPACES": "a, b",
            "FEDCORE_MONITORING_FROM": '[{"to": []}]',
            "FEDCORE_NETWORK_POLICY": "no",
        }
    )
    assert (settings.namespaces, settings.monitoring_from, settings.network_policy) == (
        ("a", "b"),
        [{"to": []}],
        False,
    )
    assert OperatorSettings.read(REQUIRED).monitoring_from == []


def test_every_setting_is_documented():
    assert {
        name for name, field in OperatorSettings.model_fields.items() if not field.description
    } == set()


@pytest.mark.parametrize(
    ("environment", "message"),
    [
        pytest.param({}, "FEDCORE_PROFILES is required", id="missing"),
        pytest.param(
            {**REQUIRED, "FEDCORE_PROFILES": "{}"},
            "a profile called default",
            id="no default profile",
        ),
        pytest.param(
            {**REQUIRED, "FEDCORE_PROFILES": '{"default": {"namespaces": []}}'},
            "for all namespaces",
            id="a restricted default",
        ),
        pytest.param(
            {**REQUIRED, "FEDCORE_LOG_LEVEL": "loud"}, "FEDCORE_LOG_LEVEL: ", id="unknown value"
        ),
        pytest.param(
            {**REQUIRED, "FEDCORE_MONITORING_FROM": "[{"},
            "FEDCORE_MONITORING_FROM: Invalid JSON",
            id="invalid JSON",
        ),
        pytest.param({**REQUIRED, "FEDCORE_DNS": "[]"}, "FEDCORE_DNS: ", id="DNS anywhere"),
        pytest.param(
            {**REQUIRED, "FEDCORE_PROGRESS_POLL_SECONDS": "0"},
            "greater than or equal to 1, got '0'",
            id="out of bounds",
        ),
    ],
)
def test_invalid_settings(environment, message):
    with pytest.raises(InvalidOptionsError) as caught:
        OperatorSettings.read(environment)
    assert message in str(caught.value)
