"""Describe modules and functions by value, to decide whether two clients compute the same thing.

Each client creates its own objects, so their identities differ even if they are equal. Equal
signatures imply equal behavior, provided that it does not depend on global variables that change.
An object that cannot be inspected has no signature.
"""

from __future__ import annotations

from copy import deepcopy
from dataclasses import fields, is_dataclass
from enum import Enum
from functools import partial
from pathlib import PurePath
from types import (
    BuiltinFunctionType,
    CellType,
    FunctionType,
    MethodType,
    ModuleType,
    SimpleNamespace,
)
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import Tensor, nn

from fedcore.simulation.batched.errors import NotBatchableError
from fedcore.tasks.context import Context
from fedcore.tasks.torch.state import hash_tensors

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterable

    from fedcore.tasks.torch.task import Recipe

_VALUES = (
    type(None),
    bool,
    int,
    str,
    bytes,
    range,
    type,
    Enum,
    PurePath,
    torch.dtype,
    torch.device,
    np.dtype,
)
"""Types whose instances stand for themselves in a signature."""
# These limit the time that is spent on a function whose closure holds a dataset.
_MAX_ITEMS = 10_000
_MAX_BYTES = 2**20
_TENSOR_HOOKS = ("_backward_hooks", "_post_accumulate_grad_hooks")
_STATE_DICT_METHODS = (
    "state_dict",
    "load_state_dict",
    "_save_to_state_dict",
    "_load_from_state_dict",
    "get_extra_state",
)


def signature(value: object, subject: str) -> Hashable:
    """Return the signature of a function or a loss module, including the values that it captures.

    Raises
    ------
    NotBatchableError
        It has none. The message begins with ``subject``, such as "the loss".
    """
    try:
        return _Describer(subject).describe(value)
    except (ValueError, TypeError, RecursionError) as error:
        # Such as a variable that has no value yet, or an array of strings.
        raise NotBatchableError(
            f"{subject} refers to something that cannot be compared between clients"
        ) from error


def loss_signature(recipe: Recipe) -> Hashable:
    """Return the signature of a client's forward function and loss. Raises like `signature`."""
    return signature((recipe.forward, recipe.loss), "the loss or forward function")


def module_signature(module: nn.Module) -> Hashable:
    """Return the signature of a model, with the shapes but not the values of its ``state_dict``.

    Raises like `signature`.
    """
    return _Describer("the module", module).describe(module)


def isolated_copy(value: Any) -> Any:
    """Return a deep copy of a value that has a signature.

    Unlike `copy.deepcopy`, it also copies what functions have captured.
    """
    # Find all that the value refers to.
    describer = _Describer(subject="")
    describer.describe(value)
    objects = [item for _, item in describer.seen.values()]
    functions = [item for item in objects if isinstance(item, FunctionType)]

    # ``copies`` is the memo of deepcopy: what it has for an object's id replaces that object.
    # Python modules cannot be copied, so they replace themselves.
    copies: dict[int, Any] = {id(item): item for item in objects if isinstance(item, ModuleType)}

    # Create the functions with empty cells first, because they may capture each other. Functions
    # that share a variable share its new cell too.
    cells: dict[int, tuple[CellType, CellType]] = {}
    for function in functions:
        closure = []
        for cell in function.__closure__ or ():
            _, new_cell = cells.setdefault(id(cell), (cell, CellType()))
            closure.append(new_cell)
        copies[id(function)] = FunctionType(
            function.__code__, function.__globals__, function.__name__, closure=tuple(closure)
        )

    # Fill in their defaults, attributes and captured variables.
    for function in functions:
        for name in ("__defaults__", "__kwdefaults__", "__dict__"):
            setattr(copies[id(function)], name, deepcopy(getattr(function, name), copies))
    for cell, new_cell in cells.values():
        new_cell.cell_contents = deepcopy(cell.cell_contents, copies)
    return deepcopy(value, copies)


def has_hooks(owner: object) -> bool:
    """Return whether a module, an optimizer or a Python module of PyTorch has a hook registered."""
    return any(
        name.startswith("_") and name.endswith("_hooks") and value
        for name, value in vars(owner).items()
    )


