"""Turn the files of one client in a state directory from format 1 into format 2.

Each file shows its format by its content, in a way that damage to one of format 2 cannot imitate.

A saved update or a checkpoint within a round is not converted, so that round is trained again.
"""

from __future__ import annotations

import json
import re
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore._util.files.checksums import dump_checked, load_checked
from fedcore.aggregation.tensors.errors import WeightsFormatError
from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.client.array_file import read_arrays, write_arrays
from fedcore.protocol.format_1 import upgrade_entrypoint
from fedcore.protocol.format_number import damaged_file, replace_file

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from fedcore.tasks.task import Weights

_SNAPSHOT = re.compile(r"\d+\.(pending|safetensors)")


def plan_conversions(client: Path, run_id: str) -> list[Callable[[], None]]:
    """Return a function for each file of format 1 in a client's folder, which converts that file.

    Only a simulated client has no contract that names its run. It gets ``run_id``.

    Raises
    ------
    StoredFormatError
        A file is damaged.
    """
    folder = client / ".fedcore"
    steps: list[Callable[[], None]] = []

    contract = folder / "contract.json"
    if contract.exists():
        welcome, is_old = _read_welcome(contract)
        run_id = welcome["run_id"]
        if is_old:
            steps.append(partial(_convert_contract, contract, welcome))

    snapshots = [path for path in sorted(folder.glob("state/*")) if _SNAPSHOT.fullmatch(path.name)]
    steps += [
        partial(_convert_snapshot, path, [run_id, client.name, int(path.stem)])
        for path in snapshots
        if "origin" not in _read_intact(path)
    ]

    amendments = sorted(folder.glob("script/after-*.safetensors"))
    steps += [partial(_convert_amendment, path) for path in amendments if _read_old_amendment(path)]
    return steps


def _read_welcome(contract: Path) -> tuple[dict[str, Any], bool]:
    """Return the welcome in a contract, and whether the file has format 1: only that welcome."""
    content = contract.read_bytes()
    try:
        fields = json.loads(content)
        if "run_id" in fields:
            return fields, True
        return json.loads(load_checked(content)["welcome"]), False
    except (ValueError, TypeError):
        raise damaged_file(contract) from None


def _convert_contract(path: Path, welcome: dict[str, Any]) -> None:
    # A term that is not set is now left out, and the seed is noted at the next start.
    welcome = {name: value for name, value in welcome.items() if value is not None}
    if "masking" in welcome:
        welcome["masking"]["entrypoint"] = upgrade_entrypoint(welcome["masking"]["entrypoint"])
    replace_file(path, dump_checked({"welcome": json.dumps(welcome), "seed": None}))


def _convert_snapshot(path: Path, origin: list[object]) -> None:
    write_arrays(path, _read_intact(path) | {"origin": _as_array(json.dumps(origin))})


def _read_old_amendment(path: Path) -> Weights | None:
    """Return the states in a script's amendment of format 1, which has no checksum; else None."""
    try:
        arrays = WeightsFile(bytearray(path.read_bytes())).tensors()
    except WeightsFormatError:
        raise damaged_file(path) from None
    return arrays if all(name.startswith("rank-") for name in arrays) else None


def _convert_amendment(path: Path) -> None:
    states = _read_old_amendment(path)
    assert states is not None
    write_arrays(path, states | {"file-name": _as_array(path.name)})


def _read_intact(path: Path) -> Weights:
    arrays = read_arrays(path)
    if arrays is None:
        raise damaged_file(path)
    return arrays


def _as_array(text: str) -> Any:
    return np.frombuffer(text.encode(), np.uint8)
