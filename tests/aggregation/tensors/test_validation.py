from __future__ import annotations

import json
import math
from dataclasses import replace

import numpy as np
import pytest
import safetensors.numpy
from hypothesis import given
from hypothesis import strategies as st

from fedcore.aggregation.tensors.dtypes import CODES, DTYPES
from fedcore.aggregation.tensors.model_file import CheckedLayout
from fedcore.aggregation.tensors.roles import ROLES_KEY
from fedcore.aggregation.tensors.safetensors_header import header_size
from fedcore.aggregation.tensors.validation import Rejected, UpdateValidator, check_file
from fedcore.protocol.reasons import Rejection

TENSORS = {
    "flag": np.array([True, False, True]),
    "weight": np.array([[1.5, -3.25], [0, 2]], np.float32),
    "half": np.array([-0.5, 0.25, 0.125], np.float16),
    "wide": np.array([1e300, -2e300]),
    "empty": np.zeros((0, 3), np.float32),
    "count": np.array(-7),
    "byte": np.array([-128, 5], np.int8),
    "unsigned": np.array([2**64 - 1], np.uint64),
}
EXPONENTS = [
    [[0], [1]],
    [[-23], [2]],  # 1.5 has a mantissa of 23 bits after the point, -3.25 is below 2**2
    [[-13], [0]],
    [[944], [998]],
    [[], []],
    [[0], [3]],
    [[0], [8]],
    [[0], [65]],  # rounded up
]
"""Of the blocks of `TENSORS`: lowest and highest."""


def run(data, sizes=(), base=None, size_bytes=None):
    check = UpdateValidator(base, size_bytes=size_bytes)
    for size in sizes:
        check.feed(memoryview(data)[:size])
        data = data[size:]
    check.feed(data)
    return check.finish()


def header_of(data):
    return data[: header_size(data)]


def reason(result):
    assert isinstance(result, Rejected), result
    return result.reason


def exponents(array, code=None):
    dtype = DTYPES[code or CODES[array.dtype]]
    return dtype.exponents(array.reshape(-1).view(dtype.unsigned)).tolist()


def test_exponents_of_each_dtype():
    assert [exponents(np.asarray(array)) for array in TENSORS.values()] == EXPONENTS


def test_finish_returns_the_layout(files):
    data = files.pack(TENSORS)
    result = run(data, base=files.base(TENSORS), size_bytes=len(data))
    assert [tensor.name for tensor in result.layout.tensors] == list(TENSORS)


@given(st.lists(st.integers(0, 40), max_size=60))
def test_pieces_of_any_size_give_the_same_result(files, sizes):
    data = files.pack(TENSORS)
    assert run(data, sizes) == files.checked(data)


@given(st.lists(st.integers(0, 600), max_size=20))
def test_each_value_counts_once_with_pieces_of_any_size(files, sizes):
    ones = {"a": np.ones(200, np.float32), "b": np.ones(130, np.float16), "c": np.ones(70)}
    base = files.base({name: np.zeros_like(array) for name, array in ones.items()})
    assert run(files.pack(ones), sizes, base).norm == 20


@given(st.lists(st.integers(0, 40), max_size=60), st.integers(0, 3))
def test_nan_is_found_with_pieces_of_any_size(files, sizes, index):
    weight = TENSORS["weight"].copy()
    weight.flat[index] = np.nan
    result = run(files.pack(TENSORS | {"weight": weight}), sizes)
    assert result == Rejected(
        Rejection.NON_FINITE, f"tensor 'weight' has NaN or infinity at flat index {index}"
    )


def test_exponents_across_many_pieces(files):
    values = np.linspace(-1, 0.5, 200_001, dtype=np.float32)
    low, high = exponents(values)
    assert (len(high), high[0], high[-1], min(low)) == (
        3126,
        1,
        0,
        math.frexp(np.abs(values).min())[1] - 24,
    )
    values[170_000] = -np.inf
    values[3] = np.nan
    assert run(files.pack({"w": values})).detail.endswith("flat index 3")


def test_order_of_tensors_may_differ_from_the_base(files):
    shuffled = dict(reversed(TENSORS.items()))
    assert isinstance(run(files.pack(shuffled), base=files.base(TENSORS)), CheckedLayout)
    library = safetensors.numpy.save(TENSORS, {"format": "np"})
    assert isinstance(run(library, base=files.base(TENSORS)), CheckedLayout)


