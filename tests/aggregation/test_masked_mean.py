"""Updates of any magnitude, encoded and masked, give the aggregate of the plain updates."""

from __future__ import annotations

import json

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays
from safetensors.numpy import load

from fedcore._util.files.array_store import ArrayStore
from fedcore.aggregation.exact_mean import Workspace
from fedcore.aggregation.tensors.errors import InvalidResultError
from fedcore.aggregation.tensors.model_file import UpdateFile
from fedcore.aggregation.tensors.update import ModelBytes, Update
from fedcore.privacy.secure_aggregation.encoding import SecureCodec, UploadFormat
from fedcore.privacy.secure_aggregation.masks import Masks
from fedcore.privacy.secure_aggregation.mean import MaskedMean
from fedcore.privacy.secure_aggregation.ring import signed
from fedcore.protocol.groups import make_groups
from fedcore.protocol.messages import FixedPointEncoding
from fedcore.protocol.reasons import Rejection
from support.aggregation import begin_round, make_rule

BRAIN = {"codes": {"brain": "BF16"}}
MOST = 2**29 - 1
SCALED = FixedPointEncoding(exact_bytes=0)
DTYPES = ["f2", "f4", "f8", "i1", "i2", "i4", "i8", "u1", "u4", "u8", "?"]


def seal(files, encoding, base, tensors, samples=1, **options):
    layout = files.base(base, **options).layout
    new, old = (
        ModelBytes(layout, memoryview(files.pack(one, **options))) for one in (tensors, base)
    )
    return SecureCodec(encoding).encode(Update(new, old, samples))


def secure(
    files,
    base,
    updates,
    encoding=FixedPointEncoding(),  # noqa: B008
    *,
    groups=1,
    dropouts=0,
    spoil=bytes,
    early=2,
    **options,
):
    """Return the aggregate of (tensors, samples) pairs, and its accumulator.

    The last ``dropouts`` only take part in the agreement. The first ``early`` updates go into
    running sums, and the others are added while the sums are saved.
    """
    stored = files.base(base, **options)
    members = make_groups(
        [range(first, len(updates), groups) for first in range(groups)],
        [*map(str, range(len(updates)))],
        0,
        1,
    )
    sealed = [seal(files, encoding, base, *update, **options) for update in updates]
    # Some of the sums fit in memory, and the others are in a file.
    workspace = Workspace(2, create_store=lambda: ArrayStore(memory_bytes=4000))
    first, mean = (MaskedMean(stored, encoding, members, workspace) for _ in range(2))
    agreed = [
        [
            max(each)
            for each in zip(
                *(sealed[index].exponents for index in group.organisations), strict=True
            )
        ]
        for group in members
    ]
    keys = {index: bytes([index]) * 32 for index in range(len(updates) - dropouts)}
    uploads = []
    for index, key in keys.items():
        body = spoil(sealed[index].mask(agreed[index % groups], Masks([key])))
        checked = SecureCodec(encoding).validator(stored, len(body), None).finish()
        uploads.append(
            UpdateFile(checked, files.read_at(body), f"worker-{index}", updates[index][1], index)
        )
    first.add(*uploads[:early])
    saved = b"".join(map(bytes, first.dump(*uploads[early:])))
    mean.load(files.read_at(saved), first.updates)
    for group in members:
        mean.open(
            group.number,
            Masks([], [keys[index] for index in group.organisations if index in keys]),
            agreed[group.number],
        )
    out = bytearray()
    make_rule().begin(stored, mean).finish(out.extend)
    return bytes(out), mean


def plain(files, base, updates, **options):
    stored, out = files.base(base, **options), bytearray()
    aggregation = begin_round(stored)
    for index, (tensors, samples) in enumerate(updates):
        data = files.pack(tensors, **options)
        aggregation.add(
            UpdateFile(
                files.checked(data, any_values=True),
                files.read_at(data),
                f"worker-{index}",
                samples,
                index,
            )
        )
    aggregation.finish(out.extend)
    return bytes(out)


