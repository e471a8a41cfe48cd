"""Turn the files of a run directory from format 1 into format 2.

Each function returns content that has format 2 already as it is.
"""

from __future__ import annotations

import json
import re
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from xxhash import xxh3_64_hexdigest

from fedcore._util.files.checksums import CHECKSUM, dump_checked, load_checked
from fedcore.protocol.format_1 import upgrade_entrypoint
from fedcore.protocol.run_files import COMMAND_LINE, EVENTS, JOB, SUM, SUMMARY, VERSIONS

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

_JOB_CHECKSUM = b"# checksum "
_ENTRYPOINT = re.compile(r"(?<=\n    entrypoint: )\S+")
_OLD_EVENT = re.compile(
    rb'"(client_state_lost|epoch_cut_short|checkpoints_rare|worker_warned|slow_transfer_percent'
    rb'|sum_made)"'
)
_KINDS_OF_EVENTS = {
    "client_state_lost": "state_lost",
    "epoch_cut_short": "epoch_cut_short",
    "checkpoints_rare": "rare_checkpoints",
}
_KINDS_OF_WARNINGS = {
    "saved only a local model": "saved_local",
    "reloaded a local model": "reloaded_local",
    "reloaded an earlier global model": "reloaded_earlier",
    "kept a local moving average": "local_average",
    "left tensors unchanged": "unchanged",
    "trained nothing in a round": "idle_round",
    "had buffers replaced by the global model": "replaced_buffers",
    "used a setting that its library gets wrong": "known_fault",
    "trains parameters in half precision": "half_precision",
    "sends a frozen base that share='trainable' would leave out": "frozen_base",
    "changed its learning rate abruptly after a restart": "rate_jumped",
    "got other batches after a restart": "other_rows",
    "is weighted by the rows of a round": "stream_weight",
    "had push_to_hub turned off": "no_upload",
    "had load_best_model_at_end turned off": "no_best_model",
}
_MAX_BUFFERS = 4


def is_format_1(run_dir: Path) -> bool:
    """Return whether a run that states no format has format 1, rather than 2.

    Its oldest record decides, because an attempt to continue it may have added newer ones. That
    also keeps a job.yaml of format 2 that has lost its checksum from getting a new one.
    """
    registration = _find_first_event(run_dir, "worker_registered")
    if registration is not None:
        return "client" not in registration
    try:
        return not (run_dir / JOB).read_bytes().startswith(_JOB_CHECKSUM)
    except OSError:
        return False


def is_old_checkpoint(state: dict[str, Any]) -> bool:
    """Return whether this is the content of a checkpoint's JSON file in format 1."""
    return "run_id" in state and "events" not in state


# -- the log ---------------------------------------------------------------------------------------


def upgrade_event_line(line: bytes) -> bytes:
    """Return a line of events.jsonl in format 2. An incomplete or damaged one stays as it is."""
    event = _parse_object(line) if _OLD_EVENT.search(line) and line.endswith(b"\n") else None
    if event is None:
        return line
    try:
        _upgrade_event(event)
    except (KeyError, TypeError):
        return line
    return json.dumps(event, separators=(",", ":"), ensure_ascii=False).encode() + b"\n"


def _upgrade_event(event: dict[str, Any]) -> None:
    name = event["event"]
    if name in _KINDS_OF_EVENTS:
        values = [str(event.pop("round"))] if "round" in event else None
        event.update(event="worker_warned", kind=_KINDS_OF_EVENTS[name], values=values)
    elif name == "worker_warned" and "warning" in event:
        event.update(kind=_KINDS_OF_WARNINGS[event.pop("warning")], values=event.pop("buffers"))
    elif name == "sum_made":
        is_inherited = any(worker.endswith(" (start file)") for worker in event["workers"])
        event.setdefault("inherited", is_inherited)
    _upgrade_slow_transfers(event)