@pytest.mark.parametrize("code", ["F32", "F16", "BF16", "F64"])
@pytest.mark.parametrize("sign", [0, 1])
@pytest.mark.parametrize("mantissa", [0, 1], ids=["infinity", "nan"])
def test_non_finite_values_of_each_dtype(files, code, sign, mantissa):
    exponent_bits, mantissa_bits = {
        "F32": (8, 23),
        "F16": (5, 10),
        "BF16": (8, 7),
        "F64": (11, 52),
    }[code]
    size = 1 + exponent_bits + mantissa_bits
    largest = ((1 << exponent_bits) - 1) << mantissa_bits
    bad = sign << (size - 1) | largest | mantissa
    values = np.array([largest - 1, bad, largest - 1], f"uint{size}")
    base = files.base({"w": np.zeros_like(values)}, codes={"w": code})
    assert (
        run(files.pack({"w": values}, codes={"w": code}), base=base).detail
        == "tensor 'w' has NaN or infinity at flat index 1"
    )
    values[1] = (1 << (size - 1)) | (largest - 1)
    assert isinstance(run(files.pack({"w": values}, codes={"w": code})), CheckedLayout)


def test_exponents_of_bfloat16():
    bits = np.array([0x3F80, 0xC040], np.uint16)  # 1.0, -3.0
    assert exponents(bits, "BF16") == [[-7], [2]]


@pytest.mark.parametrize(
    "cut",
    [0, 5, 8, 30, -1],
    ids=["nothing", "in the prefix", "after the prefix", "in the header", "in the data"],
)
def test_incomplete_file_has_the_wrong_length(files, cut):
    data = files.pack(TENSORS)
    assert reason(run(data[:cut] if cut else b"")) is Rejection.LENGTH


def test_extra_bytes_are_a_wrong_length(files):
    assert reason(run(files.pack(TENSORS) + b"x")) is Rejection.LENGTH
    assert reason(run(files.pack({}) + b"x")) is Rejection.LENGTH


def test_known_length_is_checked_with_the_header(files):
    data = files.pack(TENSORS)
    check = UpdateValidator(size_bytes=len(data) + 1)
    rejected = check.feed(header_of(data))
    assert rejected == Rejected(
        Rejection.LENGTH, f"the file has {len(data) + 1} bytes, expected {len(data)} by its header"
    )


@pytest.mark.parametrize(
    "data", [b"\x00" * 8, b"PK\x03\x04 a zip, or so", b"\x02" + b"\x00" * 7 + b"[]", b"{}" * 50]
)
def test_other_data_is_an_invalid_header(data):
    assert reason(run(data)) is Rejection.HEADER


def test_header_much_longer_than_that_of_the_base_is_refused_by_its_length(files):
    data = files.pack(TENSORS, metadata={"padding": "x" * 100_000})
    assert isinstance(run(data), CheckedLayout)
    assert UpdateValidator(files.base(TENSORS)).feed(data[:8]).reason is Rejection.HEADER


def test_other_tensors_are_refused_with_the_header(files):
    data = files.pack(TENSORS | {"weight": np.zeros((4, 1), np.float32)})
    check = UpdateValidator(files.base(TENSORS))
    assert check.feed(header_of(data)) == Rejected(
        Rejection.LAYOUT,
        "tensor 'weight' is F32 [4, 1], expected F32 [2, 2] as in the global model",
    )
    assert reason(check.finish()) is Rejection.LAYOUT


def test_initial_weights_with_an_unsupported_dtype_are_refused(files):
    data = files.pack({"z": np.zeros(1, np.int64)}, codes={"z": "C64"})
    result = run(data)
    assert reason(result) is Rejection.LAYOUT
    assert "tensor 'z' has dtype C64, which cannot be averaged" in result.detail


def test_first_problem_is_the_result(files):
    check = UpdateValidator()
    first = check.feed(files.pack({"w": np.array([np.nan, 1.0])}))
    assert check.feed(b"more") == first == check.finish()


def test_check_file_continues_after_short_reads(files):
    data = files.pack(TENSORS)
    read = files.read_at(data)
    checked = check_file(lambda offset, buffer: read(offset, buffer[:7]), len(data))
    assert checked == files.checked(data)


def test_check_file_raises_an_error_if_the_file_is_too_short(files):
    data = files.pack(TENSORS)
    with pytest.raises(EOFError, match="1 byte too early"):
        check_file(files.read_at(data), len(data) + 1)


@given(st.binary(max_size=100), st.lists(st.integers(0, 30), max_size=10))
def test_random_bytes_are_rejected_or_checked(data, sizes):
    assert isinstance(run(data, sizes), Rejected | CheckedLayout)


def test_bool_has_only_two_values(files):
    result = run(files.pack({"m": np.array([1, 0, 2], np.uint8)}, codes={"m": "BOOL"}))
    assert result == Rejected(
        Rejection.OUT_OF_RANGE, "tensor 'm' has dtype bool and a byte 2; allowed: 0 and 1"
    )


