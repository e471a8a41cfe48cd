"""Per-sample gradients that are never stored as such: ghost clipping with book-keeping.

A record's gradient of a linear layer's weight is a sum of outer products, of the layer's inputs and
the gradients of its outputs. Both its norm and the clipped sum over records follow from these
factors, after a single backward pass. A convolution is a linear layer on patches, and the gradient
of an embedding has only the rows that the record uses.

`LayerCalls` intercepts functions, not modules, so it does not matter which module owns a weight, or
what its class and its hooks do. It cuts only the calls that it understands out of the graph. Every
other use of a weight still gets its gradient from autograd.

To *intercept* a call is to run it with its weight detached, and to record those two factors. A call
has one outer product for each of its *positions*, such as the tokens of a text or the patches of an
image. The position of a parameter, in contrast, is its index in the list of trainable parameters.

References
----------
Li, Tramer, Liang and Hashimoto, Large Language Models Can Be Strong Differentially Private
Learners, ICLR 2022, arXiv:2110.05679.

Bu, Wang, Zha and Karypis, Differentially Private Optimization on Large Model at Small Cost, ICML
2023, arXiv:2210.00038.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch import Tensor
from torch.autograd import forward_ad
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from fedcore.tasks.torch.devices import float64_device
from fedcore.tasks.torch.indexing import CHECKED_INDEXING

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

MAX_POSITIONS = 64
"""Maximum number of outer products for one record and weight. With more tokens or pixels, the
gradient itself is cheaper."""
_CPU_BLOCK_VALUES = 2**17
"""A block of this many float64 values fits into the processor's cache."""
_GPU_BLOCK_VALUES = 2**22
_MIN_NORM = 1e-140
"""A floor that covers the values whose squares underflow."""
_EPSILON = 2.0**-52
"""A bound on the relative error of one rounding to float64."""
_CONVOLUTION = ("input", "weight", "bias", "stride", "padding", "dilation", "groups")
_LAYER_ARGUMENT_NAMES: dict[Any, tuple[str, ...]] = {
    functional.linear: ("input", "weight", "bias"),
    functional.embedding: (
        "input",
        "weight",
        "padding_idx",
        "max_norm",
        "norm_type",
        "scale_grad_by_freq",
        "sparse",
    ),
    functional.conv1d: _CONVOLUTION,
    functional.conv2d: _CONVOLUTION,
    functional.conv3d: _CONVOLUTION,
}
"""The functions that can be intercepted, with the names of their arguments."""


