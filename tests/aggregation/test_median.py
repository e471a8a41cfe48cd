import tracemalloc

import numpy as np
import pytest
from safetensors.numpy import load

from fedcore.tasks import Trained
from support.aggregation import begin_round, make_rule
from tests.reference.harness import run_job
from tests.reference.jobs import Faults, Scenario


def median(files, updates):
    aggregation = begin_round(files.base(updates[0]), make_rule("median"))
    for index, update in enumerate(updates):
        aggregation.add(files.update(update, 1 + 100 * index, index=index))
    out = bytearray()
    aggregation.finish(out.extend)
    return load(bytes(out))


@pytest.mark.parametrize("dtype", [np.float16, np.float32, np.float64, np.int32])
@pytest.mark.parametrize("count", [3, 4, 7, 40])
def test_it_equals_numpy_in_any_order_and_ignores_the_samples(files, dtype, count):
    random = np.random.default_rng(count)
    # Rounding makes ties, and the long tensor has several blocks.
    shapes = {"long": (70_001,), "matrix": (3, 5), "scalar": (), "empty": (0,)}
    updates = [
        {
            name: np.asarray(random.normal(0, 9, shape).round(1), dtype)
            for name, shape in shapes.items()
        }
        for _ in range(count)
    ]
    result = median(files, updates)
    for name in shapes:
        expected = np.median([update[name].astype(np.float64) for update in updates], axis=0)
        rounded = np.rint(expected) if dtype is np.int32 else expected
        np.testing.assert_array_equal(result[name], rounded.astype(dtype), strict=True)
    reverse = median(files, updates[::-1])
    assert all(reverse[name].tobytes() == result[name].tobytes() for name in shapes)


def peak_bytes(files, values, count):
    update = {"w": np.ones(values, np.float32)}
    aggregation = begin_round(files.base(update), make_rule("median"))
    aggregation.add(*[files.update(update)] * count)
    tracemalloc.start()
    try:
        aggregation.finish(lambda _part: None)
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.integration
def test_its_memory_grows_neither_with_the_model_nor_with_many_updates(files):
    assert peak_bytes(files, 2**22, count=5) < 1.05 * peak_bytes(files, 2**18, count=5)
    assert peak_bytes(files, 2**15, count=512) < 1.05 * peak_bytes(files, 2**15, count=128)


class Linear:
    """Linear regression. Client 0 has recorded its targets in other units, which ruins a mean."""

    def __init__(self, context):
        random = np.random.default_rng(context.index)
        self.x = random.standard_normal((200, 3))
        self.y = self.x @ [1, -2, 3] + random.normal(0, 0.1, 200)
        if context.index == 0:
            self.y *= 1000

    def samples(self):
        return len(self.y)

    def initial_weights(self, seed):
        return {"w": np.zeros(3)}

    def train(self, weights, work):
        w = weights["w"]
        for _ in range(5):
            w -= 0.2 * self.x.T @ (self.x @ w - self.y) / len(self.y)
        return Trained({"w": w}, self.samples())


def test_a_job_finds_the_coefficients_with_the_median_and_not_with_the_mean(tmp_path_factory):
    def error(algorithm):
        job = {
            "rounds": 5,
            "task.entrypoint": f"{__name__}:Linear",
            "workers.replicas": 5,
            "aggregation.algorithm": algorithm,
        }
        record = run_job(Scenario(0, job, Faults()), tmp_path_factory.mktemp("job"))
        return np.abs(record.model["w"] - [1, -2, 3]).max()

    assert error("median") < 0.05
    assert error("fedavg") > 100
