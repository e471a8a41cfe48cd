from __future__ import annotations

import pytest
from pydantic import ValidationError

from fedcore.protocol.messages import MAX_SAMPLES, MAX_TRAIN_SECONDS, Hello, UpdateReport


@pytest.mark.parametrize(
    "members",
    [
        pytest.param(
            {"eval_samples": "1" + "0" * 400}, id="more held-out samples than fit into a double"
        ),
        pytest.param({"eval_samples": 2**53}, id="too many held-out samples"),
        pytest.param({"eval_samples": -1}, id="negative held-out samples"),
        pytest.param({"samples": "1" + "0" * 400}, id="samples that do not fit into 64 bits"),
        pytest.param({"seconds": 1.7e308}, id="training of too many seconds"),
        pytest.param({"seconds": -1.0}, id="training of negative seconds"),
        pytest.param({"seconds": float("inf")}, id="infinite seconds"),
        pytest.param({"train_loss": float("nan")}, id="NaN as loss"),
        pytest.param({"metrics": {"accuracy": float("inf")}}, id="infinite metric"),
    ],
)
def test_report_out_of_bounds_is_invalid(members):
    with pytest.raises(ValidationError):
        UpdateReport.model_validate({"base": "b", **members})


def test_report_at_the_bounds_is_valid():
    report = UpdateReport.model_validate(
        {
            "base": "b",
            "samples": str(2**63 - 1),
            "eval_samples": MAX_SAMPLES,
            "seconds": MAX_TRAIN_SECONDS,
        }
    )
    assert (report.samples, report.eval_samples) == (2**63 - 1, MAX_SAMPLES)


def test_members_whose_type_a_client_has_guessed_are_converted():
    hello = Hello.model_validate({"protocol": 1, "name": 7, "instance": 81, "samples": 5.0})
    assert (hello.protocol, hello.name, hello.instance, hello.samples) == ("1", "7", "81", 5)
    assert (
        UpdateReport.model_validate({"base": "b", "metrics": [], "train_loss": 10**20}).metrics
        == {}
    )
