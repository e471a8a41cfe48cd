"""What a worker with LoRA sends and receives is little more than the weights that it trains."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.examples


def test_lora_transfers_little_more_than_the_trained_weights():
    command = [sys.executable, "-m", "bench", "lora", "--workers", "2"]
    done = subprocess.run(
        command, capture_output=True, text=True, cwd=Path(__file__).parents[2], timeout=500
    )
    assert done.returncode == 0, done.stderr
    found = json.loads(done.stdout)
    assert found["mb"] < found["model_mb"] / 100
    assert 1 <= found["up_ratio"] <= 1.05
    assert 1 <= found["down_ratio"] <= 1.05
