"""Measure what masks cost a worker: ``python -m bench masks``.

The control is Flower's SecAgg+, in `bench.privacy.flower_masks`.
"""

from __future__ import annotations

import json
import os
import subprocess
import time
from pathlib import Path
from typing import Any

import numpy as np

from bench.harness.figures import summarize
from fedcore.aggregation.tensors.safetensors_header import Layout, Tensor
from fedcore.aggregation.tensors.update import ModelBytes, Update
from fedcore.privacy.secure_aggregation.encoding import EncodedUpdate, SecureCodec
from fedcore.privacy.secure_aggregation.masks import Masks
from fedcore.protocol.groups import MAX_GROUP_SIZE
from fedcore.protocol.messages import FixedPointEncoding


def measure_masks(
    workers: int, megabytes: float, repeats: int, flower: Path | None = None
) -> dict[str, Any]:
    """Return the processor seconds to check, encode and mask one update.

    ``flower`` is a Python that has Flower. Its SecAgg+ then quantizes and masks the same values, in
    turn with this.
    """
    layout = Layout((), 0, 0).replaced([Tensor("w", "F32", (int(megabytes * 250_000),), 0, 0)])
    base, trained = (
        np.random.default_rng(seed).random(layout.file_bytes // 4, np.float32).view(np.uint8).data
        for seed in (0, 1)
    )
    update = Update(ModelBytes(layout, trained), ModelBytes(layout, base), 1000)
    figures: dict[str, Any] = {"workers": workers, "mb": megabytes, "repeats": repeats}
    for name, terms in (("full", None), ("compressed", min(workers, MAX_GROUP_SIZE))):
        codec = SecureCodec(FixedPointEncoding(compressed_terms=terms, exact_bytes=0))
        runs = []
        for _ in range(repeats):
            began = time.process_time()
            size_bytes = _mask(codec, update, workers).nbytes
            run = {"masks_s": time.process_time() - began, "bytes_ratio": size_bytes / len(base)}
            if flower is not None:
                control = _mask_in_flower(flower, workers, layout.data_bytes // 4)
                run["flower_s"] = control["seconds"]
                run["flower_bytes_ratio"] = control["bytes_ratio"]
                run["ratio"] = run["masks_s"] / control["seconds"]
            runs.append(run)
        figures[name] = summarize(runs)
    figures["bytes_ratio_with_small_tensors"] = _worst_bytes_ratio(layout)
    return figures


def _mask_in_flower(python: Path, workers: int, values: int) -> dict[str, float]:
    script = Path(__file__).with_name("flower_masks.py")
    command = [str(python), "-I", str(script), str(workers), str(values)]
    return dict(json.loads(subprocess.check_output(command, timeout=900)))


def _worst_bytes_ratio(layout: Layout) -> float:
    """Return the relative size of a default upload if the model consists of small tensors."""
    count = layout.data_bytes // 40_000
    split = layout.replaced([Tensor(f"w{index}", "F32", (10_000,), 0, 0) for index in range(count)])
    return SecureCodec(FixedPointEncoding()).size(split) / split.file_bytes


def _mask(codec: SecureCodec, update: Update, workers: int) -> memoryview:
    sealed = codec.encode(update)
    keys = [os.urandom(32) for _ in range(workers)]
    assert isinstance(sealed, EncodedUpdate)
    return sealed.mask(sealed.exponents, Masks(keys[::2], keys[1::2]))