@pytest.mark.integration
@settings(max_examples=150)
@given(st.data(), st.sampled_from([*DTYPES, "brain"]), st.integers(1, 2))
def test_small_tensors_have_the_bytes_of_the_plain_mean(files, data, dtype, groups):
    values = (
        st.floats(allow_nan=False, allow_infinity=False, width=32)
        if dtype == "brain"
        else {"allow_nan": False, "allow_infinity": False}
    )

    def draw():
        drawn = data.draw(arrays("f4" if dtype == "brain" else dtype, 3, elements=values))
        return {
            dtype: (drawn.view(np.uint32) >> 16).astype(np.uint16) if dtype == "brain" else drawn
        }

    # Trained values may not grow without limit.
    options = {**BRAIN, "metadata": {"fedcore.roles": f'{{"{dtype}":"statistic"}}'}}
    base, updates = (
        draw(),
        [(draw(), data.draw(st.sampled_from([1, 3, 1000, MOST]))) for _ in range(3)],
    )
    assert secure(files, base, updates, groups=groups, **options)[0] == plain(
        files, base, updates, **options
    )


@pytest.mark.parametrize("compiled", [True, False], ids=["compiled", "numpy"])
@pytest.mark.parametrize("dtype", ["f2", "f4", "f8", "i4", "i8"])
@pytest.mark.parametrize("seed", range(4))
def test_blocks_of_narrow_and_wide_sums_have_the_bytes_of_the_plain_mean(
    files, monkeypatch, compiled, dtype, seed
):
    """Each block has its own magnitude and spread, so that some fit in 64 bits, some only just, and
    some do not.
    """
    for module in () if compiled else ("encoding", "mean", "ring"):
        monkeypatch.setattr(f"fedcore.privacy.secure_aggregation.{module}.kernels", None)
    generator, is_float = np.random.default_rng(seed), dtype[0] == "f"
    low, high = (
        (np.finfo(dtype).minexp - 9, np.finfo(dtype).maxexp - 1)
        if is_float
        else (0, np.iinfo(dtype).bits - 2)
    )
    tops, spreads = generator.integers(low, high + 1, (60, 1)), generator.integers(0, 45, (60, 1))

    def draw():
        values = np.ldexp(
            generator.uniform(-1, 1, (60, 64)), tops - generator.integers(0, spreads + 1, (60, 64))
        )
        values[3], values[5, 7], values[-1, 2] = (
            0,
            np.inf if is_float else 1,
            -np.inf if is_float else -1,
        )
        return {"w": values.astype(dtype).ravel()[:-9]}

    options = {"metadata": {"fedcore.roles": '{"w":"statistic"}'}}
    base, updates = draw(), [(draw(), int(generator.choice([1, 3, 1000]))) for _ in range(3)]
    assert secure(files, base, updates, **options)[0] == plain(files, base, updates, **options)


@pytest.mark.parametrize("dtype", ["f2", "f4", "f8", "i8", "u8"])
@pytest.mark.parametrize("end", ["min", "max"])
@pytest.mark.parametrize("encoding", [FixedPointEncoding(), SCALED], ids=["exact", "scaled"])
def test_a_full_group_with_the_largest_values_and_weights_does_not_overflow(
    files, dtype, end, encoding
):
    largest = np.full(2, getattr((np.finfo if dtype[0] == "f" else np.iinfo)(dtype), end), dtype)
    start = largest / 1024 if dtype[0] == "f" else np.zeros_like(largest)
    result = load(secure(files, {"w": start}, [({"w": largest - start}, MOST)] * 32, encoding)[0])[
        "w"
    ]
    np.testing.assert_allclose(result, largest - start, rtol=1e-8 if encoding is SCALED else 0)


def test_a_sum_has_the_bytes_of_the_plain_sum(files):
    generator = np.random.default_rng(0)
    updates = [
        (
            {
                "counts": generator.integers(0, 2**61, 70_000),
                "hessian": generator.normal(size=(9, 9)) * 10.0 ** np.arange(-40, 50, 10),
            },
            n,
        )
        for n in (5, 1, 700)
    ]
    base = {name: np.zeros_like(tensor) for name, tensor in updates[0][0].items()}
    summed = {"metadata": {"fedcore.roles": '{"counts":"sum","hessian":"sum"}'}}
    assert secure(files, base, updates, **summed)[0] == plain(files, base, updates, **summed)
    scaled, expected = (
        load(one)
        for one in (
            secure(files, base, updates, SCALED, **summed)[0],
            plain(files, base, updates, **summed),
        )
    )
    np.testing.assert_array_equal(scaled["counts"], expected["counts"])
    np.testing.assert_allclose(
        scaled["hessian"], expected["hessian"], atol=1e-8 * np.abs(expected["hessian"]).max()
    )


