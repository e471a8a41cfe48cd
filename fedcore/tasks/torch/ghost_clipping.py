"""Per-sample gradients that are never stored as such: ghost clipping with book-keeping.

A record's gradient of a linear layer's weight is a sum of outer products, of the layer's inputs and
the gradients of its outputs. Both its norm and the clipped sum over records follow from these
factors, after a single backward pass. A convolution is a linear layer on patches, and the gradient
of an embedding has only the rows that the record uses.

`LayerCalls` intercepts functions, not modules, so it does not matter which module owns a weight, or
what its class and its hooks do. It cuts only the calls that it understands out of the graph. Every
other use of a weight still gets its gradient from autograd.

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
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor
from torch.autograd import forward_ad
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from fedcore.tasks.torch.indexing import CHECKED_INDEXING

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

MAX_POSITIONS = 64
"""Maximum number of outer products for one record and weight. With more tokens or pixels, the
gradient itself is cheaper."""
_CONVOLUTION = ("input", "weight", "bias", "stride", "padding", "dilation", "groups")
_ARGUMENTS: dict[Any, tuple[str, ...]] = {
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
    **dict.fromkeys((functional.conv1d, functional.conv2d, functional.conv3d), _CONVOLUTION),
}


class DenseGradients:
    """The gradients of n records for one parameter, given as a tensor of shape (n, ...).

    Only a block at a time becomes float64.
    """

    def __init__(self, gradients: Tensor) -> None:
        self._rows = _with_float64(gradients).reshape(len(gradients), -1)
        # A block fits into the processor's cache.
        width = max(1, (2**17 if self._rows.is_cpu else 2**22) // len(gradients))
        self._blocks = [
            slice(start, start + width) for start in range(0, max(1, self._rows.shape[1]), width)
        ]
        self.values = self._rows.numel()
        """Number of values that are stored."""

    def dense(self) -> Tensor:
        """Return the gradients, of shape (n, size of the parameter) and with its dtype."""
        return self._rows

    def squares(self) -> tuple[Tensor, Tensor | float]:
        """Return the squared norms as float64 of shape (n,), and 0 because no terms cancel."""
        norms = [
            torch.linalg.vector_norm(self._rows[:, block].double(), dim=1) for block in self._blocks
        ]
        return torch.stack(norms).square().sum(0), 0.0

    def add_to(self, total: Tensor, factors: Tensor, kept: Tensor | slice) -> None:
        """Add the ``kept`` records, times their float64 ``factors`` of shape (n,), to a float64
        vector of the parameter's size.
        """
        for block in self._blocks:
            total[block].addmv_(self._rows[kept, block].double().T, factors[kept])


class OuterProducts:
    """The gradients of n records for a matrix of shape (p, d): ``outputs[i].T @ inputs[i]``.

    ``outputs`` has the shape (n, t, p) and the dtype of the matrix, and ``inputs`` is float64 of
    shape (n, t, d).
    """

    def __init__(self, inputs: Tensor, outputs: Tensor) -> None:
        self._dtype = outputs.dtype
        self._inputs, self._outputs = inputs, _with_float64(outputs).double()
        self.values = 2 * (inputs.numel() + outputs.numel())

    def dense(self) -> Tensor:
        """Return the gradients, of shape (n, p * d) and with the parameter's dtype."""
        return (self._outputs.to(self._dtype).mT @ self._inputs.to(self._dtype)).flatten(1)

    def squares(self) -> tuple[Tensor, Tensor | float]:
        """Return upper bounds on the squared norms, and what they would be if no terms cancelled;
        both float64 of shape (n,).
        """
        both = self._inputs, self._outputs
        # The floor covers underflow.
        first, second = (torch.linalg.vector_norm(one, dim=2).clamp_min(1e-140) for one in both)
        uncancelled = (first * second).sum(1).square()
        positions = self._inputs.shape[1]
        if positions == 1:
            return uncancelled, uncancelled
        squares = (self._inputs @ self._inputs.mT * (self._outputs @ self._outputs.mT)).sum((1, 2))
        # Each term passes through fewer roundings than this, and the absolute values of all terms
        # add up to at most `uncancelled`.
        roundings = self._inputs.shape[2] + self._outputs.shape[2] + positions**2
        return squares + roundings * 2.0**-52 * uncancelled, uncancelled

    def add_to(self, total: Tensor, factors: Tensor, kept: Tensor | slice) -> None:
        """Add the ``kept`` records, times their float64 ``factors`` of shape (n,), to a float64
        vector of shape (p * d,).
        """
        inputs, outputs = (
            self._inputs[kept].flatten(0, 1),
            (self._outputs[kept] * factors[kept, None, None]).flatten(0, 1),
        )
        matrix = total.view(outputs.shape[1], inputs.shape[1])
        if self._inputs.shape[1] == 1:
            matrix.addmm_(outputs.T, inputs)
        else:  # round the total once, and not for every position
            matrix += outputs.T @ inputs


