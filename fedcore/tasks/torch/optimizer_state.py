"""Carry an optimizer's state from round to round, as arrays in ``context.state``.

Each value of the optimizer's ``state_dict`` is an array named ``optimizer/PART/INDEX/KIND/KEY``:

- PART is ``state`` or ``param_groups``.
- INDEX is the number of the parameter, or of the group.
- KIND is ``tensor`` or ``number``.
- KEY is the optimizer's name for the value, such as ``exp_avg``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import Tensor

from fedcore.tasks.errors import TaskSetupError
from fedcore.tasks.torch.state import to_array

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from fedcore.tasks.task import Weights

_PREFIX = "optimizer/"


def save_optimizer(
    optimizer: torch.optim.Optimizer, initial_groups: Sequence[Mapping[str, Any]]
) -> Weights:
    """Return an optimizer's state, and what it has changed in its parameter groups.

    ``initial_groups`` are copies of its parameter groups as they were when it was created.
    """
    saved = optimizer.state_dict()
    arrays: Weights = {}

    def add(part: str, index: int, key: str, value: Any) -> None:
        if isinstance(value, Tensor):
            dense = value.to_dense() if value.is_sparse else value
            arrays[f"{_PREFIX}{part}/{index}/tensor/{key}"] = to_array(dense)
        elif isinstance(value, (int, float)):
            arrays[f"{_PREFIX}{part}/{index}/number/{key}"] = np.array(value)
        elif value is not None:
            raise TaskSetupError(
                "keep_optimizer_state can keep only tensors and numbers, but "
                f"{type(optimizer).__name__} has {key!r} of type {type(value).__name__}"
            )

    for index, parameter_state in saved["state"].items():
        for key, value in parameter_state.items():
            add("state", index, key, value)

    # Some optimizers keep state in their groups, such as a count of steps. The learning rate is not
    # kept, because it belongs to the schedule.
    for index, group in enumerate(saved["param_groups"]):
        for key, value in group.items():
            if key not in {"params", "lr"} and _has_changed(value, initial_groups[index].get(key)):
                add("param_groups", index, key, value)
    return arrays


def _has_changed(value: Any, initial: Any) -> bool:
    """Return whether a value in a parameter group differs from that of a new optimizer."""
    if value is initial:
        return False
    if isinstance(value, (Tensor, int, float)):
        return True
    # Loading a state replaces other values, such as Adam's betas, with equal copies.
    return value is not None and bool(value != initial)


def restore_optimizer(optimizer: torch.optim.Optimizer, state: Weights) -> None:
    """Load the arrays of `save_optimizer` from a client's state.

    They are removed from ``state``, so that they are not held twice.
    """
    saved = optimizer.state_dict()
    names = [name for name in state if name.startswith(_PREFIX)]
    for name in names:
        part, index, kind, key = name.removeprefix(_PREFIX).split("/", 3)
        if part == "state":
            values = saved["state"].setdefault(int(index), {})
        else:
            values = saved["param_groups"][int(index)]
        array = state.pop(name)
        values[key] = torch.tensor(array) if kind == "tensor" else array.item()
    if names:
        optimizer.load_state_dict(saved)
