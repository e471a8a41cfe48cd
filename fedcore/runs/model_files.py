"""Publish checkpoints as model.safetensors and best.safetensors."""

from __future__ import annotations

import filecmp
from typing import TYPE_CHECKING, Any

from fedcore._util.files.checksums import checksum_file, load_checked
from fedcore._util.files.sync import copy_atomically, link_or_copy, write_atomically
from fedcore.aggregation.tensors.request import REQUEST, model_file
from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.protocol.run_files import (
    BEST_MODEL,
    MODEL,
    RETAINED,
    VERSIONS,
)

if TYPE_CHECKING:
    from pathlib import Path

    from fedcore.runs.summary import RunSummary


_HEADER_LENGTH_BYTES = 8
"""A safetensors file starts with the length of its header."""


def publish_newest_version(run_dir: Path) -> None:
    """Publish the latest global model as model.safetensors, unless it is damaged.

    The coordinator may have been killed before it could do so.
    """
    for state_file in sorted((run_dir / VERSIONS).glob("*.json"), reverse=True):
        checkpoint = state_file.with_suffix(".safetensors")
        if checkpoint.is_file():
            if not _is_damaged(checkpoint):
                _publish(checkpoint, run_dir / MODEL)
            return


def publish_best_version(run_dir: Path, summary: RunSummary) -> None:
    """Publish the global model that a summary names as the best one, as best.safetensors.

    If there is no such checkpoint, an outdated best.safetensors is removed.
    """
    if summary.best is not None:
        name = checkpoint_name(summary.best.round)
        for checkpoint in (run_dir / VERSIONS / RETAINED / name, run_dir / VERSIONS / name):
            if checkpoint.is_file():
                _publish(checkpoint, run_dir / BEST_MODEL)
                return
    (run_dir / BEST_MODEL).unlink(missing_ok=True)


def checkpoint_name(version: int) -> str:
    """Return the name of the file with a version's weights."""
    return f"{version:06d}.safetensors"


def read_checkpoint_state(checkpoint: Path) -> dict[str, Any]:
    """Return the content of a checkpoint's JSON file, given any of its files.

    Raises
    ------
    FileNotFoundError
        It is missing.
    ValueError
        It is damaged.
    """
    return load_checked(checkpoint.with_suffix(".json").read_bytes())


def _is_damaged(checkpoint: Path) -> bool:
    try:
        return bool(checksum_file(checkpoint) != read_checkpoint_state(checkpoint)["base"])
    except ValueError:
        return True


def _publish(checkpoint: Path, target: Path) -> None:
    """Make a model available under another name, without a strategy's request."""
    if _has_request(checkpoint):
        weights = WeightsFile(bytearray(checkpoint.read_bytes()))
        write_atomically(target, model_file(weights).body)
        return
    if target.exists() and filecmp.cmp(checkpoint, target, shallow=False):
        return
    try:
        copy_atomically(checkpoint, target)  # so that a change to one cannot damage the other
    except OSError:  # a link also fits on a full disk
        link_or_copy(checkpoint, target)


def _has_request(checkpoint: Path) -> bool:
    """Return whether a checkpoint also carries a strategy's next request."""
    with checkpoint.open("rb") as file:
        header_length = int.from_bytes(file.read(_HEADER_LENGTH_BYTES), "little")
        # A damaged file may claim any length.
        header = file.read(min(header_length, checkpoint.stat().st_size))
    return f'"{REQUEST}"'.encode() in header
