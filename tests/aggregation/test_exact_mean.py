from __future__ import annotations

import hashlib
import math
from concurrent.futures import ThreadPoolExecutor
from fractions import Fraction
from functools import partial

import numpy as np
import pytest
import safetensors.numpy
from hypothesis import given
from hypothesis import strategies as st

from fedcore.aggregation.exact_mean import ExactMean, Workspace
from fedcore.aggregation.tensors.errors import NoUpdatesError, UpdateRefusedError
from support.aggregation import begin_round


def model(seed, scale=1.0):
    """Return tensors of every dtype, an empty one, a scalar, and one with several blocks."""
    rng = np.random.default_rng(seed)
    return {
        "weight": (rng.normal(size=(300, 500)) * scale).astype(np.float32),
        "bias": np.float32(rng.normal()),
        "half": rng.normal(size=1000).astype(np.float16),
        "brain": (rng.normal(size=1000).astype(np.float32).view(np.uint32) >> 16).astype(np.uint16),
        "wide": rng.normal(size=70_000),
        "empty": np.zeros((0, 7), np.float32),
        "counter": np.int64(rng.integers(0, 10_000)),
        "small": rng.integers(-128, 128, 100).astype(np.int8),
        "unsigned": rng.integers(0, 2**16, 100).astype(np.uint16),
        "mask": rng.integers(0, 2, 100).astype(bool),
    }


OPTIONS = {"codes": {"brain": "BF16"}}


def from_bits(bits):
    return (bits.astype(np.uint32) << 16).view(np.float32)


def exact_means(arrays, samples):
    total = sum(samples)
    columns = zip(*(np.ravel(array).tolist() for array in arrays), strict=True)
    return [
        sum((Fraction(value) * n for value, n in zip(column, samples, strict=True)), Fraction())
        / total
        for column in columns
    ]


FORMATS = {"F16": ("<u2", 10), "BF16": ("<u2", 7), "F32": ("<u4", 23), "F64": ("<u8", 52)}
"""dtype of the bits, and stored bits of the mantissa."""


def floats(bits, code):
    """The values of some bits as Python's floats."""
    return (
        from_bits(bits).tolist()
        if code == "BF16"
        else bits.view(bits.dtype.str.replace("u", "f")).tolist()
    )


def last_place(value, code):
    """The distance of two numbers with the magnitude of ``value``."""
    unsigned, mantissa = FORMATS[code]
    lowest = 2 - 2 ** (8 * int(unsigned[2]) - mantissa - 2)
    exponent = lowest if not value else max(lowest, math.frexp(abs(value))[1] - 1)
    return Fraction(2) ** (exponent - mantissa)


def mean_of(files, base, values, samples, *, code=None):
    """Return the mean of a single tensor from the file of the version."""
    options = {"codes": {"w": code}} if code else {}
    updates = [
        files.update({"w": value}, n, **options) for value, n in zip(values, samples, strict=True)
    ]
    out = files.average(files.base({"w": base}, **options), updates)
    return np.frombuffer(out[8 + int.from_bytes(out[:8], "little") :], np.asarray(base).dtype)


