"""Faster rules than those of `torch.func.vmap` for linear, convolutional and pooling layers and for
cross-entropy, on a CPU.

The clients' convolutions are the groups of a single one. With the channels of all clients last in
memory, even layers with few channels fill the processor's vector registers. Pooling and elementwise
functions keep that layout. Any other function gets a contiguous copy, because some, such as
``view``, require it, and ``batch_norm`` would lose precision
(findings/torch-batchnorm-channels-last.sh).
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor
from torch._C import _functorch  # there is no public way to reach the stacked tensors
from torch._functorch.pyfunctorch import retrieve_current_functorch_interpreter
from torch.nn import functional
from torch.overrides import TorchFunctionMode

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

_MARK = "_fedcore_channels_last"
"""An attribute of the tensors that may have that layout."""
_MAX_KERNEL = 11
"""With larger kernels, convolutions are slower with the channels last."""
_FEW_ROWS = 32
"""Up to this many input rows for each client, a linear layer computes its transposed output."""
_POOLING = {functional.max_pool2d, torch.max_pool2d, functional.avg_pool2d}
_ACTIVATIONS = [
    "relu",
    "relu6",
    "leaky_relu",
    "elu",
    "gelu",
    "silu",
    "hardswish",
    "hardtanh",
    "sigmoid",
    "tanh",
]
_ELEMENTWISE = [*_ACTIVATIONS, "add", "mul", "dropout", "dropout2d"]
_ANY_LAYOUT = {
    *(
        getattr(owner, name + suffix, None)
        for owner in (functional, torch, Tensor)
        for name in _ELEMENTWISE
        for suffix in ("", "_")
    ),
    *(getattr(Tensor, name).__get__ for name in ("shape", "ndim", "dtype", "device")),
    *(Tensor.size, Tensor.dim, Tensor.__len__, functional.conv2d, *_POOLING),
}
"""Functions that return no views, and accept any layout."""


class _Layout(TorchFunctionMode, ABC):
    """Follows the outputs of convolutions through a forward pass."""

    def __torch_function__(
        self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        # Inference tensors have no version counter.
        if func not in _ANY_LAYOUT or torch.is_inference_mode_enabled():
            return self._call(
                func,
                self._release(args),
                {name: self._release(value) for name, value in kwargs.items()},
            )
        result = self._call(func, args, kwargs)
        if isinstance(result, Tensor) and (
            func is functional.conv2d or _has_mark([*args, *kwargs.values()])
        ):
            setattr(result, _MARK, True)
        return result

    def _release(self, value: Any) -> Any:
        if type(value) in {list, tuple}:
            return type(value)(map(self._release, value))
        return self._contiguous(value) if _has_mark([value]) else value

    @abstractmethod
    def _call(self, func: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        """Compute a function of the forward pass."""

    @abstractmethod
    def _contiguous(self, tensor: Tensor) -> Tensor:
        """Return what to pass in place of a channels-last tensor to a function that may not accept
        that layout.
        """


class LayoutTrial(_Layout):
    """Watches one client's ordinary forward pass, to find out whether `StackedLayers` may change
    the layout.
    """

    def __init__(self) -> None:
        super().__init__()
        self._copied: list[tuple[Tensor, int]] = []
        self._is_pooled = False

    def is_suitable(self) -> bool:
        """Return whether the layout pays off, as it does with pooling, and no tensor would change
        in place after it was copied.
        """
        return self._is_pooled and all(
            tensor._version == version  # noqa: SLF001 - counts the changes
            for tensor, version in self._copied
        )

    def _call(self, func: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        self._is_pooled |= func in _POOLING and _has_mark(args[:1])
        return func(*args, **kwargs)

    def _contiguous(self, tensor: Tensor) -> Tensor:
        self._copied.append((tensor, tensor._version))  # noqa: SLF001 - as above
        return tensor


class StackedLayers(_Layout):
    """Applies the faster rules. Create it inside the function that ``vmap`` maps.

    Parameters
    ----------
    channels_last : bool
        The result of `LayoutTrial.is_suitable`. If false, convolutions and pooling are left to
        ``vmap``.
    """

    def __init__(self, *, channels_last: bool) -> None:
        super().__init__()
        self._vmap = retrieve_current_functorch_interpreter()
        self._level = self._vmap.level()
        self._channels_last = channels_last

    def _call(self, func: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        if (
            func is functional.linear
            and not kwargs
            and (stacks := self._stacks(args, {1: 2, 2: 1}))
        ):
            return self._apply(_linear, *stacks)
        if (
            func is functional.cross_entropy
            and _is_plain_mean(kwargs)
            and (stacks := self._stacks(args, {0: 2, 1: 1}))
        ):
            return self._apply(
                _cross_entropy, *stacks, kwargs["ignore_index"], kwargs["label_smoothing"]
            )
        if self._channels_last:
            if (
                func is functional.conv2d
                and not kwargs
                and _suits_channels_last(args[1])
                and (stacks := self._stacks(args[:3], {0: 4}))
            ):
                return self._apply(_conv2d, *stacks, *args[3:])
            if (
                func in _POOLING
                and _has_mark(args[:1])
                and (stacks := self._stacks(args[:1], {0: 4}))
            ):
                return self._apply(
                    lambda images: _separate(
                        func(_merge(images), *args[1:], **kwargs), len(images)
                    ),
                    *stacks,
                )
        return func(*args, **kwargs)

    def _contiguous(self, tensor: Tensor) -> Tensor:
        return tensor.contiguous() if self._channels_last else tensor

    def _stacks(
        self, tensors: Sequence[Tensor | None], axes: dict[int, int]
    ) -> list[Tensor | None]:
        """Return the tensors with the clients along the first axis, or an empty list if a rule
        cannot take them.

        Each must be mapped by this ``vmap`` and not be empty. ``axes`` gives the required number of
        axes, by position.
        """
        stacks: list[Tensor | None] = []
        for position, tensor in enumerate(tensors):
            if tensor is None:
                stacks.append(None)
                continue
            is_stacked = (
                type(tensor) is Tensor
                and _functorch.maybe_get_level(tensor)
                == self._level
                == _functorch.maybe_current_level()
            )
            if (
                not is_stacked
                or not tensor.numel()
                or tensor.dim() != axes.get(position, tensor.dim())
            ):
                return []
            stack, axis = _functorch.get_unwrapped(tensor), _functorch.maybe_get_bdim(tensor)
            stacks.append(stack.movedim(axis, 0) if axis else stack)
        return stacks

    def _apply(self, rule: Callable[..., Tensor], *args: Any) -> Tensor:
        with self._vmap.lower():
            result = rule(*args)
        return _functorch._add_batch_dim(result, 0, self._level)  # noqa: SLF001 - see the import


def _has_mark(values: Iterable[Any]) -> bool:
    return any(isinstance(value, Tensor) and hasattr(value, _MARK) for value in values)


def _suits_channels_last(weight: Tensor) -> bool:
    return max(weight.shape[2:]) <= _MAX_KERNEL and not torch.is_inference_mode_enabled()


def _merge(images: Tensor) -> Tensor:
    """Turn (clients, batch, channels, height, width) into (batch, clients * channels, height,
    width), with the channels last in memory.
    """
    return images.permute(1, 3, 4, 0, 2).contiguous().flatten(3).permute(0, 3, 1, 2)


def _separate(images: Tensor, clients: int) -> Tensor:
    """Undo `_merge`, without copying."""
    return images.unflatten(1, (clients, -1)).transpose(0, 1)  # type: ignore[no-untyped-call, no-any-return]  # PyTorch has no annotation


def _conv2d(
    images: Tensor,
    weight: Tensor,
    bias: Tensor | None = None,
    stride: Any = 1,
    padding: Any = 0,
    dilation: Any = 1,
    groups: int = 1,
) -> Tensor:
    clients, bias = len(images), None if bias is None else bias.flatten()
    return _separate(
        functional.conv2d(
            _merge(images), weight.flatten(0, 1), bias, stride, padding, dilation, groups * clients
        ),
        clients,
    )


def _is_plain_mean(options: dict[str, Any]) -> bool:
    return options["reduction"] == "mean" and all(
        options[name] is None for name in ("weight", "size_average", "reduce")
    )


def _cross_entropy(
    logits: Tensor, labels: Tensor, ignore_index: int, label_smoothing: float
) -> Tensor:
    options: dict[str, Any] = {
        "reduction": "none",
        "ignore_index": ignore_index,
        "label_smoothing": label_smoothing,
    }
    losses = functional.cross_entropy(logits.flatten(0, 1), labels.flatten(), **options)
    return losses.view(labels.shape).sum(1) / (labels.long() != ignore_index).sum(1)


def _linear(inputs: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
    outputs: Tensor = _Product.apply(inputs.reshape(len(inputs), -1, inputs.shape[-1]), weight)
    outputs = outputs if bias is None else outputs + bias.reshape(len(bias), 1, -1)
    return outputs.view(*inputs.shape[:-1], -1)


class _Product(torch.autograd.Function):
    """``inputs @ weight.mT``.

    Unlike autograd's own, its products read and write the weight in the order of its memory.
    """

    @staticmethod
    def forward(context: Any, inputs: Tensor, weight: Tensor) -> Tensor:
        context.save_for_backward(inputs, weight)
        if inputs.shape[1] > _FEW_ROWS:  # transposing the result would cost more than it saves
            return torch.bmm(inputs, weight.mT)
        return torch.bmm(weight, inputs.mT).mT.clone(memory_format=torch.contiguous_format)

    @staticmethod
    def backward(context: Any, *gradients: Tensor) -> tuple[Tensor | None, Tensor | None]:
        (inputs, weight), (gradient,), needs = (
            context.saved_tensors,
            gradients,
            context.needs_input_grad,
        )
        return torch.bmm(gradient, weight) if needs[0] else None, torch.bmm(
            gradient.mT, inputs
        ) if needs[1] else None
