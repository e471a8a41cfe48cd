"""Tests of what users import from ``fedcore.tasks``."""

import subprocess
import sys

import pytest

import fedcore.tasks

OF_TORCH = ["PrivateTorchTask", "TorchTask", "from_state", "to_state"]


@pytest.mark.parametrize("name", [name for name in fedcore.tasks.__all__ if name not in OF_TORCH])
def test_public_name_is_available_and_documented(name):
    assert hasattr(fedcore.tasks, name)
    assert f"`{name}`" in fedcore.tasks.__doc__


@pytest.mark.torch
@pytest.mark.parametrize("name", OF_TORCH)
def test_pytorch_is_imported_when_it_is_used(name):
    pytest.importorskip("torch")
    assert getattr(fedcore.tasks, name).__name__ == name
    assert f"`{name}`" in fedcore.tasks.__doc__


def test_tasks_and_their_mnist_demo_do_not_import_torch():
    code = "import sys, fedcore.tasks, fedcore.tasks.mnist; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0
