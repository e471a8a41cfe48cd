"""Faster rules than those of `torch.func.vmap`, on a CPU.

There are rules for linear, convolutional and pooling layers, and for cross-entropy.

The clients' convolutions are the groups of a single one. With the channels of all clients last in
memory, even layers with few channels fill the processor's vector registers. Pooling and elementwise
functions keep that layout. Any other function gets a contiguous copy, because some, such as
``view``, require it, and ``batch_norm`` would lose precision
(findings/torch-batchnorm-channels-last.sh).

A *stack* is a tensor with the clients along its first axis. A *rule* computes one function for
whole stacks. A tensor is *marked* if it derives from a convolution, and so may have its channels
last.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from itertools import product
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
"""Name of an attribute that marks the tensors whose channels may be last in memory."""
_MAX_KERNEL = 11
"""With larger kernels, convolutions are slower with the channels last."""
_FEW_ROWS = 32
"""Up to this many input rows for each client, a linear layer computes its transposed output."""
_LINEAR_AXES = {1: 2, 2: 1}
"""The number of axes that a rule needs, by the position of the argument: here, weight and bias."""
_CROSS_ENTROPY_AXES = {0: 2, 1: 1}
_IMAGE_AXES = {0: 4}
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
_SHAPE_ATTRIBUTES = ("shape", "ndim", "dtype", "device")


def _functions_for_any_layout() -> set[Any]:
    """Return the functions of PyTorch that return no views, and accept any layout."""
    functions: set[Any] = {Tensor.size, Tensor.dim, Tensor.__len__, functional.conv2d, *_POOLING}
    for owner, name in product((functional, torch, Tensor), _ELEMENTWISE):
        functions.add(getattr(owner, name, None))
        functions.add(getattr(owner, f"{name}_", None))  # the variant that works in place
    # Reading an attribute arrives as a call of its descriptor.
    functions.update(getattr(Tensor, name).__get__ for name in _SHAPE_ATTRIBUTES)
    return functions


_ANY_LAYOUT = _functions_for_any_layout()


class _Layout(TorchFunctionMode, ABC):
    """Marks the outputs of convolutions, and follows them through a forward pass."""

    def __torch_function__(
        self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        """Call a function of PyTorch, and mark its result if that may have its channels last."""
        kwargs = kwargs or {}
        # A function that needs the ordinary layout gets contiguous arguments. So does every
        # function in inference mode, whose tensors lack the version counter that `LayoutTrial`
        # needs.
        if func not in _ANY_LAYOUT or torch.is_inference_mode_enabled():
            args = self._replace_marked(args)
            kwargs = {name: self._replace_marked(value) for name, value in kwargs.items()}
            return self._call(func, args, kwargs)
        result = self._call(func, args, kwargs)
        if not isinstance(result, Tensor):
            return result
        # The layout begins at a convolution, and passes from the inputs to the result.
        if func is functional.conv2d or _has_mark([*args, *kwargs.values()]):
            setattr(result, _MARK, True)
        return result

    def _replace_marked(self, value: Any) -> Any:
        """Apply `_contiguous` to a marked tensor, or to those in nested lists and tuples."""
        if type(value) in {list, tuple}:
            return type(value)(map(self._replace_marked, value))
        return self._contiguous(value) if _has_mark([value]) else value

    @abstractmethod
    def _call(self, func: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        """Compute a function of the forward pass."""

    @abstractmethod
    def _contiguous(self, tensor: Tensor) -> Tensor:
        """Return what to pass in place of a marked tensor to a function not in `_ANY_LAYOUT`."""


class LayoutTrial(_Layout):
    """Watches an ordinary forward pass, to decide whether `StackedLayers` may change the layout."""

    def __init__(self) -> None:
        super().__init__()
        self._copied: list[tuple[Tensor, int]] = []
        """The tensors that `StackedLayers` would copy, and their version counters at that time."""
        self._is_pooled = False

    def is_suitable(self) -> bool:
        """Return whether the layout pays off, and leaves the result as it is."""
        if not self._is_pooled:  # the gain comes from pooling
            return False
        # A tensor and its copy would not see each other's changes in place.
        return all(
            tensor._version == version  # noqa: SLF001 - counts the changes
            for tensor, version in self._copied
        )

    def _call(self, func: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        if func in _POOLING and _has_mark(args[:1]):
            self._is_pooled = True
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
        """Apply the rule for a function if its arguments suit it, or else leave it to ``vmap``."""
        channels_last = self._channels_last
        if func is functional.linear and not kwargs:
            stacks = self._stacks_if_suitable(args, _LINEAR_AXES)
            if stacks:
                return self._apply(_linear, *stacks)
        elif func is functional.cross_entropy and _is_plain_mean(kwargs):
            stacks = self._stacks_if_suitable(args, _CROSS_ENTROPY_AXES)
            if stacks:
                ignore_index = kwargs["ignore_index"]
                return self._apply(_cross_entropy, *stacks, ignore_index, kwargs["label_smoothing"])
        elif (
            channels_last
            and func is functional.conv2d
            and not kwargs
            and _suits_channels_last(weight=args[1])
        ):
            tensors = args[:3]  # the images, the weight and the bias
            stacks = self._stacks_if_suitable(tensors, _IMAGE_AXES)
            if stacks:
                settings = args[3:]  # the stride, the padding, the dilation and the groups
                return self._apply(_conv2d, *stacks, *settings)
        elif channels_last and func in _POOLING and _has_mark(args[:1]):
            stacks = self._stacks_if_suitable(args[:1], _IMAGE_AXES)
            if stacks:
                return self._apply(_pool, *stacks, func, args[1:], kwargs)
        return func(*args, **kwargs)

    def _contiguous(self, tensor: Tensor) -> Tensor:
        return tensor.contiguous() if self._channels_last else tensor

    def _stacks_if_suitable(
        self, tensors: Sequence[Tensor | None], axes: dict[int, int]
    ) -> list[Tensor | None]:
        """Return the stacks behind some tensors, with the clients along the first axis.

        Return an empty list if a rule cannot take one of them: it is not mapped by this ``vmap``,
        is empty, or has another number of axes than ``axes`` gives for its position.
        """
        stacks: list[Tensor | None] = []
        for position, tensor in enumerate(tensors):
            if tensor is None:
                stacks.append(None)
                continue
            if not self._is_mapped(tensor) or tensor.numel() == 0:
                return []
            if position in axes and tensor.dim() != axes[position]:
                return []
            stack = _functorch.get_unwrapped(tensor)
            client_axis = _functorch.maybe_get_bdim(tensor)
            if client_axis:
                stack = stack.movedim(client_axis, 0)
            stacks.append(stack)
        return stacks

    def _is_mapped(self, tensor: Tensor) -> bool:
        """Return whether this ``vmap`` maps a tensor, with no other transform running inside it."""
        return (
            type(tensor) is Tensor
            and _functorch.maybe_get_level(tensor) == self._level
            and _functorch.maybe_current_level() == self._level
        )

    def _apply(self, rule: Callable[..., Tensor], *args: Any) -> Tensor:
        """Call a rule outside of ``vmap``, and return its stacked result as a mapped tensor."""
        with self._vmap.lower():
            result = rule(*args)
        return _functorch._add_batch_dim(result, 0, self._level)  # noqa: SLF001 - see the import


def _has_mark(values: Iterable[Any]) -> bool:
    return any(isinstance(value, Tensor) and hasattr(value, _MARK) for value in values)


def _suits_channels_last(weight: Tensor) -> bool:
    kernel_size = max(weight.shape[2:])
    return kernel_size <= _MAX_KERNEL and not torch.is_inference_mode_enabled()


def _merge(images: Tensor) -> Tensor:
    """Make the clients' images the channels of one batch, with the channels last in memory.

    (clients, batch, channels, height, width) becomes (batch, clients * channels, height, width).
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
    """Compute the clients' convolutions as the groups of a single one."""
    clients = len(images)
    if bias is not None:
        bias = bias.flatten()
    outputs = functional.conv2d(
        _merge(images), weight.flatten(0, 1), bias, stride, padding, dilation, groups * clients
    )
    return _separate(outputs, clients)