@pytest.mark.parametrize("value", [2**63 - 1, -(2**63), 2**58])
def test_a_sum_of_int64_that_overflows_is_refused(files, value):
    base, summed = {"n": np.zeros(2, np.int64)}, {"metadata": {"fedcore.roles": '{"n":"sum"}'}}
    updates = [({"n": np.array([1, value])}, MOST)] * 32
    assert SecureCodec(SCALED).size(files.base(base, **summed).layout) == 2 * 12
    assert load(secure(files, base, [updates[0], (base, 1), (base, 1)], **summed)[0])[
        "n"
    ].tolist() == [1, value]
    with pytest.raises(InvalidResultError, match="overflows int64"):
        secure(files, base, updates, **summed)


@pytest.mark.parametrize(
    ("terms", "groups", "error"), [(None, 1, 1e-6), (None, 2, 1e-6), (4, 1, 0.02), (32, 2, 1e-3)]
)
def test_each_large_tensor_has_its_own_scale(files, terms, groups, error):
    generator = np.random.default_rng(0)

    def draw(size):
        return {
            f"1e{power}": (size * 10.0**power * generator.normal(size=70_000)).astype(np.float32)
            for power in range(-9, 10, 6)
        }

    base = draw(1)
    updates = [
        ({name: base[name] + step for name, step in draw(1).items()}, samples)
        for samples in (700, 1, 90, 5000)
    ]
    body, mean = secure(
        files,
        base,
        updates,
        FixedPointEncoding(compressed_terms=terms, exact_bytes=0),
        groups=groups,
    )
    for name, expected in load(plain(files, base, updates)).items():
        assert np.linalg.norm(load(body)[name] - expected) < error * np.linalg.norm(
            expected - base[name]
        ), name
    assert not mean.imprecise


@pytest.mark.parametrize("seed", range(6))
def test_interleaved_exact_and_scaled_tensors_of_several_groups_give_the_plain_mean(files, seed):
    """As with BatchNorm, small statistics and counters lie between the weights.

    Each group changes the weights by another order of magnitude, and so has its own exponents. The
    changes are multiples of every step, so that even the scaled tensors have no rounding error.
    """
    generator = np.random.default_rng(seed)
    workers, groups = [(4, 1), (33, 2), (9, 3)][seed % 3]
    dropouts = int(generator.integers(2))
    sizes = generator.permutation([101, 1003, 66_001])

    def draw(magnitude):
        tensors = {}
        for layer, size in enumerate(sizes):
            tensors |= {
                f"{layer}.a_weight": np.float32(generator.integers(-99, 99, size) * magnitude),
                f"{layer}.b_running_var": np.float32(generator.lognormal(0, 9, 3)),
                f"{layer}.c_batches": np.array(generator.integers(2**40)),
                f"{layer}.d_histogram": generator.integers(2**40, size=5),
            }
        return tensors

    base = draw(0)
    roles = {f"{layer}.b_running_var": "statistic" for layer in range(3)}
    roles |= {f"{layer}.d_histogram": "sum" for layer in range(3)}
    options = {"metadata": {"fedcore.roles": json.dumps(roles)}}
    updates = [
        (draw(32 ** (index % groups)), int(generator.integers(1, 9))) for index in range(workers)
    ]
    body, mean = secure(
        files,
        base,
        updates,
        FixedPointEncoding(exact_bytes=1000),
        groups=groups,
        dropouts=dropouts,
        early=int(generator.integers(workers + 1)),
        **options,
    )

    expected = load(plain(files, base, updates[: workers - dropouts], **options))
    for name, tensor in load(body).items():
        if name.endswith("weight"):  # each group's share of the mean is rounded to float64
            np.testing.assert_allclose(tensor, expected[name], rtol=2**-23, atol=1e-10)
        else:
            assert tensor.tobytes() == expected[name].tobytes(), name
    assert not mean.imprecise


