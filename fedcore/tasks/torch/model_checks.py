"""Notice what makes the result of a `TorchTask` differ from what its author expects."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from fedcore.protocol.caveats import CaveatKind
from fedcore.tasks.fitted_buffers import ReplacedBuffers, list_fittable
from fedcore.tasks.known_faults import refuse_faulty_metrics
from fedcore.tasks.torch.state import list_names, tensor_roles, to_array

if TYPE_CHECKING:
    from collections.abc import Mapping

    from torch import Tensor
    from torch.optim import Optimizer

    from fedcore.tasks.context import Context
    from fedcore.tasks.task import Weights

_MIN_FROZEN_BYTES = 4 * 2**20
_MIN_FROZEN_SHARE = 0.75
"""A frozen base below this size, or this share of an update, is not worth a warning."""


def is_mostly_frozen(sent: Mapping[str, Tensor], roles: Mapping[str, str]) -> bool:
    """Return whether the tensors of an update are mostly constants."""
    sizes = {name: tensor.numel() * tensor.itemsize for name, tensor in sent.items()}
    frozen_bytes = sum(sizes[name] for name, role in roles.items() if role == "constant")
    return frozen_bytes >= max(_MIN_FROZEN_BYTES, _MIN_FROZEN_SHARE * sum(sizes.values()))


class ModelChecks:
    """Adds caveats to a context. ``sent`` has the tensors of a new module that are shared."""

    def __init__(
        self, context: Context, sent: Mapping[str, Tensor], *, has_default_share: bool
    ) -> None:
        """Note what the checks need to know about the module before it is trained.

        ``has_default_share`` means that the user did not pass ``share``. Only then is sending
        mostly frozen tensors worth a warning.
        """
        self._context = context
        self._roles = tensor_roles(sent)
        self._sends_frozen_base = has_default_share and is_mostly_frozen(sent, self._roles)
        # Watch the buffers that the site may have fitted to its data, such as a mean. A private job
        # skips this, because the warning would depend on the records and have no noise.
        fittable = [] if context.private else list_fittable(self._roles)
        self._own_buffers = {name: np.array(to_array(sent[name])) for name in fittable}
        """Copies of those buffers from before the global model was loaded. `check_update` drops
        them after the first round."""
        self._has_evaluated = False

    def check_metrics(self) -> None:
        """After the first evaluation, refuse metrics that their library gets wrong."""
        if not self._has_evaluated:
            refuse_faulty_metrics()
        self._has_evaluated = True

    def check_optimizer(self, trainable: Mapping[str, Tensor], optimizer: Optimizer) -> None:
        """After a round, look for parameters that have had gradients, but no optimizer."""
        optimized_ids = {
            id(tensor) for group in optimizer.param_groups for tensor in group["params"]
        }
        # The optimizer clears the gradients of its own parameters, so only the others have any.
        unchanged = [
            name
            for name, tensor in trainable.items()
            if id(tensor) not in optimized_ids and tensor.grad is not None
        ]
        if unchanged and CaveatKind.UNCHANGED not in self._context.caveats.kinds:
            self._context.caveats.add(CaveatKind.UNCHANGED)
            self._context.log(
                f"warning: these tensors never changed: {list_names(unchanged)}; give the "
                "optimizer all parameters, or set requires_grad to False"
            )

    def check_update(self, received: Weights, trained: Weights) -> None:
        """Compare a round's global model with its result, which has the same shapes and dtypes."""
        if self._sends_frozen_base:
            self._context.caveats.add(CaveatKind.FROZEN_BASE)
        if not self._own_buffers:
            return

        # Warn of the site's buffers that the global model has overwritten and training left alone.
        buffers = ReplacedBuffers({}, self._roles)
        buffers.after_round(self._own_buffers, received, trained)
        self._own_buffers = {}  # check only the first round
        if buffers.names():
            self._context.caveats.add(CaveatKind.REPLACED_BUFFERS, *buffers.names())