class SparseRows:
    """The gradients of n records for an embedding: ``outputs`` of shape (n, t, p) belong to the
    rows ``ids`` of shape (n, t).
    """

    def __init__(self, ids: Tensor, outputs: Tensor, rows: int) -> None:
        self._shape, self._dtype = (len(ids), rows, outputs.shape[2]), outputs.dtype
        ids, outputs = _with_float64(ids), _with_float64(outputs).double().flatten(0, 1)
        keys, places = torch.unique(
            (ids + rows * torch.arange(len(ids), device=ids.device)[:, None]).flatten(),
            return_inverse=True,
        )
        self._records, self._ids = keys // rows, keys % rows
        self._rows = outputs.new_zeros(len(keys), outputs.shape[1]).index_add_(0, places, outputs)
        self.values = 2 * outputs.numel()

    def dense(self) -> Tensor:
        """Return the gradients, of shape (n, rows * p) and with the parameter's dtype."""
        rows = self._rows.to(self._dtype)
        return rows.new_zeros(self._shape).index_put_((self._records, self._ids), rows).flatten(1)

    def squares(self) -> tuple[Tensor, Tensor | float]:
        """Return the squared norms as float64 of shape (n,), and 0 because no terms cancel: a
        record has each row once.
        """
        return self._rows.new_zeros(self._shape[0]).index_add_(
            0, self._records, self._rows.square().sum(1)
        ), 0.0

    def add_to(self, total: Tensor, factors: Tensor, kept: Tensor | slice) -> None:
        """Add the ``kept`` records, times their float64 ``factors`` of shape (n,), to a float64
        vector of shape (rows * p,).
        """
        own = kept if isinstance(kept, slice) else kept[self._records]
        total.view(self._shape[1:]).index_add_(
            0, self._ids[own], self._rows[own] * factors[self._records[own], None]
        )


Gradients = DenseGradients | OuterProducts | SparseRows


@dataclass(frozen=True, slots=True)
class _Call:
    weight: int
    """Its position among the parameters."""
    function: Any
    options: dict[str, Any]