@st.composite
def rounds(draw):
    """Updates of one tensor with any finite values: dtype, bits of each update, and samples."""
    code = draw(st.sampled_from(list(FORMATS)))
    unsigned, mantissa = FORMATS[code]
    bits = 8 * int(unsigned[2])
    infinity = 2 ** (bits - 1) - 2**mantissa
    number = st.integers(0, infinity - 1) | st.sampled_from([0, 1, infinity - 1, infinity // 2])
    signed = st.builds(
        lambda magnitude, negative: magnitude | negative << (bits - 1), number, st.booleans()
    )
    size, count = draw(st.integers(1, 4)), draw(st.integers(1, 5))
    updates = [
        np.array(draw(st.lists(signed, min_size=size, max_size=size)), unsigned)
        for _ in range(count)
    ]
    if count > 1 and draw(st.booleans()):  # nearly all cancels out
        updates[1] = updates[0] ^ updates[0].dtype.type(2 ** (bits - 1))
    return (
        code,
        updates,
        draw(
            st.lists(st.integers(1, 2**29 - 1) | st.integers(1, 9), min_size=count, max_size=count)
        ),
    )


@pytest.mark.long
@given(rounds(), st.randoms(use_true_random=False))
def test_mean_of_any_finite_values_is_rounded_once_in_any_order(files, one, random):
    code, updates, samples = one
    base = np.zeros_like(updates[0])
    got = mean_of(files, base, updates, samples, code=code)
    for mean, exact in zip(
        floats(got, code),
        exact_means([floats(update, code) for update in updates], samples),
        strict=True,
    ):
        assert abs(Fraction(mean) - exact) <= Fraction(51, 100) * last_place(mean, code)
    order = random.sample(range(len(updates)), len(updates))
    again = mean_of(
        files, base, [updates[i] for i in order], [samples[i] for i in order], code=code
    )
    assert again.tobytes() == got.tobytes()


def test_a_subnormal_float64_mean_is_rounded_once(files):
    # The mean is low + 0.4 units: rounding it to 53 bits first would give a tie, and then low + 1.
    low = 2**51 + 1
    updates = [np.array([value], np.uint64) for value in (low, low + 1)]
    assert mean_of(files, np.zeros(1, np.uint64), updates, [3, 2], code="F64").view(
        np.uint64
    ).tolist() == [low]


@pytest.mark.long
@given(rounds())
def test_unchanged_weights_stay_the_same(files, one):
    code, (first, *_), samples = one
    assert (
        mean_of(files, first, [first] * len(samples), samples, code=code).tobytes()
        == first.tobytes()
    )


@pytest.mark.long
@pytest.mark.parametrize("batched", [False, True], ids=["one by one", "in batches"])
def test_version_does_not_depend_on_the_order_of_the_updates(files, batched):
    base = files.base(model(0), **OPTIONS)
    updates = [
        files.update(model(seed, 1.01**seed), 1 + 997 * seed, f"w{seed}", **OPTIONS)
        for seed in range(1, 9)
    ]
    # A worker's file may have its tensors in another order.
    updates[3] = files.update(
        dict(reversed(model(4, 1.01**4).items())), updates[3].samples, **OPTIONS
    )
    rng = np.random.default_rng(7)
    digests = set()
    for _ in range(20):
        order = [updates[i] for i in rng.permutation(8)]
        if batched:
            cut = int(rng.integers(1, 8))
            aggregation = begin_round(base)
            aggregation.add(*order[:cut])
            aggregation.add(*order[cut:])
            out = bytearray()
            aggregation.finish(out.extend)
        else:
            out = files.average(base, order)
        digests.add(hashlib.sha256(out).hexdigest())
    assert len(digests) == 1


@pytest.mark.long
@given(st.data())
def test_integer_means_are_exact_and_rounded_half_to_even(files, data):
    dtype = data.draw(st.sampled_from([np.int8, np.uint8, np.int32, np.int64, np.uint64]))
    info = np.iinfo(dtype)
    numbers = st.integers(int(info.min), int(info.max))
    updates = data.draw(
        st.lists(
            st.tuples(numbers, st.integers(1, 8) | st.integers(1, 2**29 - 1)),
            min_size=1,
            max_size=6,
        )
    )
    values, samples = [np.array([v], dtype) for v, _ in updates], [n for _, n in updates]
    assert mean_of(files, np.zeros(1, dtype), values, samples).tolist() == [
        round(exact_means(values, samples)[0])
    ]


@pytest.mark.parametrize(
    ("votes", "expected"),
    [
        pytest.param([(True, 3), (False, 2)], True, id="majority by samples"),
        pytest.param([(True, 2), (False, 1), (False, 2)], False, id="minority by samples"),
        pytest.param([(True, 2), (False, 2)], False, id="a tie is false"),
    ],
)
def test_bool_is_a_weighted_majority(files, votes, expected):
    values, samples = [np.array([v]) for v, _ in votes], [n for _, n in votes]
    assert mean_of(files, np.array([False]), values, samples).tolist() == [expected]


@pytest.mark.parametrize(
    ("pair", "expected"),
    [
        pytest.param((0x3F80, 0x3F81), 0x3F80, id="tie to even, down"),
        pytest.param((0x3F81, 0x3F82), 0x3F82, id="tie to even, up"),
        pytest.param((0xBF81, 0xBF82), 0xBF82, id="negative tie to even"),
        pytest.param((0x3FFF, 0x4000), 0x4000, id="into the next power of two"),
    ],
)
def test_bfloat16_rounds_half_to_even(files, pair, expected):
    values = [np.array([bits], np.uint16) for bits in pair]
    assert mean_of(files, values[0], values, [1, 1], code="BF16").tolist() == [expected]


def test_infinities_of_the_base_are_constants(files):
    mask = np.where(np.arange(200) % 3, -np.inf, 0).astype(np.float32)
    changed = np.where(np.isinf(mask), mask, np.float32(2))
    assert mean_of(files, mask, [mask, changed], [5, 5]).tolist() == [
        -math.inf if i % 3 else 1.0 for i in range(200)
    ]


def test_the_mean_can_be_taken_only_once(files):
    mean = ExactMean(files.base({"w": np.zeros(2)}))
    update = files.update({"w": np.array([1.0, 2.0])})
    assert next(mean.pieces(update)).raw.view(np.float64).tolist() == [1, 2]
    with pytest.raises(RuntimeError, match="has been taken"):
        mean.pieces()
    with pytest.raises(RuntimeError, match="has been taken"):
        mean.add(update)


@pytest.mark.parametrize(
    ("values", "samples", "message"),
    [
        pytest.param(
            np.zeros(3, np.float32), 1, "update of w: tensor 'w' is F32", id="other shape"
        ),
        pytest.param(
            np.zeros(2, np.float32),
            2**29,
            "update of w: samples must be 1 to",
            id="too many samples",
        ),
    ],
)
def test_update_that_does_not_fit_is_refused_and_nothing_added(files, values, samples, message):
    mean = ExactMean(files.base({"w": np.zeros(2, np.float32)}))
    good = files.update({"w": np.ones(2, np.float32)})
    with pytest.raises(UpdateRefusedError, match=message):
        mean.add(good, files.update({"w": values}, samples))
    mean.add(good)
    assert (mean.count, next(mean.pieces()).raw.view(np.float32).tolist()) == (1, [1, 1])


def test_unreadable_file_makes_the_sums_unusable(files):
    mean = ExactMean(files.base({"w": np.zeros(2)}))
    update = files.update({"w": np.zeros(2)})
    object.__setattr__(update, "readinto_at", lambda _offset, _buffer: 0)
    with pytest.raises(EOFError):
        mean.add(update)
    with pytest.raises(RuntimeError, match="the sums are incomplete"):
        mean.pieces()


@pytest.mark.long
def test_lanes_last_updates_and_reused_memory_do_not_change_the_version(files):
    base = files.base(large(0))
    updates = [files.update(large(seed), seed) for seed in range(1, 5)]
    expected = files.average(base, updates)
    with ThreadPoolExecutor(3) as pool:
        workspace = Workspace(
            3, lambda calls: partial(wait_for, [pool.submit(call) for call in calls])
        )
        for split in range(5):
            aggregation = begin_round(base, workspace=workspace)
            aggregation.add(*updates[:split])
            out = bytearray()
            aggregation.finish(out.extend, last=updates[split:])
            assert bytes(out) == expected


def wait_for(futures):
    for future in futures:
        future.result()


def large(seed):
    """Return tensors with enough blocks for several lanes, and many small ones of odd sizes."""
    random = np.random.default_rng(seed)
    small = {
        f"small{size}": random.integers(-128, 128, size).astype(np.int8) for size in range(1, 60)
    }
    return {
        "weight": random.standard_normal(2_000_001, np.float32),
        "wide": random.standard_normal(300_000),
        **small,
        "bias": np.float32(seed),
    }


def test_last_update_that_does_not_fit_does_not_change_the_sums(files):
    mean = ExactMean(files.base({"w": np.zeros(2, np.float32)}))
    mean.add(files.update({"w": np.ones(2, np.float32)}))
    with pytest.raises(UpdateRefusedError):
        mean.pieces(files.update({"w": np.zeros(3, np.float32)}))
    pieces = [
        piece.raw.view(np.float32).tolist()
        for piece in mean.pieces(files.update({"w": np.full(2, 3, np.float32)}))
    ]
    assert (pieces, mean.count, mean.samples) == ([[2, 2]], 2, 2)


def test_mean_without_updates_is_an_error(files):
    mean = ExactMean(files.base({"w": np.zeros(2)}))
    with pytest.raises(NoUpdatesError):
        next(mean.pieces())


def test_safetensors_library_reads_the_version(files):
    models = [{k: v for k, v in model(seed).items() if k != "brain"} for seed in (1, 2)]
    updates = [safetensors.numpy.save({k: np.asarray(v) for k, v in m.items()}) for m in models]
    base = files.base(models[0])
    packed = [files.update(models[0], 3), files.update(models[1], 3)]
    arrays = safetensors.numpy.load(files.average(base, packed))
    assert {name: (array.dtype, array.shape) for name, array in arrays.items()} == {
        name: (np.asarray(array).dtype, np.shape(array)) for name, array in models[0].items()
    }
    assert files.checked(updates[0], base).layout.data_bytes == base.layout.data_bytes
