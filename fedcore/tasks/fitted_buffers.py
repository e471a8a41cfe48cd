"""Notice buffers that a site may have fitted to its own data, and that the global model replaces.

Code may store the mean of its targets in the model, and subtract that mean from its data. The
global model has one site's value, so its predictions are shifted for all other sites. A worker sees
this by itself: the first global model changes the buffer, and training then leaves it alone.
"""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Any

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Mapping

    from numpy.typing import NDArray

    from fedcore.tasks.task import Weights

_KEY = "replaced-buffers"
_RELATIVE_TOLERANCE = 1e-3
_ABSOLUTE_TOLERANCE = 1e-5
"""Tables that a model computes, such as sines, differ slightly from machine to machine."""
_LEARNED = {
    "constant": re.compile(r"weight|bias|token|embed"),
    "statistic": re.compile(r"(running|moving)_(mean|var)|num_batches_tracked|/(kernel|bias)$"),
}
"""By role, the names of the tensors of ordinary layers. If such a layer is frozen, it is meant to
get its values from the global model."""


def list_fittable(roles: Mapping[str, str]) -> list[str]:
    """Return the names of the tensors with these roles that a site may have fitted to its data."""
    return [
        name for name, role in roles.items() if role in _LEARNED and not _LEARNED[role].search(name)
    ]


class ReplacedBuffers:
    """Keeps their names in ``client_state``, as a vector of bytes."""

    def __init__(self, client_state: Weights, roles: Mapping[str, str]) -> None:
        self._client_state = client_state
        self._candidates = list_fittable(roles)

    def after_round(self, own: Weights, received: Weights, trained: Weights) -> None:
        """Compare the worker's own initial model, a round's global model, and its result.

        All have the same names, shapes and dtypes.
        """
        # The first round finds the replaced buffers. Later rounds only shorten the stored list.
        if _KEY in self._client_state:
            replaced = self.names()
        else:
            replaced = [name for name in self._candidates if _differs(own[name], received[name])]
        # Drop those that training changes, since they are evidently meant to be learned.
        left_alone = [name for name in replaced if np.array_equal(trained[name], received[name])]
        self._client_state[_KEY] = np.frombuffer(json.dumps(left_alone).encode(), np.uint8)

    def names(self) -> list[str]:
        """Return the buffers that the first global model has replaced, and no round has changed."""
        if _KEY not in self._client_state:
            return []
        return list(json.loads(self._client_state[_KEY].tobytes()))


def _differs(own: NDArray[Any], received: NDArray[Any]) -> bool:
    return not np.allclose(own, received, _RELATIVE_TOLERANCE, _ABSOLUTE_TOLERANCE, equal_nan=True)
