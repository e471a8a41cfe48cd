"""Publish checkpoints as model.safetensors and best.safetensors.

Their header gets the agreed values, such as the names of the classes, where these may be passed on.
With client-level privacy, it says what the whole run has spent, together with
the runs before it. The best model is charged for later rounds too, since workers have seen those.
"""

from __future__ import annotations

import fcntl
import filecmp
import os
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from typing import TYPE_CHECKING, Any, NamedTuple

from fedcore._util.files.checksums import checksum_file, load_checked
from fedcore._util.files.sync import copy_atomically, link_or_copy, sync_directory, write_atomically
from fedcore.aggregation.tensors.compiled_names import WRAPPER, plain_names
from fedcore.aggregation.tensors.errors import InvalidHeaderError
from fedcore.aggregation.tensors.request import REQUEST, model_file
from fedcore.aggregation.tensors.safetensors_header import (
    LINEAGE_KEY,
    PREFIX_BYTES,
    Layout,
    header_size,
)
from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.protocol.events import PrivacyAccounted
from fedcore.protocol.run_files import (
    BEST_MODEL,
    ENDED,
    EVENTS,
    MODEL,
    RETAINED,
    SUMMARY,
    VERSIONS,
)
from fedcore.runs.agreed_values import read_logged_values
from fedcore.runs.event_reader import read_end, read_events, read_run_id
from fedcore.runs.summary import summarize

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping
    from pathlib import Path

    from fedcore.runs.summary import RunSummary


_HEADER_LENGTH_BYTES = 8
"""A safetensors file starts with the length of its header."""
_PIECE_BYTES = 2**20


class _HeaderChanges(NamedTuple):
    """How the header of a published model differs from that of its checkpoint."""

    metadata: Mapping[str, str]
    """Further entries of ``__metadata__``."""
    has_plain_names: bool


def publish_newest_version(run_dir: Path) -> None:
    """Publish the latest global model as model.safetensors, unless it is damaged.

    The coordinator may have been killed before it could do so. If the last round's checkpoint is
    lost, a model that is published already stays, because it may be the only copy.
    """
    with _publishing(run_dir):
        if (run_dir / MODEL).exists():
            summary = summarize(read_events(run_dir / EVENTS), run_dir=run_dir)
            if not _has_final_checkpoint(run_dir, summary):
                return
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


def keep_ended_models(run_dir: Path) -> None:
    """Keep the final and the best model of a run that has ended, before it goes on without them."""
    summary = summarize(read_events(run_dir / EVENTS), run_dir=run_dir)
    with _publishing(run_dir):
        # The coordinator may have been killed between its end and publishing them.
        if _has_final_checkpoint(run_dir, summary):
            _publish_newest(run_dir)
        # The summary is written last, so with it, the best model is the final one.
        has_final_best = (run_dir / SUMMARY).exists() and (run_dir / BEST_MODEL).exists()
        if not has_final_best:
            _publish_best(run_dir, summary)

        _keep(run_dir / MODEL, summary.rounds_completed)
        if summary.best is not None:
            _keep(run_dir / BEST_MODEL, summary.best.round)


def _keep(model: Path, round_number: int) -> None:
    """Link a published model into `ENDED`, unless it is untrained or is there already."""
    if round_number == 0 or not model.exists():
        return
    folder = model.with_name(ENDED)
    folder.mkdir(exist_ok=True)
    kept = folder / f"round-{round_number}.safetensors"
    # After a rollback, a run can end with another model in the same round.
    for repeat in count(2):
        if not kept.exists() or filecmp.cmp(model, kept, shallow=False):
            break
        kept = folder / f"round-{round_number}-{repeat}.safetensors"
    link_or_copy(model, kept)
    sync_directory(folder)
    sync_directory(folder.parent)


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
    checkpoint = _find_newest(run_dir)
    if checkpoint is None or _is_damaged(checkpoint):
        return
    if not _has_foreign_checkpoints(run_dir):
        _publish(checkpoint, run_dir / MODEL, _describe_model(run_dir))


