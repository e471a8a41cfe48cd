"""The global generators are reproducible from the job's seed, unless noise for privacy may come
from them.
"""

import random
import subprocess
import sys

import numpy as np
import pytest
import torch
from safetensors.numpy import load

from fedcore.tasks import TorchTask, Trained
from fedcore.tasks.seeds import SeedSecret, seeded
from support.clients import train
from tests.client.test_lifecycle import ZERO, Counting, sent, start


class Drawing(Counting):
    def __init__(self, context):
        self.split = random.random() + np.random.random()  # noqa: NPY002

    def train(self, weights, work):
        return Trained({"w": np.float32([self.split + np.random.random()])}, 10)  # noqa: NPY002


def test_global_generators_depend_on_seed_and_index_only(tmp_path):
    draws = [
        sent(train(start(Drawing, tmp_path, job), ZERO))
        for job in ({}, {}, {"index": 1}, {"seed": 1})
    ]
    assert draws[0] == draws[1]
    assert len(set(draws)) == 3


def test_a_site_mixes_a_lasting_secret_into_its_seeds(tmp_path):
    site = {"policy": tmp_path / "policy.yaml", "job": "study"}
    first, restarted, other = (
        sent(train(start(Drawing, tmp_path / name, **site), ZERO)) for name in "aab"
    )
    assert first == restarted != other


@pytest.mark.integration
def test_pytorch_is_seeded_if_the_task_imports_it_late():
    code = """
from fedcore.tasks.seeds import seeded
for _ in range(2):
    with seeded(1):
        import torch
        print(torch.rand(1).item())
"""
    first, second = subprocess.run(
        [sys.executable, "-c", code], check=True, capture_output=True, text=True
    ).stdout.split()
    assert first == second


@pytest.fixture(params=["flwr", "opacus"])
def library(request, tmp_path, monkeypatch):
    """Return the name of a library for differential privacy that can be imported, but has
    not been.
    """
    (tmp_path / f"{request.param}.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    yield request.param
    sys.modules.pop(request.param, None)


@pytest.mark.parametrize("late", [False, True], ids=["imported before", "imported by train"])
def test_the_noise_of_a_library_is_secret_and_survives_a_restart(library, tmp_path, late):
    class Noisy(Counting):
        def train(self, weights, work):
            __import__(library)
            return Trained({"w": np.float32([np.random.normal()])}, 10)  # noqa: NPY002

    def noise(folder, weights=ZERO):
        sys.modules.pop(library, None) if late else __import__(library)
        return sent(train(start(Noisy, tmp_path / folder), weights))

    assert noise("a") == noise("a") != noise("b")
    assert noise("a") != noise("a", {"w": np.ones(1, np.float32)}), (
        "equal noise on two inputs would cancel"
    )


def test_a_torch_task_keeps_the_secret_seed(library, tmp_path):
    def task(_context):
        return TorchTask(
            module=lambda: torch.nn.Linear(1, 1, bias=False),
            optimizer=lambda parameters: torch.optim.SGD(parameters, lr=1),
            loss=lambda output, _: (output * torch.randn(())).sum(),
            train_data=(torch.ones(1, 1), torch.ones(1)),
        )

    def noise(folder):
        return load(
            bytes(
                train(start(task, tmp_path / folder), {"weight": np.zeros((1, 1), np.float32)}).body
            )
        )["weight"].item()

    assert noise("a") == noise("b")
    __import__(library)
    assert noise("a") == noise("a") != noise("b")


@pytest.mark.parametrize("late", [False, True], ids=["imported before", "imported meanwhile"])
def test_a_library_changes_neither_the_data_split_nor_the_module(library, tmp_path, late):
    def module():
        __import__(library)
        drawn.append(torch.rand(()).item())
        return torch.nn.Linear(1, 1, bias=False)

    def task(_context):
        drawn.append(random.random())
        return TorchTask(
            module=module,
            optimizer=lambda parameters: torch.optim.SGD(parameters, lr=1),
            loss=lambda output, _: (output * torch.randn(())).sum(),
            train_data=(torch.ones(1, 1), torch.ones(1)),
        )

    runs = []
    for folder in "ab":
        drawn = []
        sys.modules.pop(library, None) if late else __import__(library)
        update = bytes(
            train(start(task, tmp_path / folder), {"weight": np.zeros((1, 1), np.float32)}).body
        )
        runs.append((drawn, update))
    assert runs[0][0] == runs[1][0]
    assert runs[0][1] != runs[1][1], "the noise is still secret"


def test_a_secret_seed_is_not_one_of_the_few_that_an_integer_gives():
    with seeded(1, secret=SeedSecret(lambda: "secret", always=True)):
        states = np.random.get_state()[1], torch.get_rng_state()[24:].numpy().view(np.uint64)  # noqa: NPY002
    # After seeding with an integer, each word of a Mersenne Twister follows from the one before.
    for state in states:
        before, word = int(state[1]), int(state[2])
        assert word != (1812433253 * (before ^ before >> 30) + 2) % 2**32