@given(st.lists(st.tuples(st.integers(0, 5000), st.integers(0, 40)), max_size=5))
def test_masks_can_be_applied_in_any_order(ranges):
    keys = [bytes([1]) * 32], [bytes([2]) * 32]
    in_order = np.zeros(5040, np.uint64)
    Masks(*keys).apply(in_order, 40)
    masks = Masks(*keys)
    for start, count in ranges * 2:
        words = np.zeros(count, np.uint64)
        masks.seek(5 * start)
        masks.apply(words, 40)
        assert np.array_equal(signed(words, 40), signed(in_order[start : start + count], 40))


@pytest.mark.parametrize("encoding", [FixedPointEncoding(), SCALED], ids=["exact", "scaled"])
def test_unchanged_weights_keep_every_bit(files, encoding):
    base = {
        "w": np.array([-0.0, 0.0, np.inf, 1e-40, 1.0], np.float32),
        "same": np.array([-np.inf, 3.0]),
    }
    changed = base | {"w": np.array([-0.0, 0.0, np.inf, 1e-40, 1.5], np.float32)}
    body, mean = secure(files, base, [(changed, 50), (base, 50)], encoding)
    assert body == plain(files, base, [(changed, 50), (base, 50)])
    assert not mean.imprecise


def test_a_running_minimum_may_start_at_infinity(files):
    base, updates = (
        {"low": np.array([np.inf], np.float32)},
        [({"low": np.array([value], np.float32)}, 1) for value in (1, 2)],
    )
    assert load(secure(files, base, updates)[0])["low"].tolist() == [1.5]


def test_the_smallest_float_tensors_are_exact(files):
    sizes = {
        "large": (30, "f4"),
        "wide": (2, "f8"),
        "small": (3, "f4"),
        "counts": (100, "i8"),
        "empty": (0, "f4"),
    }
    layout = files.base({name: np.zeros(*size) for name, size in sizes.items()}).layout
    for budget, scaled in (
        (119, ["large", "wide", "small"]),
        (120, ["large", "wide"]),
        (656, ["large"]),
        (1856, []),
    ):
        sections = UploadFormat(layout, FixedPointEncoding(exact_bytes=budget)).sections
        assert [section.tensor.name for section in sections if section.scale is not None] == scaled
    assert (
        UploadFormat(layout, FixedPointEncoding(exact_bytes=656)).size_bytes
        == 30 * 5 + 656 + 100 * 16
    )


@pytest.mark.parametrize("members", range(3, 33))
def test_compressed_words_hold_the_largest_sum_of_any_group(files, members):
    encoding = FixedPointEncoding(compressed_terms=members)
    base = {"w": np.zeros(2, np.float32)}
    almost_one = np.nextafter(np.float32(1), np.float32(0))
    update = {"w": np.float32([almost_one, -almost_one])}
    body, _ = secure(files, base, [(update, 16)] * members, encoding)
    assert load(body)["w"].tolist() == [1, -1]
    (section,) = UploadFormat(files.base(base).layout, encoding).sections
    assert section.width == (16 if members <= 16 else 24)


def test_compression_reveals_the_same_exponents_and_no_finer_steps(files):
    base = {"w": np.zeros(2, np.float32)}
    update = {"w": np.float32([0.3, -70])}
    layout = files.base(base).layout
    (full,) = UploadFormat(layout, SCALED).sections
    exponents = seal(files, SCALED, base, update).exponents
    for terms in range(1, 33):  # all that a coordinator can announce
        encoding = FixedPointEncoding(compressed_terms=terms)
        (compressed,) = UploadFormat(layout, encoding).sections
        assert compressed.step_exponent(0) > full.step_exponent(0)
        assert seal(files, encoding, base, update).exponents == exponents


@pytest.mark.parametrize("exact_bytes", [0, 2**22])
def test_compression_rounds_only_trained_tensors(files, exact_bytes):
    generator = np.random.default_rng(0)

    def draw():
        return {
            "count": generator.integers(2**50, size=3),
            "variance": generator.lognormal(0, 5, 99).astype(np.float32),
            "w": generator.normal(size=99).astype(np.float32),
        }

    base = draw()
    updates = [(draw(), samples) for samples in (7, 30, 500)]
    roles = {"fedcore.roles": '{"variance": "statistic"}'}

    def mean(terms):
        encoding = FixedPointEncoding(compressed_terms=terms, exact_bytes=exact_bytes)
        return load(secure(files, base, updates, encoding, metadata=roles)[0])

    full = mean(None)
    compressed = mean(3)
    assert [name for name in base if not np.array_equal(full[name], compressed[name])] == ["w"]