@pytest.mark.parametrize(
    ("value", "roles", "taken"),
    [
        pytest.param(-np.inf, None, True, id="infinity"),
        pytest.param(np.nan, None, False, id="NaN"),
        pytest.param(-np.inf, {"other": "statistic"}, False, id="infinity in a trained tensor"),
        pytest.param(np.nan, {"w": "constant"}, True, id="NaN in a constant"),
    ],
)
def test_first_weights_may_have_constants_that_are_not_finite(files, value, roles, taken):
    metadata = None if roles is None else {ROLES_KEY: json.dumps(roles)}
    result = run(files.pack({"w": np.array([1, value]), "other": np.zeros(2)}, metadata=metadata))
    assert isinstance(result, CheckedLayout) if taken else reason(result) is Rejection.NON_FINITE


@pytest.mark.parametrize(
    ("values", "taken"), [((-np.inf, 2), True), ((np.inf, 2), False), ((-np.inf, np.nan), False)]
)
def test_update_is_not_finite_only_where_its_base_is_the_same(files, values, taken):
    base = files.base({"n": np.zeros(3, np.int8), "w": np.array([-np.inf, 1], np.float32)})
    check = UpdateValidator(base, max_norm=1.0)
    check.feed(files.pack({"w": np.array(values, np.float32), "n": np.zeros(3, np.int8)}))
    result = check.finish()
    assert isinstance(result, CheckedLayout) if taken else reason(result) is Rejection.NON_FINITE


@pytest.mark.parametrize(("limit", "taken"), [(5.0, True), (4.99, False)])
def test_norm_is_that_of_the_difference_in_trained_tensors(files, limit, taken):
    tensors = {
        "w": np.array([1, 2], np.float32),
        "h": np.zeros(1, np.float16),
        "mean": np.zeros(2),
        "n": np.array(0),
    }
    base = files.base(tensors, metadata={ROLES_KEY: json.dumps({"mean": "statistic"})})
    moved = {
        "w": np.array([4, 2], np.float32),
        "h": np.array([-4], np.float16),
        "mean": np.full(2, 1e6),
        "n": np.array(10**9),
    }
    check = UpdateValidator(base, max_norm=limit)
    check.feed(files.pack(moved))
    result = check.finish()
    assert (
        isinstance(result, CheckedLayout)
        if taken
        else result
        == Rejected(
            Rejection.NORM, "the L2 norm of its delta from the global model is 5; maxNorm is 4.99"
        )
    )


@pytest.mark.parametrize(
    ("value", "role", "max_norm", "taken"),
    [
        pytest.param(1e38, "trained", None, False, id="diverged"),
        pytest.param(1e30, "trained", None, True, id="first moments of raw data"),
        pytest.param(1e38, "statistic", None, True, id="statistic"),
        pytest.param(1e38, "trained", 1e39, True, id="own limit"),
    ],
)
def test_value_far_beyond_its_base_is_refused(files, value, role, max_norm, taken):
    base = files.base(
        {"v": np.zeros(1), "w": np.zeros(100, np.float32)},
        metadata={ROLES_KEY: json.dumps({"w": role})},
    )
    check = UpdateValidator(base, max_norm=max_norm)
    check.feed(files.pack({"w": np.full(100, value, np.float32), "v": np.ones(1)}))
    result = check.finish()
    assert isinstance(result, CheckedLayout) if taken else reason(result) is Rejection.OUT_OF_RANGE


@pytest.mark.parametrize(
    ("tensor", "problem"),
    [
        pytest.param(np.full((9, 2), np.nan, np.float32), None, id="longer, with NaN"),
        pytest.param(np.zeros((0, 2), np.float32), None, id="empty"),
        pytest.param(np.zeros((9, 2)), "'x' is F64 [9, 2], expected F32 [1, 2]", id="dtype"),
        pytest.param(
            np.zeros(9, np.float32), "'x' is F32 [9], expected F32 [1, 2]", id="fewer axes"
        ),
        pytest.param(np.float32(1), "'x' is F32 [], expected F32 [1, 2]", id="scalar"),
    ],
)
def test_a_reply_to_concatenate_may_differ_only_in_length(files, tensor, problem):
    base = files.base({"x": np.zeros((1, 2), np.float32)})
    layout = replace(base.layout, any_length=True)
    validator = UpdateValidator(replace(base, checked=replace(base.checked, layout=layout)))
    validator.feed(files.pack({"x": tensor}))
    result = validator.finish()
    assert isinstance(result, CheckedLayout) if problem is None else problem in result.detail
