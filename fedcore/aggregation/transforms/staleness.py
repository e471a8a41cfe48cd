"""``quorum.lateRounds``: apply the delta of a late update to the next global model. The engine has already halved its weight.

References
----------
Nguyen et al., Federated Learning with Buffered Asynchronous Aggregation, AISTATS 2022, arXiv:2106.06639: stale deltas.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from fedcore.aggregation.tensors.dtypes import dtype_of
from fedcore.aggregation.tensors.update import trained_chunks
from fedcore.aggregation.transforms.transform import Transform
from fedcore.protocol.capabilities import Capability, Option

if TYPE_CHECKING:
    from fedcore.aggregation.tensors.update import Update


class Staleness(Transform):
    """Moves a late update to the current global model."""

    option = Option(
        "quorum.lateRounds",
        needs={Capability.DELTA, Capability.SAMPLE_WEIGHTS},
        needs_for_now={Capability.EACH_UPDATE, Capability.OWN_WORKER},
        removes={Capability.ONE_ROUND: "a late update counts in the next round"},
    )

    def on_server(self, update: Update) -> bool:
        """Rebase the trained tensors of a late update. A value that would overflow takes that of the current global model."""
        if update.trained_from is None:
            return False
        with np.errstate(all="ignore"):
            for chunk in trained_chunks(update.base.layout):
                dtype, own, base = dtype_of(chunk[0]), update.weights.view(*chunk), update.base.view(*chunk)
                dtype.store(dtype.doubles(base)[0] + dtype.subtract(own, update.trained_from.view(*chunk)), own)
                np.copyto(own, base, where=~np.isfinite(dtype.doubles(own)[0]))
        return True
