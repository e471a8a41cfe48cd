"""Refuse PyTorch training that erases the global model by going back to the local one.

Some optimizers compute the weights from a copy in their state, and some callbacks reload their best
weights. Each site then trains alone, and the job only averages the results.

A step towards the local model proves nothing by itself, because the site's gradients point there
too. So each rule needs further evidence. Only a small sample of the weights is kept.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import torch
from torch import Tensor

from fedcore.tasks.errors import TaskRefusedError
from fedcore.tasks.torch.shards import own_shard

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from torch.optim import Optimizer

_SAMPLED_TENSORS = 32
_SAMPLED_VALUES = 128
_WATCHED_STEPS = 16
"""Lookahead goes back to its slow weights only after several steps, usually 5 or 6."""
_MIN_COSINE = 0.5
"""A step leads back to the local model if it is within 60 degrees of that direction."""
_MIN_FRACTION = 0.05
"""The least part of the way back that such a step covers. MADGRAD goes a tenth in each step."""
_MAX_FRACTION = 20
"""If a step is this many times longer than the way back, that way is only a rounding error."""
_MAX_RELOAD_DISTANCE = 0.5
"""Weights this near the local model, relative to the global one, come from a copy of it."""
_MAX_COPY_DISTANCE = 0.9
"""Relative to the norm of the weights. Zeros are at a distance of 1, and are no copy of them."""
_HARMLESS_STATE = {"momentum_buffer", "exp_avg", "exp_avg_sq", "square_avg", "sum", "ax"}
"""Entries of the usual optimizers that can resemble the weights, but never overwrite them."""


class ErasureCheck:
    """Follows a sample of the weights through the rounds. Its methods raise `TaskRefusedError`.

    Parameters
    ----------
    parameters : sequence of Tensor
        The parameters that are trained and sent.
    optimizers : sequence of Optimizer
        Those that the script has passed, with the optimizers that they wrap.
    """

    def __init__(self, parameters: Sequence[Tensor], optimizers: Sequence[Optimizer]) -> None:
        self._parameters = parameters[-_SAMPLED_TENSORS:]
        self._optimizers = optimizers
        self._global = sample_values(self._parameters)
        self._local = self._global
        """The weights that were last sent."""
        self._before_step = self._global
        self._steps = _WATCHED_STEPS
        """Steps since the global model was loaded; `_WATCHED_STEPS` once none needs watching."""
        self._writes_after_step: int | None = None
        self._bases: dict[int, int] = {}
        """For the hash of each update, the hash of the global model that it was trained from."""

    def after_load(self) -> None:
        """Note the global model."""
        self._global = sample_values(self._parameters)
        self._writes_after_step = None
        # Nothing can be erased if the models are equal, as with one worker or identical sites.
        is_same_model = torch.equal(self._global, self._local)
        self._steps = _WATCHED_STEPS if is_same_model or not self._bases else 0

    def before_step(self, optimizer: Optimizer) -> None:
        """Check what has happened to the weights since the load, or since the previous step."""
        if self._steps >= _WATCHED_STEPS:
            return
        # An optimizer of something else, such as of the inputs, does not count.
        watched = set(self._parameters)
        if all(watched.isdisjoint(group["params"]) for group in optimizer.param_groups):
            return
        weights = sample_values(self._parameters)
        if self._steps > 0:
            self._check_move(weights - self._before_step)
        else:
            self._check_first_step(optimizer, weights)
        self._before_step = weights
        self._steps += 1

    def _check_first_step(self, optimizer: Optimizer, weights: Tensor) -> None:
        """Check what the script has done since the load, and decide whether to watch its steps."""
        if any(map(self._has_old_weights, [optimizer, *self._optimizers])):
            # A schedule-free optimizer moves the weights in its method `train`.
            self._check_move(weights - self._global)
        else:
            self._steps = _WATCHED_STEPS

        # No gradient explains such a move. The copy may be rounded, or an average.
        way_back = torch.dist(self._global, self._local)
        is_near_local = torch.dist(weights, self._local) < _MAX_RELOAD_DISTANCE * way_back
        if is_near_local:
            raise _reload_error()
        if _trusts_last_gradient(optimizer):
            raise TaskRefusedError(
                "L-BFGS would estimate the curvature from a gradient of the previous local model, "
                "and often diverges then; call optimizer.state.clear() at the start of each epoch, "
                "or pass line_search_fn='strong_wolfe'"
            )

    def after_step(self) -> None:
        """Note how often the weights have been written, to notice any later write."""
        self._writes_after_step = self._count_writes()

    def before_send(self) -> None:
        """Check the round's last step, and that the update is not that of an earlier round."""
        weights = sample_values(self._parameters)
        if 0 < self._steps < _WATCHED_STEPS:
            self._check_move(weights - self._before_step)
        self._local = weights

        # An update is repeated without a reload if its round is repeated, or if the optimizer
        # reaches the same optimum from any start.
        update = _hash(weights)
        base = _hash(self._global)
        first_base = self._bases.setdefault(update, base)
        is_repeated = base not in {first_base, update}
        was_overwritten = self._writes_after_step not in {None, self._count_writes()}
        if is_repeated and was_overwritten:
            raise _reload_error()

    def _check_move(self, move: Tensor) -> None:
        """Refuse a step that leads back to the local model, by an optimizer with old weights."""
        way_back = self._local - self._global
        is_aligned = torch.cosine_similarity(move, way_back, dim=0) > _MIN_COSINE
        fraction = move.norm() / way_back.norm()
        if is_aligned and _MIN_FRACTION < fraction < _MAX_FRACTION:
            raise TaskRefusedError(
                "the optimizer computes the weights from a copy in its state, which erases the "
                "global model; call optimizer.state.clear() at the start of each epoch, also on "
                "any optimizer that it wraps, or create a new one there"
            )

    def _has_old_weights(self, optimizer: Optimizer) -> bool:
        """Return whether an optimizer's state has a copy of weights from before the load."""
        sizes = [len(sample_values([parameter])) for parameter in self._parameters]
        local_parts = torch.split(self._local, sizes)
        global_parts = torch.split(self._global, sizes)
        for parameter, local, loaded in zip(
            self._parameters, local_parts, global_parts, strict=True
        ):
            for name, entry in optimizer.state.get(parameter, {}).items():
                if name in _HARMLESS_STATE or getattr(entry, "shape", None) != parameter.shape:
                    continue
                copy = sample_values([entry])
                resembles_weights = torch.dist(copy, local) < _MAX_COPY_DISTANCE * local.norm()
                # The script may have updated the copy itself.
                if resembles_weights and not torch.equal(copy, loaded):
                    return True
        return False

    def _count_writes(self) -> int:
        return sum(parameter._version for parameter in self._parameters)  # noqa: SLF001 - has no public name


def _trusts_last_gradient(optimizer: Optimizer) -> bool:
    """Return whether an optimizer is an L-BFGS with a history, whose steps nothing checks."""
    has_history = isinstance(optimizer, torch.optim.LBFGS) and bool(optimizer.state)
    return has_history and optimizer.param_groups[0]["line_search_fn"] is None


def sample_values(tensors: Iterable[Tensor]) -> Tensor:
    """Return a copy of evenly spaced values of tensors, as a float32 CPU vector.

    Of a sharded tensor, they come from this process's shard.
    """
    parts = [torch.zeros(0, dtype=torch.float32, device="cpu")]
    for tensor in tensors:
        values = own_shard(tensor).flatten()
        stride = len(values) // _SAMPLED_VALUES + 1
        parts.append(values[::stride].real.to("cpu", torch.float32, copy=True))
    return torch.cat(parts)


def _hash(sample: Tensor) -> int:
    return hash(sample.numpy().tobytes())


def _reload_error() -> TaskRefusedError:
    return TaskRefusedError(
        "the loop reloads weights of an earlier round, which erases the global model; remove the "
        "early stopping or checkpoint that does so, and use spec.evaluation.patience"
    )
