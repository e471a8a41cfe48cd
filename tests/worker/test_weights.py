from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
import safetensors.numpy

from fedcore.aggregation.tensors.safetensors_header import Layout, Tensor, header_size
from fedcore.aggregation.tensors.weights_file import (
    WeightsFile,
    WeightsFormatError,
    WeightsMismatchError,
)


def file_of(**tensors):
    return WeightsFile(bytearray(safetensors.numpy.save(tensors)))


def test_training_in_place_changes_the_file():
    file = file_of(w=np.zeros((2, 3), np.float32))
    weights = file.tensors()
    weights["w"][1, 2] = 7
    file.overwrite(weights)
    assert safetensors.numpy.load(bytes(file.body))["w"][1, 2] == 7


@pytest.mark.parametrize(
    "dtype", [np.bool_, np.int8, np.uint8, np.int64, np.float16, np.float32, np.float64]
)
def test_overwrite_stores_every_dtype(dtype):
    values = np.array([[0, 1], [0, 0]], dtype)  # not symmetric, so that the order shows
    file = file_of(w=np.zeros((2, 2), dtype))
    file.overwrite({"w": values.T})
    np.testing.assert_array_equal(safetensors.numpy.load(bytes(file.body))["w"], values.T)


def test_scalars_and_empty_tensors_are_stored():
    tensors = {"scalar": np.array(3, np.int64), "empty": np.zeros((0, 4), np.float32)}
    file = WeightsFile.encode(tensors)
    assert file.tensors()["scalar"] == 3
    file.overwrite({"scalar": np.array(4, np.int64), "empty": np.zeros((0, 4), np.float32)})
    assert file.tensors()["scalar"] == 4


def test_update_has_the_header_of_its_base():
    buffer = bytearray(
        safetensors.numpy.save(
            {"a": np.zeros(3, np.float32), "b": np.zeros(5, np.float64)}, {"made": "by hand"}
        )
    )
    header = bytes(buffer[: -3 * 4 - 5 * 8])
    file = WeightsFile(buffer)
    file.overwrite({"b": np.ones(5), "a": np.ones(3, np.float32)})
    assert bytes(file.body[: len(header)]) == header


def test_exchanged_tensors_are_copied_before_they_are_overwritten():
    file = file_of(a=np.arange(3, dtype=np.float32), b=np.arange(3, 6, dtype=np.float32))
    weights = file.tensors()
    file.overwrite({"a": weights["b"], "b": weights["a"]})
    assert file.tensors()["a"].tolist() == [3, 4, 5]
    assert file.tensors()["b"].tolist() == [0, 1, 2]


def test_values_are_rounded_to_the_dtype_of_the_base():
    file = file_of(w=np.zeros(3, np.float32), n=np.zeros(1, np.int64))
    file.overwrite({"w": np.array([0.1, 1, 1e300]), "n": np.array([7], np.int32)})
    assert file.tensors()["w"].tolist() == [np.float32(0.1), 1, np.inf]
    assert file.tensors()["n"].tolist() == [7]


def test_the_length_may_differ_if_the_algorithm_joins():
    file = WeightsFile.encode(
        {"codes": np.zeros((0, 2), np.int16), "x": np.ones(3)}, {"codes": "statistic"}
    )
    file = WeightsFile(bytearray(file.body), replace(file.layout, any_length=True))
    weights = file.tensors()
    file.overwrite({"codes": np.array([[1, 2], [3, 4]]), "x": weights["x"][:1]})
    again = WeightsFile(bytearray(file.body))
    assert (again.tensors()["codes"].dtype, again.tensors()["codes"].tolist()) == (
        np.int16,
        [[1, 2], [3, 4]],
    )
    assert again.tensors()["x"].tolist() == [1]
    assert (
        Layout.from_header(bytes(file.body[: header_size(file.body[:8])])).role("codes")
        == "statistic"
    )
    for other in (np.zeros((2, 3), np.int16), np.zeros(2, np.int16)):
        with pytest.raises(WeightsMismatchError, match=r"was given int16 \[2, 2\]"):
            file.overwrite({"codes": other, "x": weights["x"]})


def test_roles_are_in_the_metadata():
    file = WeightsFile.encode({"w": np.zeros(2), "mean": np.zeros(2)}, {"mean": "statistic"})
    header = bytes(file.body[: header_size(file.body[:8])])
    assert Layout.from_header(header).role("mean") == "statistic"


def test_bfloat16_is_given_as_float32_and_rounded_half_to_even():
    tensor = Tensor("w", "BF16", (5,), 0, 10)
    file = WeightsFile(bytearray(Layout((), 0, 0).replaced([tensor]).encode() + bytes(10)))
    assert file.tensors()["w"].dtype == np.float32
    halfway = np.array([1 + 2**-8, 1 + 3 * 2**-8, -2.5, np.inf, np.nan], np.float32)
    file.overwrite({"w": halfway})
    np.testing.assert_array_equal(
        file.tensors()["w"], np.array([1, 1 + 2**-6, -2.5, np.inf, np.nan], np.float32)
    )


@pytest.mark.parametrize(
    ("returned", "message"),
    [
        pytest.param({"v": np.zeros(3, np.float32)}, "missing: w; 1 unknown", id="another name"),
        pytest.param({"w": np.zeros(3, complex)}, "complex128", id="another kind of dtype"),
        pytest.param(
            {"w": np.ones(3), "n": np.array([2**31])},
            'tensor "n" with integers that do not fit in int32',
            id="too large an integer",
        ),
        pytest.param(
            {"w": np.zeros(4, np.float32)},
            r"float32 \[4\], but was given float32 \[3\]",
            id="another shape",
        ),
    ],
)
def test_overwrite_refuses_other_tensors_and_writes_nothing(returned, message):
    file = file_of(w=np.ones(3, np.float32), n=np.zeros(1, np.int32))
    with pytest.raises(WeightsMismatchError, match=message):
        file.overwrite({"n": np.ones(1, np.int32), **returned})
    assert file.tensors()["w"].tolist() == [1, 1, 1]


@pytest.mark.parametrize(
    "content",
    [b"", b"12345", b"\xff" * 40, safetensors.numpy.save({"w": np.zeros(3, np.float32)})[:-1]],
)
def test_incomplete_file_is_refused(content):
    with pytest.raises(WeightsFormatError):
        WeightsFile(bytearray(content))


def test_encoding_does_not_reuse_a_buffer_that_holds_the_tensors():
    file = WeightsFile.encode({"a": np.zeros(2), "b": np.ones(2)})
    swapped = WeightsFile.encode(
        {"a": file.tensor("b"), "b": file.tensor("a")}, buffer=file.body.obj
    )
    assert {name: array.tolist() for name, array in swapped.tensors().items()} == {
        "a": [1, 1],
        "b": [0, 0],
    }
