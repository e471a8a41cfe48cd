"""Tensor roles.

The initial weights declare them in their safetensors metadata, and every global model repeats them.

The tensors of a model are all averaged in the same way, but norms and server optimizers apply only
to trained tensors. Counters and BatchNorm statistics must be neither clipped nor accelerated.
"""

from __future__ import annotations

import json
from enum import StrEnum
from typing import TYPE_CHECKING, TypeAlias

from fedcore.aggregation.tensors.json_members import read_members, read_string

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping


ROLES_KEY = "fedcore.roles"
"""Key in ``__metadata__``. The value is a JSON object with the role of each tensor that is not
trained."""


class TensorRole(StrEnum):
    """The role of a tensor."""

    TRAINED = "trained"
    STATISTIC = "statistic"
    """Computed from the data, not by the optimizer: the buffers of a BatchNorm, counters, masks."""
    CONSTANT = "constant"
    """Frozen parameters."""
    SUM = "sum"
    """Added up instead of averaged. Only the replies to a strategy's request have this role."""


Roles: TypeAlias = "Mapping[str, TensorRole]"
"""Roles by tensor name. Unlisted tensors are trained."""


def parse_roles(text: str, tensors: Collection[str]) -> Roles:
    """Parse the value of `ROLES_KEY` in a file with these tensors.

    Raises
    ------
    ValueError
        It is not a JSON object, or has an unknown tensor or role.
    """
    roles = {}
    for name, role in read_members(memoryview(text.encode())):
        if name not in tensors:
            raise ValueError(f"there is no tensor {name[:100]!r}")
        roles[name] = TensorRole(read_string(role))
    return roles


def dump_roles(roles: Roles) -> str:
    """Return the value of `ROLES_KEY`."""
    not_trained = {name: role for name, role in roles.items() if role is not TensorRole.TRAINED}
    return json.dumps(not_trained, ensure_ascii=False, separators=(",", ":"))
