"""Time what a client of Flower's SecAgg+ does to one update:
``python flower_masks.py WORKERS VALUES``, where flwr is installed.

It calls Flower's own stages with the defaults of its workflow, and prints one JSON object.
"""

from __future__ import annotations

import json
import sys
import time
from importlib import import_module

import numpy as np


def measure_flower(workers: int, values: int) -> dict[str, float]:
    """Return the processor seconds for quantising and masking an update, and its bytes relative to
    float32.
    """
    stages = import_module("flwr.client.mod.secure_aggregation.secaggplus_mod")
    key = stages.Key
    clients = [stages.SecAggPlusState() for _ in range(workers)]
    for number, client in enumerate(clients):
        client.nid = number
    settings = {
        key.SAMPLE_NUMBER: workers,
        key.SHARE_NUMBER: workers,
        key.THRESHOLD: workers // 2 + 1,
        key.CLIPPING_RANGE: 8,
        key.TARGET_RANGE: 2**22,
        key.MOD_RANGE: 2**32,
        key.MAX_WEIGHT: 1000,
    }

    # Exchange keys, and deliver the others' encrypted shares to the first client.
    public = {str(client.nid): list(stages._setup(client, settings).values()) for client in clients}  # noqa: SLF001 - only so without a server
    shared = [stages._share_keys(client, public) for client in clients]  # noqa: SLF001 - as above
    boxes = {
        key.SOURCE_LIST: list(range(1, workers)),
        key.CIPHERTEXT_LIST: [one[key.CIPHERTEXT_LIST][0] for one in shared[1:]],
    }
    update = import_module("flwr.common").ndarrays_to_parameters(
        [np.random.default_rng(0).random(values, np.float32)]
    )
    began = time.process_time()
    masked = stages._collect_masked_vectors(clients[0], boxes, 1000, update)  # noqa: SLF001 - as above
    return {
        "seconds": time.process_time() - began,
        "bytes_ratio": sum(map(len, masked[key.MASKED_PARAMETERS])) / 4 / values,
    }


if __name__ == "__main__":
    sys.stdout.write(json.dumps(measure_flower(*map(int, sys.argv[1:]))))
