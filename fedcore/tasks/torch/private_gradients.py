"""Clipped per-sample gradients for `PrivateTorchTask`.

The model and the loss see each record as a batch of one, so no record can affect another's
gradient. Splitting a batch gradient with hooks, as Opacus does by default, cannot guarantee this: a
class-weighted loss or a mean over tokens divides by a number that depends on all records.
`torch.func.vmap` processes many such batches at once. Models that it does not support fall back to
a loop, and so do models in half precision, whose rounding errors would depend too much on the other
records.

The two methods do not skip the same records: ``vmap`` omits some checks, and ghost clipping
overflows later. So the method must depend on nothing but the record itself. It goes to the loop
only if it fails under ``vmap`` on its own, or if its own terms cancel too much.

Under ``vmap``, the weights of linear, convolutional and embedding layers need no per-sample
gradients: see `fedcore.tasks.torch.ghost_clipping`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.nn.modules.instancenorm import _InstanceNorm

from fedcore.tasks.errors import NotPrivateError
from fedcore.tasks.torch.ghost_clipping import MAX_POSITIONS, DenseGradients, Gradients, LayerCalls

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence

    from numpy.typing import NDArray

    from fedcore.tasks.private_steps import PrivateSteps

_VALUES_AT_ONCE = 2**24
"""Maximum number of gradient values and layer outputs of a microbatch: 64 MiB of float32."""
_RECORDS_AT_ONCE = 1024
_UNSUPPORTED = re.compile(r"\bvmap\b|[Bb]atching rule|functorch")
"""Matches the errors with which vmap refuses an operation, whatever the values are."""


def check_layers(module: nn.Module) -> None:
    """Reject layers that, in their current mode, would store information about the data without
    noise.

    Raises
    ------
    NotPrivateError
        There is such a layer.
    """
    for name, layer in module.named_modules():
        which = f"{name or 'the model'} ({type(layer).__name__})"
        if layer.training and (
            isinstance(layer, _BatchNorm)
            or (isinstance(layer, _InstanceNorm) and layer.track_running_stats)
        ):
            raise NotPrivateError(
                f"{which} computes statistics across records, which are not protected by noise; "
                "use GroupNorm, or freeze it"
            )
        if getattr(layer, "max_norm", None) is not None and isinstance(
            layer, (nn.Embedding, nn.EmbeddingBag)
        ):
            raise NotPrivateError(
                f"{which} rescales the rows that records use, which reveals them; remove max_norm"
            )
        if any(
            parameter.is_complex() and parameter.requires_grad
            for parameter in layer.parameters(recurse=False)
        ):
            raise NotPrivateError(
                f"{which} has complex parameters; store them as pairs of real numbers"
            )


class RecordGradients(nn.Module):
    """Computes a module's DP-SGD gradients.

    Parameters
    ----------
    module : nn.Module
    loss : callable (batch) -> scalar Tensor
        Applies the module to a batch, and returns its loss.
    load : callable (indices) -> batch
        Returns these records as a batch on the module's device.
    steps : PrivateSteps
    """

    def __init__(
        self,
        module: nn.Module,
        loss: Callable[[Any], Tensor],
        load: Callable[[Any], Any],
        steps: PrivateSteps,
    ) -> None:
        super().__init__()
        self.module = module
        self._loss = loss
        self._load = load
        self._steps = steps
        self._trainable = {
            name: parameter
            for name, parameter in self.named_parameters()
            if parameter.requires_grad
        }
        self._sizes = [parameter.numel() for parameter in self._trainable.values()]
        self._vectorized = False
        self._unsupported: set[Hashable] = set()
        """Shapes of records for which vmap refuses the model. Trying another such record would only
        take time."""
        # Terms that cancel within a gradient still cause rounding errors in the sum. If no record's
        # terms add up to more than r clipping norms, a matrix product over k terms at a time is off
        # by at most k * r * 2^-53 clipping norms for each unit of the batch. This r keeps the total
        # below the 2^-14 that `fedcore.privacy.noise` allows; a batch has more units with a
        # probability below 1e-25.
        units = 2 * steps.sampling_rate * steps.samples + 64
        self._max_cancellation = min(
            2.0**10, 2.0**39 / ((_RECORDS_AT_ONCE * MAX_POSITIONS + 1) * units)
        )

    def forward(self, batch: Any) -> Tensor:
        """Return the loss of a batch."""
        return self._loss(batch)

    def max_microbatch_size(self) -> int:
        """Return the maximum number of records per microbatch, determined by a trial run on the
        first record.
        """
        if any(
            parameter.element_size() < 4
            for parameter in self.parameters()
            if parameter.is_floating_point()
        ):
            return 1
        # Even if the trial fails: the first record must not choose the method for the others.
        self._vectorized = True
        found = self._try_together(np.zeros(1, np.int64), None)
        if found is None:
            return 1
        gradients, activations = found
        values = 1 + activations + sum(one.values for one in gradients.values())
        return max(
            1,
            min(
                int(2 * self._steps.sampling_rate * self._steps.samples),
                _RECORDS_AT_ONCE,
                _VALUES_AT_ONCE // values,
            ),
        )

    def set_gradients(self, parts: Iterable[tuple[NDArray[np.int64], Any]]) -> None:
        """Set the noisy gradient of each trainable parameter.

        ``parts`` are the microbatches of one batch: int64 indices of shape (n,), and the records,
        or None if they could not be loaded.
        """
        device = next(iter(self._trainable.values())).device
        # No float64.
        total = torch.zeros(
            sum(self._sizes) + 1,
            dtype=torch.float64,
            device="cpu" if device.type == "mps" else device,
        )
        sums = total[:-1].split_with_sizes(self._sizes)
        for indices, records in parts:
            (self._add if self._vectorized else self._add_alone)(sums, indices, records)
        dtype = (
            np.float32
            if all(parameter.dtype == torch.float32 for parameter in self._trainable.values())
            else np.float64
        )
        means = torch.from_numpy(
            self._steps.flat_noisy_mean(total.cpu().numpy(), dtype)
        ).split_with_sizes(self._sizes)
        for parameter, mean in zip(self._trainable.values(), means, strict=True):
            parameter.grad = mean.reshape(parameter.shape).to(parameter)

    def _add(self, sums: Sequence[Tensor], indices: NDArray[np.int64], records: Any) -> None:
        """Add the clipped gradients of a microbatch to ``sums``.

        Each record is treated as it would be in a microbatch of its own.
        """
        if len(indices) == 1 and records is not None and _shapes(records) in self._unsupported:
            self._add_alone(sums, indices, records)
            return
        found = self._try_together(indices, records)
        if found is not None:
            for single in self._add_clipped(sums, indices, found[0]).reshape(-1, 1):
                self._add_alone(sums, single, None)
        elif len(indices) > 1:
            for single in indices.reshape(-1, 1):
                self._add(sums, single, None)
        else:
            self._add_alone(sums, indices, None)

    def _add_alone(self, sums: Sequence[Tensor], index: NDArray[np.int64], record: Any) -> None:
        """Add the clipped gradient of one record without vmap, or skip the record if it raises an
        error.
        """
        try:
            gradients = self._alone(self._load(index) if record is None else record)
        except Exception as error:  # noqa: BLE001 - any error would tell the coordinator that the record exists
            self._steps.skip(int(index[0]), error)
        else:
            self._add_clipped(sums, index, gradients)

    def _try_together(
        self, indices: NDArray[np.int64], records: Any
    ) -> tuple[dict[int, Gradients], int] | None:
        """Return the result of `_together`, or None if it fails."""
        shapes = None
        try:
            records = self._load(indices) if records is None else records
            shapes = _shapes(records)
            return None if shapes in self._unsupported else self._together(records)
        except Exception as error:  # noqa: BLE001 - an error in the model or in a record resurfaces in `_add_alone`
            if shapes is not None and _UNSUPPORTED.search(str(error)):
                self._unsupported.add(shapes)
            return None

    def _add_clipped(
        self, sums: Sequence[Tensor], indices: NDArray[np.int64], gradients: dict[int, Gradients]
    ) -> NDArray[np.int64]:
        """Clip and add gradients.

        Return the records that were left out because their terms cancel too much.
        """
        squares = sums[0].new_zeros(2, len(indices))
        for one in gradients.values():
            own, uncancelled = one.squares()
            squares[0] += own
            squares[1] += uncancelled
        norms, terms = squares.sqrt().cpu().numpy()
        left = terms / self._max_cancellation > np.maximum(norms, self._steps.clip)
        factors = np.zeros(len(indices))
        factors[~left] = self._steps.clip_factors(norms[~left], indices[~left])
        on_device = torch.from_numpy(factors).to(sums[0].device)
        kept = slice(None) if factors.all() else on_device > 0  # 0 times NaN would reveal a record
        for index, one in gradients.items():
            one.add_to(sums[index], on_device, kept)
        return indices.compress(left)

    def _alone(self, record: Any) -> dict[int, Gradients]:
        """Return the gradients of one record, by the position of the parameter."""
        found: Iterable[Tensor | None] = torch.autograd.grad(
            self._loss(record), list(self._trainable.values()), allow_unused=True
        )
        return {
            index: DenseGradients(one.to_dense().unsqueeze(0))
            for index, one in enumerate(found)
            if one is not None
        }

    def _together(self, records: Any) -> tuple[dict[int, Gradients], int]:
        """Return the gradients of several records by the position of the parameter, and the number
        of layer outputs of each record.
        """
        values = [parameter.detach() for parameter in self._trainable.values()]
        calls = LayerCalls(values)

        def of_record(record: Any) -> Any:
            def differentiate(parameters: list[Tensor], zero: Tensor) -> Any:
                named = dict(zip(self._trainable, parameters, strict=True))
                return zero, calls.differentiate(
                    lambda: torch.func.functional_call(self, named, (_as_batch(record),)),
                    parameters,
                    zero,
                )

            # The transform only provides autograd under vmap. Unlike `torch.func.grad`, this way
            # does not fill unused gradients with zeros.
            return torch.func.vjp(differentiate, values, values[0].new_zeros(()), has_aux=True)[-1]

        with torch.no_grad(), _without_vmap_fallback():
            return dict(
                calls.gradients(torch.func.vmap(of_record, randomness="different")(records))
            ), calls.activations


@contextmanager
def _without_vmap_fallback() -> Iterator[None]:
    """Make vmap raise an error where it would loop by itself, as it does for an LSTM.

    Our own loop is faster.
    """
    enable = torch._C._functorch._set_vmap_fallback_enabled  # type: ignore[attr-defined]  # noqa: SLF001 - there is no public way
    enable(False)
    try:
        yield
    finally:
        enable(True)


def _shapes(records: Any) -> Hashable:
    """Return all that a model can branch on under vmap: the structure of a record, and the shapes
    and dtypes of its tensors.
    """
    if isinstance(records, Tensor):
        return records.shape[1:], records.dtype
    if isinstance(records, Mapping):
        return tuple((name, _shapes(part)) for name, part in records.items())
    return (
        tuple(map(_shapes, records))
        if isinstance(records, (tuple, list))
        else type(records).__name__
    )


def _as_batch(record: Any) -> Any:
    if isinstance(record, Tensor):
        return record.unsqueeze(0)
    return (
        {name: _as_batch(part) for name, part in record.items()}
        if isinstance(record, Mapping)
        else [_as_batch(part) for part in record]
    )
