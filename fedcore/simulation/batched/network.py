"""Compute the losses of many clients by mapping one module over their stacked tensors.

`torch.func.vmap` maps only the forward pass. Ordinary autograd then differentiates the sum of the
losses, which is faster than mapping `torch.func.grad`, and tells unused parameters from those whose
gradient is zero, as optimizers do.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from copy import deepcopy
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, TypeAlias

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from fedcore.simulation.batched.errors import NotBatchableError
from fedcore.simulation.batched.generators import python_generators
from fedcore.simulation.batched.layers import LayoutTrial, StackedLayers
from fedcore.simulation.batched.signature import module_signature
from fedcore.tasks.torch.indexing import CHECKED_INDEXING

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Iterator, Sequence

    from fedcore.simulation.batched.generators import ClientGenerators

Tensors: TypeAlias = dict[str, Tensor]
Objective: TypeAlias = "Callable[[nn.Module, Any], Tensor]"
"""Returns the loss of a module for a batch."""

_DROPOUTS = {functional.dropout, functional.dropout1d, functional.dropout2d, functional.dropout3d}
_HALF = {torch.float16, torch.bfloat16}
_REQUIRES_GRAD = Tensor.requires_grad.__get__  # type: ignore[attr-defined]  # a descriptor
"""Under vmap, this attribute is false for all tensors."""


@dataclass(slots=True)
class Trace:
    """What a forward pass does with batches of one shape."""

    dropouts: list[Callable[[], Tensor]] = field(default_factory=list)
    """For each call of dropout, a function that draws its mask from the global generator."""
    saved_bytes: int = 0
    """Size of the activations that are kept for the backward pass."""
    has_indexing: bool = False
    channels_last: bool = False
    """Whether `StackedLayers` may change the layout of activations."""


class Network:
    """A copy of a module that computes with the tensors that it is given.

    Attributes
    ----------
    tensors : dict of Tensor
        The original module's ``state_dict``, with one name for tied tensors.
    names : dict of str
        For each key of ``state_dict``, its name in ``tensors``.
    trainable : list of str
        Names of the trainable tensors.
    nbytes : int
        Size of all tensors.
    """

    def __init__(self, module: nn.Module, signature: Hashable) -> None:
        """Name the module's tensors, and make a copy of the module that shares them."""
        state = module.state_dict(keep_vars=True)
        if any(tensor.dtype in _HALF or tensor.is_complex() for tensor in state.values()):
            raise NotBatchableError("the module has half-precision or complex tensors")
        # Tied tensors are one object with several keys. The first key is its name.
        first_keys: dict[int, str] = {}
        for key, tensor in state.items():
            first_keys.setdefault(id(tensor), key)
        self.names = {key: first_keys[id(tensor)] for key, tensor in state.items()}
        self.tensors: Tensors = {name: state[name] for name in self.names.values()}
        self.trainable = [name for name, tensor in self.tensors.items() if tensor.requires_grad]
        self.nbytes = sum(tensor.nbytes for tensor in self.tensors.values())
        self._signature = signature
        self._hash = hash(signature)
        self._pristine_module = self._copy(module)
        """A copy that never runs, from which `reset` makes the module that does."""
        self._module = self._pristine_module  # until `reset`, below, replaces it by a copy
        self._tensor_locations: list[tuple[dict[str, Any], str, str]] = []
        """Where the module keeps each tensor: a table, its key there, and its name."""
        self.reset()

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Network) and self._signature == other._signature

    def __hash__(self) -> int:
        return self._hash

    def reset(self) -> None:
        """Undo what forward passes have done to the module."""
        self._module = self._copy(self._pristine_module)
        names = {id(tensor): name for name, tensor in self.tensors.items()}
        self._tensor_locations = []
        for layer in self._module.modules():
            for table in (vars(layer)["_parameters"], vars(layer)["_buffers"]):
                for key, tensor in table.items():
                    if id(tensor) in names:
                        self._tensor_locations.append((table, key, names[id(tensor)]))

    def _copy(self, module: nn.Module) -> nn.Module:
        """Return a deep copy of a module that shares `tensors` with it."""
        return deepcopy(module, {id(tensor): tensor for tensor in self.tensors.values()})

    def check_unchanged(self) -> None:
        """Raise `NotBatchableError` if a forward pass has changed an attribute of the module."""
        if module_signature(self._module) != self._signature:
            raise NotBatchableError("the module keeps state outside its state_dict")

    def loss(self, objective: Objective, tensors: Tensors, batch: Any) -> Tensor:
        """Return one client's loss as a float scalar.

        ``tensors`` have the names, shapes and dtypes of `tensors`.
        """
        try:
            # Put the client's tensors into the module for the duration of the forward pass.
            for table, key, name in self._tensor_locations:
                table[key] = tensors[name]
            loss = objective(self._module, batch).reshape(())
            if any(table[key] is not tensors[name] for table, key, name in self._tensor_locations):
                raise NotBatchableError(
                    "the module replaces a buffer instead of updating it in place"
                )
            return loss
        finally:
            for table, key, name in self._tensor_locations:
                table[key] = self.tensors[name]

    def trace(self, objective: Objective, tensors: Tensors, batch: Any) -> Trace:
        """Run one client's forward pass, and record what it does.

        The arguments have the shapes and dtypes that `loss` takes. The pass may change them.
        """
        trace = Trace()
        saved: dict[int, Tensor] = {}

        # Autograd calls this with each tensor that it saves for the backward pass. No backward pass
        # follows, so nothing has to be returned for autograd to keep.
        def record_saved(tensor: Tensor) -> None:
            saved[tensor.data_ptr()] = tensor.detach()  # keeps its address from being reused

        with (
            torch.autograd.graph.saved_tensors_hooks(record_saved, lambda packed: packed),
            LayoutTrial() as layout_trial,
            _Tracing(trace),
        ):
            self.loss(objective, tensors, batch)
        trace.channels_last = layout_trial.is_suitable()
        # Autograd also saves weights, which are no activations.
        weight_addresses = {tensor.data_ptr() for tensor in tensors.values()}
        trace.saved_bytes = sum(
            tensor.nbytes for address, tensor in saved.items() if address not in weight_addresses
        )
        return trace

    def losses(
        self,
        objective: Objective,
        stacks: Tensors,
        common: Tensors,
        batches: Sequence[Any],
        trace: Trace,
        generators: Sequence[ClientGenerators],
    ) -> Tensor:
        """Return the clients' losses as a float tensor of shape (clients,).

        ``stacks`` have a first axis of clients, and ``common`` holds the other tensors. All
        ``batches`` have the same shapes.
        """
        on_cpu = all(values.is_cpu for values in stacks.values())
        needs_replay = bool(trace.dropouts) or trace.has_indexing

        # vmap calls this function as if for one client. It cannot draw each client's own random
        # numbers, so dropout uses masks that are drawn in advance.
        def client_loss(tensors: Tensors, batch: Any, masks: list[Tensor]) -> Tensor:
            faster_layers: AbstractContextManager[Any] = nullcontext()
            if on_cpu:
                faster_layers = StackedLayers(channels_last=trace.channels_last)
            replaying = _Replaying(iter(masks)) if needs_replay else nullcontext()
            with faster_layers, replaying:
                return self.loss(objective, tensors | common, batch)

        masks = _draw_dropout_masks(trace, generators)
        # vmap raises an error if PyTorch's generator is used, but does not notice those of numpy
        # and Python. So compare their states before and after.
        generators_before = python_generators()
        compute_all_losses = torch.func.vmap(client_loss, randomness="error")
        losses: Tensor = compute_all_losses(stacks, stack(batches), masks)
        if python_generators() != generators_before:
            raise NotBatchableError(
                "the module or the loss draws random numbers from numpy or Python"
            )
        return losses