def _publish_best(run_dir: Path, summary: RunSummary) -> None:
    if _has_foreign_checkpoints(run_dir):
        return
    checkpoint = _find_best(run_dir, summary)
    if checkpoint is None:
        (run_dir / BEST_MODEL).unlink(missing_ok=True)
    else:
        _publish(checkpoint, run_dir / BEST_MODEL, _describe_model(run_dir))


def _has_foreign_checkpoints(run_dir: Path) -> bool:
    """Return whether the newest checkpoint names another run than the event log does."""
    newest = _find_newest(run_dir)
    logged_run_id = read_run_id(run_dir)
    if newest is None or not logged_run_id:
        return False
    try:
        return bool(read_checkpoint_state(newest).get("run_id", logged_run_id) != logged_run_id)
    except ValueError:
        return False  # a damaged checkpoint names no run


def _find_newest(run_dir: Path) -> Path | None:
    state_files = sorted((run_dir / VERSIONS).glob("*.json"), reverse=True)
    checkpoints = (file.with_suffix(".safetensors") for file in state_files)
    return next((checkpoint for checkpoint in checkpoints if checkpoint.is_file()), None)


def _has_final_checkpoint(run_dir: Path, summary: RunSummary) -> bool:
    """Return whether the newest checkpoint is not from before the last completed round."""
    newest = _find_newest(run_dir)
    return newest is not None and newest.name >= checkpoint_name(summary.rounds_completed)


def _find_best(run_dir: Path, summary: RunSummary) -> Path | None:
    checkpoints = (run_dir / name for name in best_checkpoint_paths(summary))
    return next((checkpoint for checkpoint in checkpoints if checkpoint.is_file()), None)


def _describe_model(run_dir: Path) -> _HeaderChanges:
    """Return how a run's published models differ from its checkpoints."""
    lineage = _describe_lineage(run_dir)
    metadata = {LINEAGE_KEY: lineage} if lineage else read_logged_values(run_dir).to_header()
    # An older run keeps the names of its compiled parts, and so the bytes that it would have had.
    return _HeaderChanges(metadata, has_plain_names=not _predates_format_4(run_dir))


def _predates_format_4(run_dir: Path) -> bool:
    """Return whether a run has begun in an earlier format. Each checkpoint knows that."""
    for checkpoint in (run_dir / VERSIONS).glob("*.json"):
        with suppress(FileNotFoundError, ValueError):  # pruned meanwhile, or damaged
            return read_checkpoint_state(checkpoint).get("run_format") is None
    return False


def _describe_lineage(run_dir: Path) -> str:
    """Return the record of a run's client-level privacy so far, or "" if there is none."""
    events = list(read_events(run_dir / EVENTS, PrivacyAccounted))
    newest = _find_newest(run_dir)
    if not events or newest is None:
        return ""
    start = events[-1]
    if start.sampling_rate is None or start.noise_multiplier is None:
        return ""
    try:
        rounds = read_checkpoint_state(newest)["version"] + start.repeated_rounds
        lineage = start.earlier.with_run(start.sampling_rate, start.noise_multiplier, rounds)
    except ValueError:
        return ""  # a later job then says that the cost of this model is unknown
    return lineage.model_dump_json()