def _upgrade_slow_transfers(fields: dict[str, Any]) -> None:
    """Turn the share of the transfers into idle time. It was stated only if compression helped."""
    percent = fields.pop("slow_transfer_percent", None)
    if percent is not None:
        fields["idle"] = {
            "percent": percent,
            "cause": "link",
            "cause_percent": percent,
            "worker": "",
            "could_compress": True,
        }


def _find_first_event(run_dir: Path, name: str) -> dict[str, Any] | None:
    marker = f'"event":"{name}"'.encode()
    with suppress(OSError), (run_dir / EVENTS).open("rb") as log:
        return next(filter(None, (_parse_object(line) for line in log if marker in line)), None)
    return None


def _parse_object(content: bytes) -> dict[str, Any] | None:
    try:
        fields = json.loads(content)
    except ValueError:
        return None
    return fields if isinstance(fields, dict) else None


# -- the other files -------------------------------------------------------------------------------


def list_conversions(run_dir: Path) -> dict[str, Callable[[bytes], bytes]]:
    """Return what converts a file of a run, by the pattern of its path."""
    return {
        JOB: _upgrade_job,
        COMMAND_LINE: _upgrade_command_line,
        SUMMARY: _upgrade_summary,
        f"{VERSIONS}/*.json": _upgrade_checkpoint,
        f"{SUM}/state.json": partial(_upgrade_masked_sum, run_dir),
    }


def _upgrade_job(content: bytes) -> bytes:
    """Add the checksum, without the run's ID, as before the first coordinator."""
    if content.startswith(_JOB_CHECKSUM):
        return content
    body = _ENTRYPOINT.sub(lambda match: upgrade_entrypoint(match[0]), content.decode()).encode()
    return _JOB_CHECKSUM + xxh3_64_hexdigest(body).encode() + b"\n" + body


def _upgrade_command_line(content: bytes) -> bytes:
    launch = _parse_object(content)
    if launch is None:
        raise ValueError("it is not a JSON object")
    # Only format 2 has this key, so a file of it whose checksum is damaged gets no new one.
    if CHECKSUM in launch or "has_remote_workers" in launch:
        return content
    return dump_checked(launch | {"has_remote_workers": False})


def _upgrade_checkpoint(content: bytes) -> bytes:
    """Add the fingerprint of an empty log, with which every log begins."""
    return dump_checked({"events": [0, xxh3_64_hexdigest(b"")]} | load_checked(content))


def _upgrade_masked_sum(run_dir: Path, content: bytes) -> bytes:
    """Add the run's ID, and that the workers have reported nothing else."""
    started = _find_first_event(run_dir, "run_started") or {}
    return dump_checked({"run_id": started.get("run_id"), "reported": {}} | load_checked(content))


def _upgrade_summary(content: bytes) -> bytes:
    summary = _parse_object(content)
    if summary is None:
        return content  # it is made anew from the events
    if caveats := list(_pop_caveats(summary)):
        summary["caveats"] = caveats
    _upgrade_slow_transfers(summary)
    return json.dumps(summary, indent=1, ensure_ascii=False).encode() + b"\n"


def _pop_caveats(summary: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Remove the five keys that ``caveats`` has replaced, and yield its entries."""
    buffers = summary.pop("replaced_buffers", [])[:_MAX_BUFFERS]
    for warning, workers in summary.pop("warnings", {}).items():
        kind = _KINDS_OF_WARNINGS.get(warning, warning)
        values = buffers if kind == "replaced_buffers" else []
        yield from ({"kind": kind, "worker": worker, "values": values} for worker in workers)
    for worker, round_number in summary.pop("workers_lost_state", {}).items():
        yield {"kind": "state_lost", "worker": worker, "values": [str(round_number)]}
    for worker, rounds in summary.pop("epochs_cut_short", {}).items():
        for round_number in rounds:
            yield {"kind": "epoch_cut_short", "worker": worker, "values": [str(round_number)]}
    for worker in summary.pop("workers_saving_rarely", []):
        yield {"kind": "rare_checkpoints", "worker": worker, "values": []}