class DenseGradients:
    """The gradients of n records for one parameter, given as a tensor of shape (n, ...).

    Only a block of columns at a time becomes float64.
    """

    def __init__(self, gradients: Tensor) -> None:
        records = len(gradients)
        self._rows = _where_float64_works(gradients).reshape(records, -1)
        block_values = _CPU_BLOCK_VALUES if self._rows.is_cpu else _GPU_BLOCK_VALUES
        width = max(1, block_values // records)
        columns = max(1, self._rows.shape[1])  # an empty parameter still gets one block
        self._blocks = [slice(start, start + width) for start in range(0, columns, width)]
        self.stored_values = self._rows.numel()

    def dense(self) -> Tensor:
        """Return the gradients, of shape (n, size of the parameter) and with its dtype."""
        return self._rows

    def squared_norms(self) -> tuple[Tensor, Tensor | float]:
        """Return the squared norms as float64 of shape (n,), and 0 because no terms cancel."""
        norms = [
            torch.linalg.vector_norm(self._rows[:, block].double(), dim=1) for block in self._blocks
        ]
        return torch.stack(norms).square().sum(0), 0.0

    def add_to(self, total: Tensor, factors: Tensor, included: Tensor | slice) -> None:
        """Add the gradients of the ``included`` records, times their factors, to ``total``.

        Both are float64 vectors: ``factors`` of length n, and ``total`` of the parameter's size.
        """
        for block in self._blocks:
            total[block].addmv_(self._rows[included, block].double().T, factors[included])


class OuterProducts:
    """The gradients of n records for a matrix of shape (p, d): ``outputs[i].T @ inputs[i]``.

    ``outputs`` has the shape (n, t, p) and the dtype of the matrix, and ``inputs`` is float64 of
    shape (n, t, d).
    """

    def __init__(self, inputs: Tensor, outputs: Tensor) -> None:
        self._dtype = outputs.dtype
        self._inputs = inputs
        self._outputs = _where_float64_works(outputs).double()
        self.stored_values = 2 * (inputs.numel() + outputs.numel())

    def dense(self) -> Tensor:
        """Return the gradients, of shape (n, p * d) and with the parameter's dtype."""
        return (self._outputs.to(self._dtype).mT @ self._inputs.to(self._dtype)).flatten(1)

    def squared_norms(self) -> tuple[Tensor, Tensor | float]:
        """Return upper bounds on the squared norms, and what they would be if no terms cancelled.

        Both are float64 of shape (n,).
        """
        # The norm of an outer product is the product of the norms of its factors. These norms have
        # the shape (n, t). If nothing cancels, the norms of a record's t outer products add up.
        input_norms = torch.linalg.vector_norm(self._inputs, dim=2).clamp_min(_MIN_NORM)
        output_norms = torch.linalg.vector_norm(self._outputs, dim=2).clamp_min(_MIN_NORM)
        uncancelled = (input_norms * output_norms).sum(1).square()
        positions = self._inputs.shape[1]
        if positions == 1:
            return uncancelled, uncancelled

        # The squared norm of a sum of outer products is the inner product of two Gram matrices.
        # Each has the shape (n, t, t).
        input_gram = self._inputs @ self._inputs.mT
        output_gram = self._outputs @ self._outputs.mT
        squares = (input_gram * output_gram).sum((1, 2))

        # Add a bound on the rounding error, so that the norm is never too low. ``roundings`` bounds
        # the operations that a term passes through, and the absolute values of all terms add up to
        # at most `uncancelled`.
        roundings = self._inputs.shape[2] + self._outputs.shape[2] + positions**2
        return squares + roundings * _EPSILON * uncancelled, uncancelled

    def add_to(self, total: Tensor, factors: Tensor, included: Tensor | slice) -> None:
        """Add the gradients of the ``included`` records, times their factors, to ``total``.

        Both are float64: ``factors`` of shape (n,), and ``total`` of shape (p * d,).
        """
        inputs = self._inputs[included].flatten(0, 1)
        outputs = (self._outputs[included] * factors[included, None, None]).flatten(0, 1)
        matrix = total.view(outputs.shape[1], inputs.shape[1])
        positions = self._inputs.shape[1]
        if positions == 1:
            matrix.addmm_(outputs.T, inputs)
        else:  # round the total once, and not for every position
            matrix += outputs.T @ inputs


class SparseRows:
    """The gradients of n records for an embedding, as only the rows that each record uses.

    ``outputs`` has the shape (n, t, p), and belongs to the rows ``ids`` of shape (n, t).
    """

    def __init__(self, ids: Tensor, outputs: Tensor, rows: int) -> None:
        """Add up each record's output gradients by the row of the embedding that they belong to."""
        self._table_shape = (rows, outputs.shape[2])
        self._dtype = outputs.dtype
        ids = _where_float64_works(ids).contiguous()
        outputs = _where_float64_works(outputs).double()

        # A record may use a row at several positions. Add up their gradients at the row's first
        # place among the sorted ids, and leave zeros at its other places. `torch.unique` would
        # make the host wait for the size of its result.
        self._sorted_ids, _ = ids.sort(dim=1)
        first_places = torch.searchsorted(self._sorted_ids, ids)
        self._gradients = outputs.new_zeros(outputs.shape)
        self._gradients.scatter_add_(1, first_places[..., None].expand_as(outputs), outputs)
        self.stored_values = 2 * outputs.numel()  # a float64 takes the memory of two float32

    def dense(self) -> Tensor:
        """Return the gradients, of shape (n, rows * p) and with the parameter's dtype."""
        gradients = self._gradients.to(self._dtype)
        tables = gradients.new_zeros((len(gradients), *self._table_shape))
        tables.scatter_add_(1, self._sorted_ids[..., None].expand_as(gradients), gradients)
        return tables.flatten(1)

    def squared_norms(self) -> tuple[Tensor, Tensor | float]:
        """Return the squared norms as float64 of shape (n,), and 0 because no terms cancel."""
        return self._gradients.square().sum((1, 2)), 0.0

    def add_to(self, total: Tensor, factors: Tensor, included: Tensor | slice) -> None:
        """Add the gradients of the ``included`` records, times their factors, to ``total``.

        Both are float64: ``factors`` of shape (n,), and ``total`` of shape (rows * p,).
        """
        scaled = self._gradients[included] * factors[included, None, None]
        rows = self._sorted_ids[included]
        total.view(self._table_shape).index_add_(0, rows.flatten(), scaled.flatten(0, 1))


Gradients = DenseGradients | OuterProducts | SparseRows


class RawGradients(NamedTuple):
    """What a backward pass yields: for one record, or after ``vmap`` with the records first."""

    calls: dict[int, tuple[Tensor, Tensor]]
    """The input of each intercepted call and the gradient of its output, by the call's number."""
    others: dict[int, Tensor]
    """The gradients from all other uses of a parameter, by its position."""


@dataclass(frozen=True, slots=True)
class _Call:
    """An intercepted call of a layer's function."""

    weight_position: int
    """The position of its weight among the parameters."""
    function: Any
    options: dict[str, Any]
    """Its arguments other than the input and the weight."""


class _Window(NamedTuple):
    """How the kernel of a convolution moves along one axis."""

    span: int
    """The distance that the kernel covers, including the gaps of a dilation."""
    stride: int
    padding: int
    dilation: int


class LayerCalls(TorchFunctionMode):
    """Collects the gradients of one microbatch.

    `differentiate` runs under ``vmap``, which keeps the records apart.
    """

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        super().__init__()
        self._shapes = [parameter.shape for parameter in parameters]
        self._parameter_positions: dict[int, int] = {}
        """The positions of the parameters whose calls may be intercepted, by their ids."""
        self._needs_full_graph = False
        self._forget_calls()

    def _forget_calls(self) -> None:
        self._calls: list[_Call] = []
        self._inputs: list[Tensor] = []
        self._probes: list[Tensor] = []
        """The zeros that were added to each call's output, and so have that output's gradient."""
        self.activation_count = 0
        """Number of values that linear, convolutional and embedding layers put out per record."""

    def differentiate(
        self, compute_loss: Callable[[], Tensor], parameters: Sequence[Tensor], zero: Tensor
    ) -> RawGradients:
        """Run the forward and the backward pass of one record.

        ``parameters`` have the shapes of the module's, and ``zero`` is the scalar 0 from which the
        probes below are made. Both must require gradients.
        """
        self._parameter_positions = {
            id(parameter): index for index, parameter in enumerate(parameters)
        }
        self._probe_zero = zero
        self._own_transform_level = _transform_level()
        # Within this block, PyTorch sends every call to `__torch_function__`.
        with self:
            loss = compute_loss()
            if self._needs_full_graph:
                # Run the model again, and intercept nothing.
                self._parameter_positions = {}
                self._forget_calls()
                loss = compute_loss()
        if loss.dim():
            raise ValueError(f"the loss must be a scalar, but has the shape {list(loss.shape)}")

        # Differentiate by the parameters, for their uses that were not intercepted, and by the
        # probes: zeros that were added to each intercepted output, and so have its gradient. What
        # the loss does not depend on gets None.
        gradients: Sequence[Tensor | None] = torch.autograd.grad(
            loss, [*parameters, *self._probes], allow_unused=True
        )
        raw = RawGradients(calls={}, others={})
        for position, gradient in enumerate(gradients[: len(parameters)]):
            if gradient is not None:
                raw.others[position] = gradient
        for number, gradient in enumerate(gradients[len(parameters) :]):
            if gradient is not None:
                raw.calls[number] = (self._inputs[number], gradient)

        # These tensors must not outlive the transform.
        self._inputs = []
        self._probes = []
        return raw

    def gradients(self, raw: RawGradients) -> Iterator[tuple[int, Gradients]]:
        """Yield the position and the gradients of each parameter that the records have used."""
        # Group the intercepted calls by their weight.
        products: dict[int, list[tuple[Tensor, Tensor]]] = {}
        lookups: dict[int, list[tuple[Tensor, Tensor]]] = {}
        for number, (inputs, outputs) in raw.calls.items():
            call = self._calls[number]
            shape = self._shapes[call.weight_position]
            if call.function is functional.embedding:
                factors = _lookup_factors(call, shape, inputs, outputs)
                lookups.setdefault(call.weight_position, []).append(factors)
            else:
                factors = _product_factors(call, shape, inputs, outputs)
                products.setdefault(call.weight_position, []).append(factors)

        # Combine all uses of each parameter: ordinary ones, embedding lookups, and linear or
        # convolutional layers.
        for position, shape in enumerate(self._shapes):
            parts: list[Gradients] = []
            if position in raw.others:
                parts.append(DenseGradients(raw.others[position]))
            if position in lookups:
                ids, outputs = _join_calls(lookups[position])
                parts.append(SparseRows(ids, outputs, rows=shape[0]))
            if position in products:
                inputs, outputs = _join_calls(products[position])
                parts.append(_product_gradients(inputs, outputs, shape))
            if parts:
                yield position, _add_parts(parts)

    def __torch_function__(
        self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        """Call a function of PyTorch for the model, and intercept it if it is that of a layer.

        PyTorch sends every call of the forward pass here. This also counts the layers' outputs in
        ``activation_count``, and notes when `differentiate` must run the model again without
        intercepting.
        """
        kwargs = kwargs or {}
        # Under vmap, an index that is out of range could select another record's row. So indexing
        # functions are replaced with versions that raise an error; others stay as they are.
        checked_func = CHECKED_INDEXING.get(func, func)
        # Any function but a linear, convolutional or embedding layer is simply called.
        if func not in _LAYER_ARGUMENT_NAMES:
            # If the model computes a derivative itself, or puts a hook on a weight, it needs the
            # complete autograd graph, from which intercepted weights are missing.
            hooks_weight = func is Tensor.register_hook and id(args[0]) in self._parameter_positions
            if func is torch.autograd.grad or hooks_weight:
                self._needs_full_graph = True
            return checked_func(*args, **kwargs)

        # Collect the layer's arguments by name, and separate the input and the weight from the
        # other options.
        options = dict(zip(_LAYER_ARGUMENT_NAMES[func], args, strict=False)) | kwargs
        inputs = options.pop("input")
        weight = options.pop("weight")
        if self._can_intercept(func, inputs, weight, options):
            output = self._intercept(func, inputs, weight, options)
        else:
            output = checked_func(*args, **kwargs)
        self.activation_count += output.numel()
        return output

    def _intercept(
        self, function: Any, inputs: Tensor, weight: Tensor, options: dict[str, Any]
    ) -> Tensor:
        """Call a layer with its weight detached, and record the factors of its gradient."""
        # All records share this weight, so an index cannot reach another record's rows.
        output: Tensor = function(inputs, weight.detach(), **options)
        self._calls.append(_Call(self._parameter_positions[id(weight)], function, options))

        # Copy the input, because the model may overwrite it.
        dtype = inputs.dtype if function is functional.embedding else torch.float64
        self._inputs.append(_where_float64_works(inputs.detach()).to(dtype, copy=True))

        # Adding zeros changes nothing, and their gradient is that of the output.
        probe = self._probe_zero.to(output).expand(output.shape)
        self._probes.append(probe)
        return output + probe

    def _can_intercept(
        self, function: Any, inputs: Tensor, weight: Tensor, options: dict[str, Any]
    ) -> bool:
        """Return whether to intercept a call.

        That depends on shapes and options, and never on values.
        """
        # The weight must be a trainable matrix itself, not something computed from one.
        if id(weight) not in self._parameter_positions or weight.dim() < 2:
            return False
        if weight.numel() == 0 or inputs.numel() == 0:
            return False
        if not self._is_plain_autograd(weight.device):
            return False

        # An embedding is intercepted unless an option changes its weight or scales its gradient.
        if function is functional.embedding:
            return options.get("max_norm") is None and not options.get("scale_grad_by_freq")
        if not _is_plain_tensor(inputs):
            return False
        if function is functional.linear:
            positions = inputs.numel() // weight.shape[1]
            return _are_factors_cheaper(positions, weight.shape)

        # `_to_patches` handles neither groups nor a padding such as "same".
        if options.get("groups", 1) != 1 or isinstance(options.get("padding"), str):
            return False
        positions = _count_patches(inputs.shape, _windows(weight.shape, options))
        return _are_factors_cheaper(positions, weight.shape)

    def _is_plain_autograd(self, device: torch.device) -> bool:
        """Return False within ``no_grad``, autocast, or a transform of the model's own."""
        return (
            torch.is_grad_enabled()
            and not torch.is_autocast_enabled(device.type)
            and _transform_level() == self._own_transform_level
        )


def _is_plain_tensor(tensor: Tensor) -> bool:
    """Return False for a subclass, a sparse tensor, or one with a forward-mode derivative."""
    tangent = forward_ad.unpack_dual(tensor).tangent  # type: ignore[no-untyped-call]
    return type(tensor) is Tensor and tensor.layout == torch.strided and tangent is None


def _are_factors_cheaper(positions: int, shape: torch.Size) -> bool:
    """Return whether this many outer products are cheaper than the gradient of a weight."""
    values_per_position = shape[0] + shape[1:].numel()
    return positions <= MAX_POSITIONS and positions * values_per_position <= shape.numel()


def _windows(shape: torch.Size, options: dict[str, Any]) -> list[_Window]:
    """Return the window along each spatial axis of a convolution whose weight has this shape."""
    kernel = shape[2:]

    def per_axis(name: str, default: int) -> list[int]:
        option = options.get(name, default)
        values = list(option) if isinstance(option, (tuple, list)) else [option]
        # A single value applies to all axes.
        return values * len(kernel) if len(values) == 1 else values

    axes = zip(
        kernel, per_axis("stride", 1), per_axis("padding", 0), per_axis("dilation", 1), strict=True
    )
    return [
        _Window((size - 1) * dilation + 1, stride, padding, dilation)
        for size, stride, padding, dilation in axes
    ]


def _count_patches(input_shape: torch.Size, windows: Sequence[_Window]) -> int:
    """Return the positions of a convolution's kernel in an input (..., channels, *spatial)."""
    spatial_axes = len(windows)
    patches = math.prod(input_shape[: -spatial_axes - 1])
    for size, window in zip(input_shape[-spatial_axes:], windows, strict=True):
        patches *= (size + 2 * window.padding - window.span) // window.stride + 1
    return patches


def _to_patches(images: Tensor, windows: Sequence[_Window]) -> Tensor:
    """Cut images of shape (n, channels, *spatial) into (n, *positions, channels, *kernel)."""
    # PyTorch takes the padding before and after each axis, starting with the last axis.
    padding: list[int] = []
    for window in reversed(windows):
        padding += [window.padding, window.padding]
    patches = functional.pad(images, padding)

    # Each `unfold` turns a spatial axis into positions, and appends an axis of the kernel.
    for axis, window in enumerate(windows, start=2):
        patches = patches.unfold(axis, window.span, window.stride)[..., :: window.dilation]
    return patches.movedim(1, len(windows) + 1)


def _lookup_factors(
    call: _Call, shape: torch.Size, ids: Tensor, outputs: Tensor
) -> tuple[Tensor, Tensor]:
    """Return an embedding's ids as (records, positions), and their output gradients as rows."""
    records = len(ids)
    rows, width = shape
    ids = ids.reshape(records, -1).long()
    outputs = outputs.reshape(records, -1, width)
    # The row of the padding gets no gradient.
    padding_index = call.options.get("padding_idx")
    if padding_index is not None:
        is_padding = ids == padding_index % rows
        outputs = outputs.masked_fill(is_padding[..., None], 0)
    return ids, outputs


def _product_factors(
    call: _Call, shape: torch.Size, inputs: Tensor, outputs: Tensor
) -> tuple[Tensor, Tensor]:
    """Return a layer's inputs and output gradients, each as (records, positions, features)."""
    records = len(inputs)
    # A convolution is a linear layer on patches.
    if call.function is not functional.linear:
        windows = _windows(shape, call.options)
        image_axes = len(windows) + 1  # the channels and the spatial axes
        images = inputs.reshape(-1, *inputs.shape[-image_axes:])
        inputs = _to_patches(images, windows)
        outputs = outputs.reshape(-1, *outputs.shape[-image_axes:]).movedim(1, -1)
    return inputs.reshape(records, -1, shape[1:].numel()), outputs.reshape(records, -1, shape[0])


def _join_calls(factors: list[tuple[Tensor, Tensor]]) -> tuple[Tensor, Tensor]:
    """Treat several calls with one weight as one call with more positions."""
    if len(factors) == 1:
        return factors[0]
    inputs, outputs = zip(*factors, strict=True)
    return torch.cat(inputs, dim=1), torch.cat(outputs, dim=1)


def _product_gradients(inputs: Tensor, outputs: Tensor, shape: torch.Size) -> Gradients:
    """Keep the factors of a weight's gradients, unless all its calls together make too many."""
    products = OuterProducts(inputs, outputs)
    if _are_factors_cheaper(inputs.shape[1], shape):
        return products
    return DenseGradients(products.dense())


def _add_parts(parts: Sequence[Gradients]) -> Gradients:
    """Add the gradients from different kinds of use of one parameter, such as a tied embedding."""
    if len(parts) == 1:
        return parts[0]
    # The norm of a sum does not follow from the norms of its parts, so compute the sum itself.
    total = parts[0].dense()
    for part in parts[1:]:
        total = total + part.dense()
    return DenseGradients(total)


def _transform_level() -> int | None:
    """Return how deeply the transforms of `torch.func` are nested. A model may use its own."""
    return torch._C._functorch.maybe_current_level()  # noqa: SLF001 - there is no public way


def _where_float64_works(tensor: Tensor) -> Tensor:
    """Move a tensor to the CPU if its device has no float64."""
    return tensor if tensor.is_cpu else tensor.to(float64_device(tensor.device))