def _pool(images: Tensor, pooling: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Tensor:
    pooled = pooling(_merge(images), *args, **kwargs)
    return _separate(pooled, clients=len(images))


def _is_plain_mean(options: dict[str, Any]) -> bool:
    """Return whether cross-entropy with these options is the unweighted mean over the samples."""
    return options["reduction"] == "mean" and all(
        options[name] is None for name in ("weight", "size_average", "reduce")
    )


def _cross_entropy(
    logits: Tensor, labels: Tensor, ignore_index: int, label_smoothing: float
) -> Tensor:
    """Return each client's mean loss over its samples that are not ignored."""
    losses = functional.cross_entropy(
        logits.flatten(0, 1),
        labels.flatten(),
        reduction="none",
        ignore_index=ignore_index,
        label_smoothing=label_smoothing,
    )
    loss_sums = losses.view(labels.shape).sum(1)
    counts = (labels.long() != ignore_index).sum(1)
    return loss_sums / counts


def _linear(inputs: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
    rows = inputs.reshape(len(inputs), -1, inputs.shape[-1])  # (clients, rows, features)
    outputs: Tensor = _Product.apply(rows, weight)
    if bias is not None:
        outputs = outputs + bias.reshape(len(bias), 1, -1)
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
        inputs, weight = context.saved_tensors
        (gradient,) = gradients
        inputs_need_gradient, weight_needs_gradient = context.needs_input_grad
        inputs_gradient = torch.bmm(gradient, weight) if inputs_need_gradient else None
        weight_gradient = torch.bmm(gradient.mT, inputs) if weight_needs_gradient else None
        return inputs_gradient, weight_gradient
