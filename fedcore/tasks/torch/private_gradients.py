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
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.nn.modules.instancenorm import _InstanceNorm

from fedcore.tasks.errors import NotPrivateError
from fedcore.tasks.torch.devices import float64_device, map_tensors
from fedcore.tasks.torch.ghost_clipping import MAX_POSITIONS, DenseGradients, Gradients, LayerCalls

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence

    from numpy.typing import NDArray

    from fedcore.tasks.private_steps import PrivateSteps

_VALUES_AT_ONCE = 2**24
"""Maximum number of gradient values and layer outputs of a microbatch: 64 MiB of float32."""
_RECORDS_AT_ONCE = 1024
_OUT_OF_MEMORY = (
    "the device has too little memory for a single record. Failing would reveal that record, so "
    "it is left out, and the model learns less from large records; free some memory, shorten the "
    "records, or train fewer parameters"
)


class _MicrobatchGradients(NamedTuple):
    by_parameter: dict[int, Gradients]
    """The gradients of all records, by the position of the parameter."""
    activation_count: int
    """Number of layer outputs of each record."""


def check_layers(module: nn.Module) -> None:
    """Reject layers that, in their current mode, would learn from the data without noise.

    Raises
    ------
    NotPrivateError
        There is such a layer.
    """
    for name, layer in module.named_modules():
        label = f"{name or 'the model'} ({type(layer).__name__})"
        tracks_instances = isinstance(layer, _InstanceNorm) and layer.track_running_stats
        if layer.training and (isinstance(layer, _BatchNorm) or tracks_instances):
            raise NotPrivateError(
                f"{label} computes statistics across records, which are not protected by noise; "
                "use GroupNorm, or freeze it"
            )
        if isinstance(layer, (nn.Embedding, nn.EmbeddingBag)) and layer.max_norm is not None:
            raise NotPrivateError(
                f"{label} rescales the rows that records use, which reveals them; remove max_norm"
            )
        # Clipping and noise would ignore the imaginary parts.
        parameters = layer.parameters(recurse=False)
        if any(parameter.is_complex() and parameter.requires_grad for parameter in parameters):
            raise NotPrivateError(
                f"{label} has complex parameters; store them as pairs of real numbers"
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
        """Collect the trainable parameters. vmap stays off until `plan_microbatches` is called."""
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
        self._uses_vmap = False
        self._refused_shapes: set[Hashable] = set()
        """Shapes of records for which vmap refuses the model. Trying another such record would only
        take time."""
        self._max_cancellation = _max_cancellation(steps)

    def forward(self, batch: Any) -> Tensor:
        """Return the loss of a batch."""
        return self._loss(batch)

    def plan_microbatches(self) -> int:
        """Turn on vmap if the model allows it, and return the maximum records per microbatch.

        A trial run on the first record shows how much memory a record needs.
        """
        # In half precision, a record's rounding errors would depend too much on the other records.
        floats = [parameter for parameter in self.parameters() if parameter.is_floating_point()]
        has_half_precision = any(parameter.element_size() < 4 for parameter in floats)
        if has_half_precision:
            return 1

        # Turn vmap on even if the trial below fails, because the first record must not decide how
        # the other records are treated.
        self._uses_vmap = True
        first_index = np.array([0], np.int64)
        trial = self._try_vmap(first_index)
        if trial is None:
            return 1
        gradient_values = sum(gradients.stored_values for gradients in trial.by_parameter.values())
        # The added 1 prevents a division by zero below.
        values_per_record = 1 + trial.activation_count + gradient_values
        twice_expected_batch = int(2 * self._steps.sampling_rate * self._steps.samples)
        size = min(twice_expected_batch, _RECORDS_AT_ONCE, _VALUES_AT_ONCE // values_per_record)
        return max(1, size)

    def set_gradients(self, microbatches: Iterable[tuple[NDArray[np.int64], Any]]) -> None:
        """Set the noisy gradient of each trainable parameter, from the microbatches of one batch.

        Each microbatch has int64 indices of shape (n,), and the records, or None if they could not
        be loaded.
        """
        parameters = list(self._trainable.values())
        device = float64_device(parameters[0].device)
        # The host draws the noise while an accelerator computes. Without one, it has no idle time.
        if not parameters[0].is_cpu:
            self._steps.prepare_noise(sum(self._sizes))

        # 1. Add the clipped gradients to one vector. `sums` are its parts, one for each parameter,
        # and `flat_noisy_mean` needs a spare value at the end.
        total = torch.zeros(sum(self._sizes) + 1, dtype=torch.float64, device=device)
        sums = total[:-1].split_with_sizes(self._sizes)
        add = self._add_with_vmap if self._uses_vmap else self._add_without_vmap
        for indices, records in microbatches:
            add(sums, indices, records)

        # 2. Add the noise, and hand each parameter its part.
        all_float32 = all(parameter.dtype == torch.float32 for parameter in parameters)
        dtype = np.float32 if all_float32 else np.float64
        noisy_mean = torch.from_numpy(self._steps.flat_noisy_mean(total.cpu().numpy(), dtype))
        means = noisy_mean.to(device).split_with_sizes(self._sizes)
        for parameter, mean in zip(parameters, means, strict=True):
            parameter.grad = mean.reshape(parameter.shape).to(parameter)

    def _add_with_vmap(
        self, sums: Sequence[Tensor], indices: NDArray[np.int64], records: Any = None
    ) -> None:
        """Add the clipped gradients of a microbatch to ``sums``; load ``records`` if they are None.

        Each record is treated as it would be in a microbatch of its own.
        """
        # Save the time of an attempt that is known to fail.
        if len(indices) == 1 and records is not None and _shapes(records) in self._refused_shapes:
            self._add_without_vmap(sums, indices, records)
            return

        gradients = self._try_vmap(indices, records)
        if gradients is not None:
            # Add the gradients. Records whose terms cancel too much are left out and returned, and
            # are then computed one by one.
            too_inexact = self._add_clipped(sums, indices, gradients.by_parameter)
            for batch_of_one in too_inexact.reshape(-1, 1):
                self._add_without_vmap(sums, batch_of_one)
        elif len(indices) > 1:
            # One record may have caused the failure, which must not affect the others.
            for batch_of_one in indices.reshape(-1, 1):
                self._add_with_vmap(sums, batch_of_one)
        else:
            self._add_without_vmap(sums, indices)

    def _add_without_vmap(
        self, sums: Sequence[Tensor], index: NDArray[np.int64], record: Any = None
    ) -> None:
        """Add the clipped gradient of one record, or skip the record if it raises an error.

        ``index`` has the shape (1,). The record is loaded unless it is given.
        """
        try:
            if record is None:
                record = self._load(index)
            gradients = self._differentiate_record(record)
        except torch.OutOfMemoryError:
            # A new error, because the traceback of this one would hold on to the memory.
            self._steps.skip(int(index[0]), MemoryError(_OUT_OF_MEMORY))
        except Exception as error:  # noqa: BLE001 - any error would tell the coordinator that the record exists
            self._steps.skip(int(index[0]), error)
        else:
            self._add_clipped(sums, index, gradients)

    def _try_vmap(
        self, indices: NDArray[np.int64], records: Any = None
    ) -> _MicrobatchGradients | None:
        """Return the gradients of a microbatch, or None if loading it or vmap fails.

        The records are loaded unless they are given. If vmap refuses the model, their shapes are
        noted, and not tried again.
        """
        shapes = None
        try:
            if records is None:
                records = self._load(indices)
            shapes = _shapes(records)
            if shapes in self._refused_shapes:
                return None
            return self._differentiate_with_vmap(records)
        except Exception as error:  # noqa: BLE001 - an error in the model or in a record resurfaces in `_add_without_vmap`
            if shapes is not None and _is_refusal_of_vmap(error):
                self._refused_shapes.add(shapes)
            return None

    def _add_clipped(
        self, sums: Sequence[Tensor], indices: NDArray[np.int64], gradients: dict[int, Gradients]
    ) -> NDArray[np.int64]:
        """Clip and add gradients.

        Return the records that were left out because their terms cancel too much.
        """
        # 1. Compute each record's squared norm across all parameters (row 0), and what it would be
        # if no terms cancelled (row 1).
        squares = sums[0].new_zeros(2, len(indices))
        for parameter_gradients in gradients.values():
            actual, uncancelled = parameter_gradients.squared_norms()
            squares[0] += actual
            squares[1] += uncancelled
        norms, uncancelled_norms = squares.sqrt().cpu().numpy()

        # 2. Compute the factors that clip the gradients. If a record's terms are far larger than
        # their sum, its rounding errors could exceed what the noise allows for, so it gets the
        # factor 0. After clipping, its terms add up to uncancelled_norm / max(norm, clip) clipping
        # norms, and `_max_cancellation` is the limit of that ratio.
        norms_or_clip = np.maximum(norms, self._steps.clip)
        too_inexact = uncancelled_norms / self._max_cancellation > norms_or_clip
        usable = ~too_inexact
        factors = np.zeros(len(indices))
        factors[usable] = self._steps.clip_factors(norms[usable], indices[usable])

        # 3. Add only the records with a positive factor, because 0 times NaN would reveal a record.
        # If these are all records, a slice selects them without a copy. A mask would make the host
        # wait for the device at each use.
        device_factors = torch.from_numpy(factors).to(sums[0].device)
        included: Tensor | slice = slice(None)
        if not factors.all():
            included = torch.from_numpy(np.flatnonzero(factors)).to(sums[0].device)
        for position, parameter_gradients in gradients.items():
            parameter_gradients.add_to(sums[position], device_factors, included)
        return indices.compress(too_inexact)

    def _differentiate_record(self, record: Any) -> dict[int, Gradients]:
        """Return the gradients of one record, by the position of the parameter."""
        gradients: Iterable[Tensor | None] = torch.autograd.grad(
            self._loss(record), list(self._trainable.values()), allow_unused=True
        )
        return {
            position: DenseGradients(gradient.to_dense().unsqueeze(0))
            for position, gradient in enumerate(gradients)
            if gradient is not None
        }

    def _differentiate_with_vmap(self, records: Any) -> _MicrobatchGradients:
        """Return the gradients of several records, each computed as a batch of one.

        ``vmap`` keeps the records apart, ``vjp`` provides autograd within it, and `LayerCalls` runs
        the forward and the backward pass within that.
        """
        detached = [parameter.detach() for parameter in self._trainable.values()]
        calls = LayerCalls(detached)

        def differentiate(record: Any, parameters: list[Tensor], zero: Tensor) -> Any:
            """Return a dummy output for ``vjp``, and the record's gradients."""
            by_name = dict(zip(self._trainable, parameters, strict=True))

            def loss() -> Any:
                return torch.func.functional_call(self, by_name, (_as_batch(record),))

            return zero, calls.differentiate(loss, parameters, zero)

        def gradients_of_record(record: Any) -> Any:
            # `vjp` serves only to provide autograd under vmap: its output is a dummy, and the
            # gradients are its auxiliary result. Unlike `torch.func.grad`, this way does not fill
            # unused gradients with zeros.
            zero = detached[0].new_zeros(())
            *_, gradients = torch.func.vjp(
                partial(differentiate, record), detached, zero, has_aux=True
            )
            return gradients

        with torch.no_grad(), _without_vmap_fallback():
            raw = torch.func.vmap(gradients_of_record, randomness="different")(records)
            return _MicrobatchGradients(dict(calls.gradients(raw)), calls.activation_count)


def _max_cancellation(steps: PrivateSteps) -> float:
    """Return how many clipping norms the terms of one record's gradient may add up to.

    Terms that cancel within a gradient still cause rounding errors in the sum. If no record's terms
    add up to more than r clipping norms, a matrix product over k terms at a time is off by at most
    k * r * 2^-53 clipping norms for each unit of the batch. The result is an r that keeps the total
    below the 2^-14 that `fedcore.privacy.noise` allows.
    """
    terms_at_once = _RECORDS_AT_ONCE * MAX_POSITIONS + 1
    # A batch has more units than this with a probability below 1e-25.
    max_units = 2 * steps.sampling_rate * steps.samples + 64
    return min(2.0**10, 2.0 ** (53 - 14) / (terms_at_once * max_units))


def _is_refusal_of_vmap(error: Exception) -> bool:
    """Return whether vmap has refused an operation, as it would whatever the values are."""
    # PyTorch has no class for these errors, so only their text tells.
    return re.search(r"\bvmap\b|[Bb]atching rule|functorch", str(error)) is not None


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
    """Return the structure of a batch's records, with the shapes and dtypes of their tensors.

    That is all that a model can branch on under vmap.
    """
    if isinstance(records, Tensor):
        return records.shape[1:], records.dtype
    if isinstance(records, Mapping):
        return tuple((name, _shapes(part)) for name, part in records.items())
    if isinstance(records, (tuple, list)):
        return tuple(_shapes(part) for part in records)
    return type(records).__name__


def _as_batch(record: Any) -> Any:
    """Turn a record into a batch of one."""
    return map_tensors(lambda tensor: tensor.unsqueeze(0), record)
