import pytest

from fedcore.tasks import InvalidParameterError
from fedcore_studies.analyses.base.parameter_reader import ParameterReader


def read(values):
    parameters = ParameterReader(values)
    result = (
        parameters.number("learningRate", 0.5, above=0),
        parameters.number("momentum", 0.0, at_least=0, below=1),
        parameters.integer("batchSize", 32, at_least=1),
        parameters.integer("layers", 2, at_least=1, at_most=9),
        parameters.choice("dataset", "shipped", ("shipped", "full")),
        parameters.text("note", "none"),
    )
    parameters.finish()
    return result


def test_missing_parameters_have_their_defaults():
    assert read({}) == (0.5, 0.0, 32, 2, "shipped", "none")


def test_values_are_converted():
    given = {
        "learningRate": "1e-3",
        "momentum": "0.9",
        "batchSize": "8",
        "layers": "9",
        "dataset": "full",
        "note": "",
    }
    assert read(given) == (0.001, 0.9, 8, 9, "full", "")


@pytest.mark.parametrize(
    ("name", "value", "allowed"),
    [
        pytest.param("learningRate", "fast", "a number above 0", id="not a number"),
        pytest.param("learningRate", "0", "a number above 0", id="at the excluded lower bound"),
        pytest.param("learningRate", "nan", "a number above 0", id="not finite"),
        pytest.param("learningRate", "inf", "a number above 0", id="infinite"),
        pytest.param(
            "momentum", "1", "a number of at least 0 and below 1", id="at the excluded upper bound"
        ),
        pytest.param(
            "momentum", "-0.1", "a number of at least 0 and below 1", id="below the lower bound"
        ),
        pytest.param("batchSize", "8.5", "a whole number of at least 1", id="fraction"),
        pytest.param("batchSize", "0", "a whole number of at least 1", id="too small"),
        pytest.param("layers", "10", "a whole number from 1 to 9", id="too large"),
        pytest.param("dataset", "Full", "shipped | full", id="not a choice"),
    ],
)
def test_error_names_parameter_value_and_what_is_allowed(name, value, allowed):
    with pytest.raises(InvalidParameterError) as caught:
        read({name: value})
    assert (caught.value.name, caught.value.value, caught.value.allowed) == (name, value, allowed)
    assert (
        str(caught.value)
        == f"spec.task.parameters.{name}: {value!r} is not allowed; allowed: {allowed}"
    )


def test_unknown_parameter_is_refused_with_a_suggestion():
    with pytest.raises(
        InvalidParameterError,
        match=(
            r'learningrate: unknown parameter \(did you mean "learningRate"\?\); allowed: '
            r"learningRate, mom"
        ),
    ):
        read({"learningrate": "1"})
    with pytest.raises(InvalidParameterError, match="zebra: unknown parameter; allowed"):
        read({"zebra": "1"})


def test_task_without_parameters_refuses_all():
    with pytest.raises(InvalidParameterError, match="none, since this task has no parameters"):
        ParameterReader({"a": "1"}).finish()
