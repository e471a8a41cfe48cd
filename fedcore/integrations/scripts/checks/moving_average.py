"""Notice a moving average of the weights that a PyTorch script keeps beside its model.

Only the model is federated, so such an average follows one site's training. Yet scripts often
validate and save it in place of the model, and rarely pass it to their loop.

An average starts as a copy of the model. So one tensor serves as a probe, and its copies are looked
up among all objects when the loop begins.
"""

from __future__ import annotations

import gc
from typing import TYPE_CHECKING

import torch
from torch import Tensor, nn

from fedcore.integrations.scripts.checks.erasure import sample_values
from fedcore.tasks.torch.shards import is_sharded, own_shard

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence


class MovingAverageCheck:
    """Follows the copies of one trained tensor through the rounds.

    Parameters
    ----------
    trained : sequence of Tensor
        The parameters that are trained and sent.
    ignored : collection of int
        The ids of tensors that are no local average, because they are sent or trained themselves.
    """

    def __init__(self, trained: Sequence[Tensor], ignored: Collection[int]) -> None:
        # A constant tensor, such as a bias of zeros, equals others by accident.
        candidates = (tensor for tensor in reversed(trained) if not _is_constant(tensor))
        self._probe = next(candidates, torch.zeros(0))
        self._copies = [copy for copy in _find_copies(self._probe) if id(copy) not in ignored]
        self._averages: set[Tensor] = set()
        self.after_load()

    def after_load(self) -> None:
        """Note the values with which a round begins."""
        self._at_load = {_values(tensor) for tensor in [self._probe, *self._copies]}

    def before_send(self) -> None:
        """Note the copies to which the round's training has given values of their own."""
        # FedProx copies the global model, and a "best" checkpoint the local one.
        copied_values = self._at_load | {_values(self._probe)}
        self._averages.update(copy for copy in self._copies if _values(copy) not in copied_values)

    def has_local_average(self) -> bool:
        """Return whether there is an average that the script has not overwritten with the model."""
        return any(_values(average) != _values(self._probe) for average in self._averages)


def _find_copies(probe: Tensor) -> list[Tensor]:
    """Return all tensors of this process that equal the probe, and have its shape."""
    # The plain tensors of a sharded model are FSDP's own, and no copies that the script has made.
    kinds = (type(probe),) if is_sharded(probe) else (Tensor, nn.Parameter)
    # `isinstance` would wake up the lazy proxies of other libraries.
    tensors = [value for value in gc.get_objects() if type(value) in kinds]
    return [
        tensor
        for tensor in tensors
        if _is_dense(tensor) and tensor.shape == probe.shape and _values(tensor) == _values(probe)
    ]


def _is_dense(tensor: Tensor) -> bool:
    is_special = tensor.is_meta or tensor.is_nested or tensor.is_quantized
    if is_special or tensor.layout is not torch.strided:
        return False
    # FSDP frees the memory of a parameter that it has gathered, but keeps the tensor.
    return own_shard(tensor).untyped_storage().nbytes() > 0


def _is_constant(tensor: Tensor) -> bool:
    return len(set(sample_values([tensor]).tolist())) <= 1


def _values(tensor: Tensor) -> bytes:
    return sample_values([tensor]).numpy().tobytes()