class LayerCalls(TorchFunctionMode):
    """Collects the gradients of one microbatch.

    `differentiate` runs under ``vmap``, which keeps the records apart.
    """

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        super().__init__()
        self._shapes = [parameter.shape for parameter in parameters]
        self._calls: list[_Call] = []
        self._inputs: list[Tensor] = []
        self._probes: list[Tensor] = []
        self._weights: dict[int, int] = {}
        self._complete = True
        self.activations = 0
        """Number of values that the linear, convolutional and embedding layers put out for one
        record."""

    def differentiate(
        self, loss: Callable[[], Tensor], parameters: Sequence[Tensor], zero: Tensor
    ) -> dict[str, dict[int, Any]]:
        """Return one record's input and output gradient of each intercepted call, and its gradients
        from all other uses of parameters.

        ``parameters`` have the shapes of the module's, and ``zero`` is a scalar. Both must require
        gradients.
        """
        self._weights = {id(parameter): index for index, parameter in enumerate(parameters)}
        self._zero, self._level = zero, _transform_level()
        with self:
            value = loss()
            if not self._complete:  # again, without detaching any weight
                self._calls, self._inputs, self._probes, self._weights, self.activations = (
                    [],
                    [],
                    [],
                    {},
                    0,
                )
                value = loss()
        if value.dim():
            raise ValueError(f"the loss must be a scalar, but has the shape {list(value.shape)}")
        found: Sequence[Tensor | None] = torch.autograd.grad(
            value, [*parameters, *self._probes], allow_unused=True
        )
        calls = enumerate(zip(self._inputs, found[len(parameters) :], strict=True))
        self._inputs, self._probes = [], []
        return {
            "calls": {index: pair for index, pair in calls if pair[1] is not None},
            "others": {
                index: one for index, one in enumerate(found[: len(parameters)]) if one is not None
            },
        }

    def gradients(self, found: dict[str, dict[int, Any]]) -> Iterator[tuple[int, Gradients]]:
        """Yield the position and the gradients of each used parameter, from the result of
        `differentiate` with the records first.
        """
        products: dict[int, list[tuple[Tensor, Tensor]]] = {}
        lookups: dict[int, list[tuple[Tensor, Tensor]]] = {}
        for index, (inputs, outputs) in found["calls"].items():
            call = self._calls[index]
            uses = lookups if call.function is functional.embedding else products
            uses.setdefault(call.weight, []).append(
                _by_position(call, self._shapes[call.weight], inputs, outputs)
            )
        for index, shape in enumerate(self._shapes):
            parts: list[Gradients] = []
            if index in found["others"]:
                parts.append(DenseGradients(found["others"][index]))
            if index in lookups:
                parts.append(SparseRows(*_joined(lookups[index]), shape[0]))
            if index in products:
                inputs, outputs = _joined(products[index])
                factored = OuterProducts(inputs, outputs)
                parts.append(
                    factored if _saves(inputs.shape[1], shape) else DenseGradients(factored.dense())
                )
            if len(parts) > 1:  # tied: the norm is that of the sum
                parts = [
                    DenseGradients(sum((part.dense() for part in parts[1:]), parts[0].dense()))
                ]
            if parts:
                yield index, parts[0]

    def __torch_function__(
        self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        """Call a function.

        For a layer, detach the weight, and add zeros to the output in order to get its gradient.
        """
        kwargs = kwargs or {}
        if func not in _ARGUMENTS:
            # A derivative within the loss, or a hook on a weight, would miss the weights that are
            # detached.
            if func is torch.autograd.grad or (
                func is Tensor.register_hook and id(args[0]) in self._weights
            ):
                self._complete = False
            return CHECKED_INDEXING.get(func, func)(*args, **kwargs)
        options = dict(zip(_ARGUMENTS[func], args, strict=False)) | kwargs
        inputs, weight = options.pop("input"), options.pop("weight")
        if not self._understands(func, inputs, weight, options):
            output = CHECKED_INDEXING.get(func, func)(*args, **kwargs)
        else:  # all records share this weight, so an index cannot reach another's
            output = func(inputs, weight.detach(), **options)
            self._calls.append(_Call(self._weights[id(weight)], func, options))
            dtype = inputs.dtype if func is functional.embedding else torch.float64
            # The model may overwrite the original.
            self._inputs.append(_with_float64(inputs.detach()).to(dtype, copy=True))
            self._probes.append(self._zero.to(output).expand(output.shape))
            output = output + self._probes[-1]
        self.activations += output.numel()
        return output

    def _understands(
        self, function: Any, inputs: Tensor, weight: Tensor, options: dict[str, Any]
    ) -> bool:
        """Return whether to intercept a call.

        That depends on shapes and options, and never on values.
        """
        if (
            id(weight) not in self._weights
            or weight.dim() < 2
            or not weight.numel()
            or not inputs.numel()
        ):
            return False
        if (
            not torch.is_grad_enabled()
            or torch.is_autocast_enabled(weight.device.type)
            or _transform_level() != self._level
        ):
            return False
        if function is functional.embedding:
            return options.get("max_norm") is None and not options.get("scale_grad_by_freq")
        tangent = forward_ad.unpack_dual(inputs).tangent  # type: ignore[no-untyped-call]
        if type(inputs) is not Tensor or inputs.layout != torch.strided or tangent is not None:
            return False
        if function is functional.linear:
            return _saves(inputs.numel() // weight.shape[1], weight.shape)
        if options.get("groups", 1) != 1 or isinstance(options.get("padding"), str):
            return False
        sizes = zip(inputs.shape[2 - weight.dim() :], _windows(weight.shape, options), strict=True)
        pixels = math.prod(
            (size + 2 * padding - span) // stride + 1 for size, (span, stride, padding, _) in sizes
        )
        return _saves(math.prod(inputs.shape[: 1 - weight.dim()]) * pixels, weight.shape)


def _saves(positions: int, shape: torch.Size) -> bool:
    """Return whether this many outer products are cheaper than the gradient of a weight."""
    return (
        positions <= MAX_POSITIONS and positions * (shape[0] + shape[1:].numel()) <= shape.numel()
    )


def _windows(shape: torch.Size, options: dict[str, Any]) -> list[tuple[int, int, int, int]]:
    """Return the span, stride, padding and dilation of a convolution along each axis."""

    def each(name: str, default: int) -> list[int]:
        given = options.get(name, default)
        values = list(given) if isinstance(given, (tuple, list)) else [given]
        return values * (len(shape) - 2) if len(values) == 1 else values

    axes = zip(shape[2:], each("stride", 1), each("padding", 0), each("dilation", 1), strict=True)
    return [
        ((size - 1) * dilation + 1, stride, padding, dilation)
        for size, stride, padding, dilation in axes
    ]


def _by_position(
    call: _Call, shape: torch.Size, inputs: Tensor, outputs: Tensor
) -> tuple[Tensor, Tensor]:
    """Return the inputs and output gradients of a call with the records along the first axis, and
    all positions along the second.
    """
    count = len(inputs)
    if call.function is functional.embedding:
        ids, outputs = inputs.reshape(count, -1).long(), outputs.reshape(count, -1, shape[1])
        padding = call.options.get("padding_idx")
        return ids, outputs if padding is None else outputs.masked_fill(
            (ids == padding % shape[0])[..., None], 0
        )
    if call.function is not functional.linear:
        windows = _windows(shape, call.options)
        inputs, outputs = (
            one.reshape(-1, *one.shape[1 - len(shape) :]) for one in (inputs, outputs)
        )
        inputs = functional.pad(
            inputs, [padding for _, _, padding, _ in reversed(windows) for _ in range(2)]
        )
        for axis, (span, stride, _, dilation) in enumerate(windows, 2):
            inputs = inputs.unfold(axis, span, stride)[..., ::dilation]
        inputs, outputs = inputs.movedim(1, len(shape) - 1), outputs.movedim(1, -1)
    return inputs.reshape(count, -1, shape[1:].numel()), outputs.reshape(count, -1, shape[0])


def _joined(uses: list[tuple[Tensor, Tensor]]) -> tuple[Tensor, Tensor]:
    """Treat several calls with one weight as one call with more positions."""
    return (
        uses[0]
        if len(uses) == 1
        else (torch.cat([use[0] for use in uses], 1), torch.cat([use[1] for use in uses], 1))
    )


def _transform_level() -> int | None:
    """Return how deeply the transforms of `torch.func` are nested. A model may use its own."""
    return torch._C._functorch.maybe_current_level()  # noqa: SLF001 - there is no public way


def _with_float64(tensor: Tensor) -> Tensor:
    """Move a tensor to the CPU if its device has no float64."""
    return tensor.cpu() if tensor.is_mps else tensor
