"""Publish checkpoints as model.safetensors and best.safetensors."""

from __future__ import annotations

import fcntl
import filecmp
import os
from contextlib import ExitStack, contextmanager, suppress
from typing import TYPE_CHECKING, Any

from fedcore._util.files.checksums import checksum_file, load_checked
from fedcore._util.files.sync import copy_atomically, link_or_copy, write_atomically
from fedcore.aggregation.tensors.request import REQUEST, model_file
from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.protocol.run_files import (
    BEST_MODEL,
    EVENTS,
    MODEL,
    RETAINED,
    VERSIONS,
)
from fedcore.runs.event_reader import read_end, read_events
from fedcore.runs.summary import summarize

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from fedcore.runs.summary import RunSummary


_HEADER_LENGTH_BYTES = 8
"""A safetensors file starts with the length of its header."""


def publish_newest_version(run_dir: Path) -> None:
    """Publish the latest global model as model.safetensors, unless it is damaged.

    The coordinator may have been killed before it could do so.
    """
    with _publishing(run_dir):
        _publish_newest(run_dir)


def publish_best_version(run_dir: Path, summary: RunSummary) -> None:
    """Publish the global model that a summary names as the best one, as best.safetensors.

    If there is no such checkpoint, an outdated best.safetensors is removed.
    """
    with _publishing(run_dir):
        _publish_best(run_dir, summary)


def publish_models_so_far(run_dir: Path) -> None:
    """Publish the latest and the best model of a run that has not ended, even while it trains.

    A copy from elsewhere has no checkpoints, and is left as it is. So is a read-only directory.
    """
    if not (run_dir / VERSIONS).is_dir() or not os.access(run_dir, os.W_OK):
        return
    with _publishing(run_dir):
        while read_end(run_dir) is None:
            summary = summarize(read_events(run_dir / EVENTS), run_dir=run_dir)
            checkpoints = set((run_dir / VERSIONS).rglob("*"))
            try:
                _publish_newest(run_dir)
                _publish_best(run_dir, summary)
            except FileNotFoundError:
                # Start over if the coordinator has replaced a checkpoint meanwhile.
                if checkpoints == set((run_dir / VERSIONS).rglob("*")):
                    raise
            else:
                return


@contextmanager
def _publishing(run_dir: Path) -> Iterator[None]:
    """Let one process at a time publish, so that an earlier model never replaces the final one."""
    with ExitStack() as stack:
        # A file system that cannot lock a folder must not cost a run its model.
        with suppress(OSError):
            descriptor = os.open(run_dir / VERSIONS, os.O_RDONLY)
            stack.callback(os.close, descriptor)
            fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield


def _publish_newest(run_dir: Path) -> None:
    for state_file in sorted((run_dir / VERSIONS).glob("*.json"), reverse=True):
        checkpoint = state_file.with_suffix(".safetensors")
        if checkpoint.is_file():
            if not _is_damaged(checkpoint):
                _publish(checkpoint, run_dir / MODEL)
            return


def _publish_best(run_dir: Path, summary: RunSummary) -> None:
    for name in best_checkpoint_paths(summary):
        if (run_dir / name).is_file():
            _publish(run_dir / name, run_dir / BEST_MODEL)
            return
    (run_dir / BEST_MODEL).unlink(missing_ok=True)


def best_checkpoint_paths(summary: RunSummary) -> list[str]:
    """Return where in a run directory the checkpoint of the best model may be, if there is one."""
    if summary.best is None:
        return []
    name = checkpoint_name(summary.best.round)
    return [f"{VERSIONS}/{RETAINED}/{name}", f"{VERSIONS}/{name}"]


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
