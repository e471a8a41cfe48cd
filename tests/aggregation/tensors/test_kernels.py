"""Tests that the compiled functions and numpy compute the same bits."""

from __future__ import annotations

import os
import shutil
from contextlib import contextmanager

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays

from fedcore.aggregation import exact_mean, exact_sum
from fedcore.aggregation.tensors import dtypes
from fedcore.aggregation.tensors.dtypes import DTYPES
from fedcore.aggregation.tensors.kernels import LIBRARY, kernels, load
from fedcore.aggregation.tensors.safetensors_header import Layout, Tensor
from fedcore.aggregation.tensors.update import ModelBytes, Update
from fedcore.privacy.secure_aggregation import encoding, mean, ring
from fedcore.privacy.secure_aggregation.masks import Masks
from fedcore.protocol.messages import FixedPointEncoding

required = os.environ.get("CI") and shutil.which("cc")
compiled = pytest.mark.skipif(
    kernels is None and not required, reason="the package was installed without a C compiler"
)


@contextmanager
def without_kernels():
    with pytest.MonkeyPatch.context() as patch:
        for module in (dtypes, exact_mean, exact_sum, encoding, mean, ring):
            patch.setattr(module, "kernels", None)
        yield


@compiled
def test_library_is_used():
    assert kernels is not None


@pytest.mark.parametrize(
    "content", [None, b"", b"of another machine"], ids=["missing", "empty", "foreign"]
)
def test_unusable_library_is_ignored(tmp_path, content):
    if content is not None:
        (tmp_path / LIBRARY).write_bytes(content)
    assert load(tmp_path) is None


@pytest.mark.long
@compiled
@pytest.mark.parametrize("code", ["F32", "I64"])
@given(data=st.data())
def test_exponents_are_the_same(code, data):
    bits = data.draw(arrays(DTYPES[code].unsigned, st.integers(1, 200)))

    def exponents():
        return DTYPES[code].exponents(bits).tolist()

    found = exponents()
    with without_kernels():
        assert exponents() == found


@pytest.mark.long
@compiled
@given(
    seed=st.integers(0, 2**32 - 1),
    spread=st.floats(0, 40),
    samples=st.lists(st.integers(1, 2**29 - 1), min_size=1, max_size=5),
)
def test_versions_have_the_same_bytes(files, seed, spread, samples):
    """An odd number of bytes before the weights, blocks of few and many magnitudes, zeros, and sums
    that need planes.
    """
    random = np.random.default_rng(seed)

    def tensors():
        weights = random.normal(size=500) * np.exp(
            random.normal(size=500) * random.choice([0, spread / 4])
        )
        weights[random.integers(0, 500, 100)] = 0
        weights[64:128] *= random.integers(0, 2)
        return {"odd": np.arange(3, dtype=np.int8), "w": weights.astype(np.float32)}

    base, updates = tensors(), [tensors() for _ in samples]

    def version():
        return files.average(
            files.base(base),
            [files.update(update, n) for update, n in zip(updates, samples, strict=True)],
        )

    written = version()
    with without_kernels():
        assert version() == written


@pytest.mark.long
@compiled
@given(
    arrays(
        np.int64,
        st.tuples(st.integers(1, 4), st.integers(1, 20)),
        elements=st.integers(-(2**63), 2**63 - 1) | st.sampled_from([-(2**63), -1, 1, 2**63 - 1]),
    )
)
def test_masked_sums_of_int64_are_those_of_python(terms):
    words, packed = (
        np.zeros(3 * terms.shape[1], np.uint64),
        memoryview(bytearray(12 * terms.shape[1])),
    )
    keys = [bytes([member]) * 32 for member in range(len(terms))]
    for key, values in zip(keys, terms, strict=True):
        own = kernels.summed_terms(values)
        Masks([key]).apply(own, 32)
        ring.pack_digits(own, 3, packed)
        ring.add_packed(words, packed, 32)
    Masks([], keys).apply(words, 32)
    expected, found = [sum(column) for column in terms.T.tolist()], kernels.summed_values(words)
    if all(-(2**63) <= one < 2**63 for one in expected):
        assert found.view(np.int64).tolist() == expected
    else:
        assert found is None


@compiled
@given(
    arrays(np.float64, st.integers(1, 40), elements=st.floats() | st.integers(-9, 9)),
    st.floats() | st.just(2.0),
)
def test_gradients_are_rounded_as_by_numpy(values, unit):
    steps = np.zeros((len(values), 2), np.int64)
    with np.errstate(all="ignore"):
        steps[:, 0] = np.nan_to_num(np.rint(values / unit).clip(-(2.0**62), 2.0**62))
        kernels.quantize(steps[:, 1], values, unit)
    np.testing.assert_array_equal(*steps.T)


@given(
    arrays(np.uint64, st.tuples(st.just(2), st.integers(0, 40))),
    st.booleans(),
    st.sampled_from([32, 40]),
)
def test_packed_words_add_up_as_integers(pair, subtract, width):
    def add():
        words, packed = pair[0].copy(), memoryview(bytearray(5 * pair.shape[1]))
        ring.pack(pair[1].copy(), width, packed)
        ring.add_packed(words, packed, width, subtract=subtract)
        return (words % 2**width).tolist()

    expected = [
        (one - other if subtract else one + other) % 2**width for one, other in pair.T.tolist()
    ]
    assert add() == expected
    with without_kernels():
        assert add() == expected


@pytest.mark.long
@compiled
@given(
    st.sampled_from([st.floats(-9, 9, width=32), st.floats(width=32, allow_nan=False)]).flatmap(
        lambda one: arrays("<f4", (2, 37), elements=one)
    ),
    st.sampled_from([None, 4, 30]),
    st.integers(1, 1000),
)
def test_same_words_for_an_update(pair, terms, samples):
    layout = Layout((), 0, 0).replaced([Tensor("w", "F32", (37,), 0, 0)])
    update = Update(
        *(ModelBytes(layout, memoryview(layout.encode() + values.tobytes())) for values in pair),
        samples,
    )
    sealed = encoding.SecureCodec(FixedPointEncoding(compressed_terms=terms, exact_bytes=0)).encode(
        update
    )
    if isinstance(sealed, encoding.EncodedUpdate):
        with without_kernels():
            expected = sealed.mask(sealed.exponents, Masks([]))
        assert sealed.mask(sealed.exponents, Masks([])) == expected
