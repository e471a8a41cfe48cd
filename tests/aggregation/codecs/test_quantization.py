import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from safetensors.numpy import load

from fedcore.aggregation.codecs.quantization import (
    Quantization,
    StepRounder,
    Unpacker,
    apply_step,
    packed_size,
    saved_bytes,
)
from fedcore.aggregation.tensors.errors import InvalidHeaderError
from fedcore.aggregation.tensors.model_file import BaseVersion, read_exactly
from fedcore.aggregation.tensors.update import ModelBytes, Update


def pack(layout, base, weights, state=None):
    update = Update(
        ModelBytes(layout, weights),
        ModelBytes(layout, base),
        1,
        state={} if state is None else state,
    )
    return Quantization().encode(update)


def unpack(files, base, body, step=10_000):
    unpacker = Unpacker(files.base_of(base))
    return b"".join(
        bytes(part)
        for start in range(0, len(body), step)
        for part in unpacker.feed(body[start : start + step])
    )


def test_the_coordinator_gets_the_weights_but_for_a_rounded_difference(files):
    random = np.random.default_rng(0)
    start = {
        "w": random.standard_normal(200_000, np.float32),
        "steps": np.array([7]),
        "frozen": np.float32([0.1, np.inf]),
    }
    after = {
        "w": start["w"] + random.standard_normal(200_000, np.float32) * np.float32(1e-4),
        "steps": np.array([9]),
        "frozen": start["frozen"],
    }
    roles = {"fedcore.roles": '{"frozen": "constant"}'}
    base, update = (files.pack(tensors, metadata=roles) for tensors in (start, after))
    layout = files.checked(base).layout
    body = pack(layout, memoryview(base), memoryview(update))
    assert len(body) == packed_size(layout) < 0.27 * len(update)
    got = unpack(files, base, body)
    assert len(got) == len(update)
    error = np.frombuffer(got, np.float32, 200_000, layout.header_bytes) - after["w"]
    assert np.abs(error).max() < 5e-6, "a hundredth of the largest step"
    rest = layout.header_bytes + 4 * 200_000
    assert got[: layout.header_bytes] + got[rest:] == update[: layout.header_bytes] + update[rest:]


@pytest.mark.parametrize("seed", range(3))
def test_any_range_of_a_packed_update_has_the_bytes_that_were_checked(files, seed):
    generator = np.random.default_rng(seed)
    shapes = [
        (140_001, "f4"),
        (0, "f4"),
        (3, "i8"),
        (65_536, "f2"),
        (1025, "f8"),
        (1, "f4"),
        (70_000, "u1"),
    ]
    generator.shuffle(shapes)

    def draw():
        return {
            f"{size}": generator.uniform(0, 9, size).astype(dtype) for size, dtype in shapes
        } | {"empty": np.zeros(0, np.float32)}

    base = files.pack(draw())
    stored = files.base_of(base)
    body = pack(stored.layout, memoryview(base), memoryview(files.pack(draw())))
    checked = unpack(files, base, body)
    read_at = Quantization().reader(stored, files.read_at(body))

    starts = generator.integers(len(checked), size=60)
    lengths = 2 ** generator.uniform(0, 19, 60)
    for start, length in [(0, len(checked)), *zip(starts, lengths, strict=True)]:
        expected = checked[start : start + int(length)]
        buffer = bytearray(len(expected))
        read_exactly(read_at, int(start), memoryview(buffer))
        is_same = buffer == expected
        assert is_same, (start, length)
    assert read_at(len(checked), memoryview(bytearray(1))) == 0


@pytest.mark.long
@given(
    st.lists(st.floats(-1, 1, width=32), min_size=1, max_size=20),
    st.integers(1, 50),
)
def test_rounding_errors_carry_over_to_later_updates(files, steps, rounds):
    weights, state, wanted = np.zeros(len(steps), np.float32), {}, np.zeros(len(steps))
    for _ in range(rounds):
        base, update = files.pack({"w": weights}), files.pack({"w": weights + np.float32(steps)})
        wanted += (weights + np.float32(steps)).astype(float) - weights
        body = pack(files.checked(base).layout, memoryview(base), memoryview(update), state)
        weights = np.frombuffer(unpack(files, base, body, step=7)[-4 * len(steps) :], np.float32)
    np.testing.assert_allclose(
        weights, wanted, atol=0.02, err_msg="the error of one round, however many there were"
    )


@pytest.mark.parametrize("value", [np.nan, np.inf])
def test_non_finite_values_stay_non_finite(files, value):
    base, update = (
        files.pack({"w": np.zeros(2, np.float32)}),
        files.pack({"w": np.float32([1, value])}),
    )
    body = pack(files.checked(base).layout, memoryview(base), memoryview(update))
    assert not np.isfinite(np.frombuffer(unpack(files, base, body)[-8:], np.float32)).all()


def test_a_step_gives_the_rounded_version_to_the_last_bit(files):
    random = np.random.default_rng(0)
    old = {
        "w": random.normal(size=70_000).astype(np.float32),
        "h": np.float16([1, 2]),
        "mask": np.float32([0, -np.inf]),
        "n": np.int64([3]),
    }
    new = old | {
        "w": old["w"] + random.uniform(-0.01, 0.01, 70_000).astype(np.float32),
        "h": np.float16([1, 3]),
        "n": np.int64([4]),
    }
    before = files.pack(old)
    base = BaseVersion(files.checked(before), files.read_at(before))
    computed = memoryview(base.layout.encode() + files.pack(new)[base.layout.header_bytes :])
    version, step = bytearray(), bytearray()
    rounder = StepRounder(base, base.layout, version.extend, step.extend)
    for start in range(0, len(computed), 99):
        rounder.write(computed[start : start + 99])
    assert apply_step(base.layout, before, memoryview(step)) == version
    upload = pack(base.layout, memoryview(before), memoryview(files.pack(new)))
    assert step == base.layout.encode() + upload, "as an upload, also beside infinity"
    assert len(step) == len(version) - saved_bytes(base.layout)
    for damaged in (step[:-1], step.replace(b'"w"', b'"v"', 1), b"\xff" * 8 + step[8:]):
        with pytest.raises(InvalidHeaderError):
            apply_step(base.layout, before, memoryview(damaged))
    for name, values in load(bytes(version)).items():
        np.testing.assert_allclose(values, new[name], atol=0.01 / 240)