def _draw_dropout_masks(trace: Trace, generators: Sequence[ClientGenerators]) -> list[Tensor]:
    """Return, for each call of dropout, the stack of the masks that the clients would draw."""
    if not trace.dropouts:
        return []
    masks_by_client = []
    for client_generators in generators:
        with client_generators.active():
            masks_by_client.append([draw() for draw in trace.dropouts])
    stacked: list[Tensor] = stack(masks_by_client)
    return stacked


def shapes(batch: Any) -> Hashable:
    """Return the structure of a batch, with the shape and dtype of each tensor."""
    if isinstance(batch, Tensor):
        return batch.shape, batch.dtype
    if isinstance(batch, Mapping):
        return tuple((name, shapes(part)) for name, part in batch.items())
    if isinstance(batch, (tuple, list)):
        return tuple(map(shapes, batch))
    raise NotBatchableError(f"a batch contains a {type(batch).__name__}, not only tensors")


def stack(batches: Sequence[Any], join: Callable[[Any], Tensor] = torch.stack) -> Any:
    """Stack batches with the same shapes and dtypes along a new first axis."""
    first = batches[0]
    if isinstance(first, Tensor):
        return join(batches)
    if isinstance(first, Mapping):
        return {name: stack([batch[name] for batch in batches], join) for name in first}
    return [stack(parts, join) for parts in zip(*batches, strict=True)]


def clone_batch(batch: Any) -> Any:
    """Return a copy of a batch, whose tensors keep their shapes and dtypes."""
    return stack([batch], join=lambda tensors: tensors[0].clone())


class _Tracing(TorchFunctionMode):
    """Fills a `Trace` during a forward pass, and refuses what ``vmap`` would get wrong."""

    def __init__(self, trace: Trace) -> None:
        super().__init__()
        self._trace = trace

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Call a function of PyTorch for the model, and note dropout and indexing in the trace."""
        kwargs = kwargs or {}
        if func in _DROPOUTS and kwargs["training"]:
            # Record a function that draws this call's mask, by applying the dropout to ones. The
            # mask is drawn in the order of the input's memory, so keep the input's layout, in a
            # meta tensor, which has no data.
            like = torch.empty_like(args[0], device="meta")
            device = args[0].device
            self._trace.dropouts.append(
                lambda: func(torch.ones_like(like, device=device), **kwargs)
            )
        if func in CHECKED_INDEXING:
            self._trace.has_indexing = True
        result = func(*args, **kwargs)
        # Reading `tensor.requires_grad` arrives here as a call too. Under vmap it is always false,
        # so a model that has seen True here might act differently in a batch.
        sees_requires_grad = result is True and func == _REQUIRES_GRAD
        if func is Tensor.register_hook or sees_requires_grad:
            raise NotBatchableError("the forward pass registers hooks, or depends on requires_grad")
        if isinstance(result, Tensor) and result.dtype in _HALF:
            raise NotBatchableError("the forward pass uses mixed precision")
        return result


class _Replaying(TorchFunctionMode):
    """Applies masks that were drawn in advance in place of dropout, and checks indexes."""

    def __init__(self, masks: Iterator[Tensor]) -> None:
        super().__init__()
        self._masks = masks

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func in _DROPOUTS and kwargs["training"]:
            inputs = args[0]
            mask = next(self._masks)
            return inputs.mul_(mask) if kwargs["inplace"] else inputs * mask
        return CHECKED_INDEXING.get(func, func)(*args, **kwargs)