def check_published(model: Path, summary: RunSummary) -> None:
    """Raise ValueError if a run's model.safetensors or best.safetensors is not its checkpoint's.

    A copy of a run may have no checkpoints, and is then taken as it is.
    """
    run_dir = model.parent
    is_best = model.name == BEST_MODEL
    last = run_dir / VERSIONS / checkpoint_name(summary.rounds_completed)
    checkpoint = _find_best(run_dir, summary) if is_best else last
    if checkpoint is None or not checkpoint.is_file():
        return
    # Whether its names are plain depends on the version of FedCore that has published it.
    metadata = _describe_model(run_dir).metadata
    variants = [_HeaderChanges(metadata, has_plain_names) for has_plain_names in (True, False)]
    if _has_request(checkpoint):
        content = model.read_bytes()
        is_same = any(content == _without_request(checkpoint, changes) for changes in variants)
    else:
        is_same = checksum_file(model) == checksum_file(checkpoint)
        is_same = is_same or any(_has_changes(model, checkpoint, changes) for changes in variants)
    if not is_same:
        raise ValueError(
            f"{model} is damaged, edited or from another run, or else its checkpoint {checkpoint} "
            "is; restore the model from a backup, or delete the checkpoint to use it as it is"
        )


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


def _publish(checkpoint: Path, target: Path, changes: _HeaderChanges) -> None:
    """Make a model available under another name, with a changed header and without a request."""
    if _has_request(checkpoint):
        write_atomically(target, _without_request(checkpoint, changes))
        return
    if changes.metadata or (changes.has_plain_names and _has_compiled_names(checkpoint)):
        # On a full disk, the checkpoint itself is better than none.
        with suppress(OSError, InvalidHeaderError):
            if not _has_changes(target, checkpoint, changes):
                write_atomically(target, _read_with_changes(checkpoint, changes))
            return
    if target.exists() and filecmp.cmp(checkpoint, target, shallow=False):
        return
    try:
        copy_atomically(checkpoint, target)  # so that a change to one cannot damage the other
    except OSError:  # a link also fits on a full disk
        link_or_copy(checkpoint, target)


def _has_changes(model: Path, checkpoint: Path, changes: _HeaderChanges) -> bool:
    """Return whether a file is a checkpoint's model with these changes."""
    try:
        with model.open("rb") as file:
            pieces = _read_with_changes(checkpoint, changes)
            return all(file.read(len(piece)) == piece for piece in pieces) and not file.read(1)
    except (FileNotFoundError, InvalidHeaderError):
        return False


def _read_with_changes(checkpoint: Path, changes: _HeaderChanges) -> Iterator[bytes]:
    """Yield a checkpoint in pieces, with the header of a published model."""
    with checkpoint.open("rb") as file:
        prefix = file.read(PREFIX_BYTES)
        header = prefix + file.read(header_size(prefix) - PREFIX_BYTES)
        yield _encode_header(Layout.from_header(header), changes)
        while piece := file.read(_PIECE_BYTES):
            yield piece


def _encode_header(layout: Layout, changes: _HeaderChanges) -> bytes:
    if changes.has_plain_names:
        layout = layout.renamed(plain_names(layout.names))
    return layout.encode(changes.metadata)


def _without_request(checkpoint: Path, changes: _HeaderChanges) -> bytes:
    model = model_file(WeightsFile(bytearray(checkpoint.read_bytes())))
    return _encode_header(model.layout, changes) + model.body[model.layout.header_bytes :]


def _has_request(checkpoint: Path) -> bool:
    """Return whether a checkpoint also carries a strategy's next request."""
    return f'"{REQUEST}"'.encode() in _read_header(checkpoint)


def _has_compiled_names(checkpoint: Path) -> bool:
    return WRAPPER.encode() in _read_header(checkpoint)


def _read_header(checkpoint: Path) -> bytes:
    with checkpoint.open("rb") as file:
        header_length = int.from_bytes(file.read(_HEADER_LENGTH_BYTES), "little")
        # A damaged file may claim any length.
        return file.read(min(header_length, checkpoint.stat().st_size))


def describe_loading(model: Path | str) -> str:
    """Return the advice on how to use a model's file without FedCore."""
    return (
        f'read its arrays with safetensors.numpy.load_file("{model}"), or in PyTorch, load it into '
        "your network with load_state_dict(safetensors.torch.load_file(...))"
    )