class _Describer:
    """Builds one signature. ``subject`` names its value in errors.

    If the value is a ``model``, the tensors of its ``state_dict`` are described without their
    values, and its size is not limited.
    """

    def __init__(self, subject: str, model: nn.Module | None = None) -> None:
        self._subject = subject
        self._is_limited = model is None
        self._layer_ids: set[int] = set()
        self._state_ids: set[int] = set()
        if model is not None:
            self._layer_ids = set(map(id, model.modules()))
            self._state_ids = set(map(id, model.state_dict(keep_vars=True).values()))
        self.seen: dict[int, tuple[int, object]] = {}
        """Each object so far and its number, by its id. An object that comes again is described by
        its number, so that ties and cycles are part of the signature."""
        self._item_count = 0

    def describe(self, value: Any) -> Hashable:
        """Return the signature of any value: plain values directly, and others by their parts."""
        if isinstance(value, _VALUES):
            return type(value), value
        if isinstance(value, (float, complex, np.generic, slice)):
            return type(value), repr(value)  # NaN is not equal to itself
        if isinstance(value, (tuple, list, set, frozenset)):
            return type(value), self._items(value), self._attributes(value)
        if isinstance(value, dict):
            keys = self._items(value)
            values = self._items(value.values())
            return type(value), keys, values, self._attributes(value)
        if isinstance(value, (Tensor, np.ndarray)):
            return self._constant(value)
        # An object that occurs again is described by its number, which also ends cycles.
        if id(value) in self.seen:
            number, _ = self.seen[id(value)]
            return number
        self.seen[id(value)] = (len(self.seen), value)
        if isinstance(value, nn.Module):
            return self._module(value)
        return self._object(value)

    def _attributes(self, container: object) -> Hashable:
        """Describe what an instance of a container's subclass holds besides its items."""
        attributes = getattr(container, "__dict__", None)
        # Some dicts are their own ``__dict__``, to offer their items as attributes.
        if not attributes or attributes is container:
            return None
        return self.describe(attributes)

    def _items(self, values: Iterable[Any]) -> Hashable:
        described = []
        for value in values:
            self._item_count += 1
            if self._item_count > _MAX_ITEMS and self._is_limited:
                raise NotBatchableError(
                    f"{self._subject} refers to too much data to be compared between clients"
                )
            described.append(self.describe(value))
        return tuple(described)

    def _object(self, value: Any) -> Hashable:
        """Describe a callable or an instance, provided that all of its state is visible."""
        if isinstance(value, FunctionType):
            captured = [cell.cell_contents for cell in value.__closure__ or ()]
            state = self._items([captured, value.__defaults__, value.__kwdefaults__, vars(value)])
            return value.__code__, id(value.__globals__), state
        # All clients have the very same Python modules and built-in functions.
        if isinstance(value, ModuleType) or _is_unbound_builtin(value):
            shared: Hashable = value
            return shared
        if isinstance(value, MethodType):
            return MethodType, self._items([value.__func__, value.__self__])
        if isinstance(value, partial):
            return partial, self._items([value.func, value.args, value.keywords])
        # A task's context differs between clients, and holds their state.
        if is_dataclass(value) and not isinstance(value, Context):
            attributes = getattr(value, "__dict__", None)
            if not attributes:  # it has slots
                attributes = {field.name: getattr(value, field.name) for field in fields(value)}
            return type(value), self.describe(attributes)
        if isinstance(value, SimpleNamespace) or _has_only_attributes(type(value)):
            return type(value), self.describe(vars(value))
        raise NotBatchableError(
            f"{self._subject} refers to a {type(value).__name__}, which may have state or differ "
            "between clients"
        )

    def _constant(self, value: Any) -> Hashable:
        """Describe an array or a tensor by a hash of its values."""
        if isinstance(value, Tensor) and (value.requires_grad or id(value) in self._state_ids):
            raise NotBatchableError(
                f"{self._subject} keeps a parameter or buffer outside the model's state_dict"
            )
        if self._is_limited and value.nbytes > _MAX_BYTES:
            raise NotBatchableError(
                f"{self._subject} refers to too much data to be compared between clients"
            )
        tensor = value if isinstance(value, Tensor) else torch.tensor(value)
        return type(value), tensor.device, hash_tensors({"": tensor})

    def _module(self, module: nn.Module) -> Hashable:
        """Describe a layer of the model, or another module, such as a loss."""
        kind = type(module)
        if isinstance(module, nn.RNNBase):
            raise NotBatchableError(
                f"{self._subject} has a layer that vmap does not support: {kind.__name__}"
            )
        if has_hooks(module):
            raise NotBatchableError(f"{self._subject} has hooks")
        for name in _STATE_DICT_METHODS:
            if not getattr(kind, name).__module__.startswith("torch.nn."):
                raise NotBatchableError(f"{self._subject} customizes its state_dict")
        # Most attributes are empty tables of hooks, and describing those would only take time.
        attributes = {}
        for name, value in vars(module).items():
            is_empty_dict = isinstance(value, dict) and not value
            if not is_empty_dict:
                attributes[name] = value
        parameters = attributes.pop("_parameters", {})
        buffers = attributes.pop("_buffers", {})
        # The model's own weights differ between clients, so their values are left out. The tensors
        # of any other module, such as the class weights of a loss, count by value.
        is_layer = id(module) in self._layer_ids
        describe = self._model_tensor if is_layer else self.describe
        tensors = tuple((name, describe(tensor)) for name, tensor in (parameters | buffers).items())
        return kind, tensors, self.describe(attributes)

    def _model_tensor(self, tensor: Tensor | None) -> Hashable:
        """Describe a tensor of a layer, without its values if it is in the ``state_dict``."""
        if tensor is None or id(tensor) not in self._state_ids:
            return self.describe(tensor)
        for name in _TENSOR_HOOKS:
            if getattr(tensor, name, None):
                raise NotBatchableError(f"{self._subject} has hooks")
        number, _ = self.seen.setdefault(id(tensor), (len(self.seen), tensor))
        return number, type(tensor), tensor.shape, tensor.dtype, tensor.device, tensor.requires_grad


def _is_unbound_builtin(value: object) -> bool:
    """Return whether a value is a function written in C, and not a method of some instance."""
    if not isinstance(value, BuiltinFunctionType):
        return False
    return value.__self__ is None or isinstance(value.__self__, (ModuleType, type))


def _has_only_attributes(kind: Any) -> bool:
    """Return whether ``vars`` shows all the state of this class's instances.

    It does unless a base class is written in C or has slots.
    """
    return (
        kind.__new__ is object.__new__
        and kind is not object
        and not any(vars(base).get("__slots__") for base in kind.__mro__)
    )