def test_compression_reports_only_a_change_that_is_lost_entirely(files):
    encoding = FixedPointEncoding(compressed_terms=4)
    base = {"w": np.zeros(1024, np.float32)}
    updates = [({"w": base["w"] + size}, 1) for size in (0.01, 0.01, 0.01, 1000)]
    assert secure(files, base, updates, encoding, dropouts=1)[1].imprecise == {"w"}
    assert not secure(files, base, updates[:3], encoding)[1].imprecise


def test_a_scale_that_fits_only_a_lost_update_is_reported(files):
    base = {"w": np.zeros(5, np.float32), "v": np.zeros(5, np.float32)}
    usual, huge = (
        {"w": np.full(5, size, np.float32), "v": np.ones(5, np.float32)} for size in (1e-3, 1e9)
    )
    assert secure(files, base, [(usual, 1)] * 3 + [(huge, 1)], SCALED, dropouts=1)[1].imprecise == {
        "w"
    }
    assert not secure(files, base, [(usual, 1)] * 3 + [(huge, 1)], SCALED)[1].imprecise


@pytest.mark.parametrize("place", [0, -1])
def test_a_large_change_in_any_chunk_justifies_the_scale(files, place):
    base = {"w": np.zeros(70_000, np.float32)}
    changed = {"w": base["w"].copy()}
    changed["w"][place] = 1
    assert not secure(files, base, [(changed, 1)] * 3, SCALED)[1].imprecise


def test_a_step_in_a_tensor_that_no_member_has_changed_is_refused(files):
    base = {"w": np.zeros(70_000, np.float32)}

    def change_last_word(body):
        spoiled = bytearray(body)
        spoiled[-4] ^= 1
        return bytes(spoiled)

    with pytest.raises(InvalidResultError, match="a worker sent wrong values or masks"):
        secure(files, base, [(base, 1)] * 3, SCALED, spoil=change_last_word)


@pytest.mark.parametrize("exact_bytes", [0, 1000])
@pytest.mark.parametrize(
    ("values", "limits", "reason", "words"),
    [
        ([0, np.nan], {}, Rejection.NON_FINITE, "'w' has NaN"),
        ([0, -np.inf], {}, Rejection.NON_FINITE, "'w' has NaN"),
        ([0, 1e31], {}, Rejection.OUT_OF_RANGE, "has training diverged?"),
        ([3, 4], {"max_norm": 4.9}, Rejection.NORM, "exceeds maxNorm (4.9)"),
    ],
)
def test_a_worker_rejects_what_the_coordinator_cannot_check(
    files, exact_bytes, values, limits, reason, words
):
    encoding = FixedPointEncoding(exact_bytes=exact_bytes, **limits)
    rejected = seal(
        files, encoding, {"w": np.zeros(2, np.float32)}, {"w": np.array(values, np.float32)}
    )
    assert (rejected.reason, words in rejected.detail) == (reason, True)


def test_an_upload_of_another_length_is_refused(files):
    validator = SecureCodec(SCALED).validator(files.base({"w": np.zeros(7, np.float32)}), 34, None)
    assert validator.feed(b"").reason is Rejection.LENGTH
    assert (
        validator.finish().detail
        == "the upload has 34 bytes, but a masked update of the global model has 35"
    )


@pytest.mark.parametrize(
    ("dtype", "encoding"),
    [
        ("f4", SCALED),
        ("f4", FixedPointEncoding()),
        ("i8", SCALED),
        ("f4", FixedPointEncoding(compressed_terms=3)),
    ],
)
def test_a_sum_that_no_valid_updates_can_give_is_refused(files, dtype, encoding):
    base, update = {"w": np.zeros(8, dtype)}, ({"w": np.ones(8, dtype)}, 7)
    with pytest.raises(InvalidResultError, match="a worker sent wrong values or masks"):
        secure(
            files,
            base,
            [update] * 3,
            encoding,
            spoil=lambda body: np.random.default_rng(0).bytes(len(body)),
        )
