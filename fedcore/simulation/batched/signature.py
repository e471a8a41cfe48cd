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
from fedcore.tasks.task import Context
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
_MAX_ITEMS, _MAX_BYTES = 10_000, 2**20
"""Limit the time that is spent on a function whose closure holds a dataset."""
_LOADING = (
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
    describer = _Describer("")
    describer.describe(value)
    functions = [one for _, one in describer.seen.values() if isinstance(one, FunctionType)]
    cells = {
        id(cell): (cell, CellType())
        for function in functions
        for cell in function.__closure__ or ()
    }
    copies: dict[int, Any] = {
        id(one): one for _, one in describer.seen.values() if isinstance(one, ModuleType)
    }
    for function in functions:
        closure = tuple(cells[id(cell)][1] for cell in function.__closure__ or ())
        copies[id(function)] = FunctionType(
            function.__code__, function.__globals__, function.__name__, None, closure
        )
    for function in functions:
        for name in ("__defaults__", "__kwdefaults__", "__dict__"):
            setattr(copies[id(function)], name, deepcopy(getattr(function, name), copies))
    for cell, copy in cells.values():
        copy.cell_contents = deepcopy(cell.cell_contents, copies)
    return deepcopy(value, copies)


def has_hooks(owner: object) -> bool:
    """Return whether a module, an optimizer or a Python module of PyTorch has a hook registered."""
    return any(
        name.startswith("_") and name.endswith("_hooks") and value
        for name, value in vars(owner).items()
    )


class _Describer:
    def __init__(self, subject: str, model: nn.Module | None = None) -> None:
        self._subject = subject
        self._parts = set() if model is None else set(map(id, model.modules()))
        self._state = (
            set() if model is None else set(map(id, model.state_dict(keep_vars=True).values()))
        )
        self.seen: dict[int, tuple[int, object]] = {}
        """Numbers the objects, so that ties and cycles are part of the signature."""
        self._items = 0

    def describe(self, value: Any) -> Hashable:
        if isinstance(value, _VALUES):
            return type(value), value
        if isinstance(value, (float, complex, np.generic, slice)):
            return type(value), repr(value)  # NaN is not equal to itself
        if isinstance(value, (tuple, list, set, frozenset)):
            return type(value), self._each(value), self._attributes(value)
        if isinstance(value, dict):
            return (
                type(value),
                self._each(value),
                self._each(value.values()),
                self._attributes(value),
            )
        if isinstance(value, (Tensor, np.ndarray)):
            return self._constant(value)
        if id(value) in self.seen:
            return self.seen[id(value)][0]
        self.seen[id(value)] = len(self.seen), value
        return self._module(value) if isinstance(value, nn.Module) else self._object(value)

    def _attributes(self, container: object) -> Hashable:
        """Describe what an instance of a container's subclass holds besides its items."""
        attributes = getattr(container, "__dict__", None)
        return self.describe(attributes) if attributes and attributes is not container else None

    def _each(self, values: Iterable[Any]) -> Hashable:
        described = []
        for value in values:
            self._items += not self._parts  # a model may have any size
            if self._items > _MAX_ITEMS:
                raise NotBatchableError(
                    f"{self._subject} refers to too much data to be compared between clients"
                )
            described.append(self.describe(value))
        return tuple(described)

    def _object(self, value: Any) -> Hashable:
        if isinstance(value, FunctionType):
            captured = [cell.cell_contents for cell in value.__closure__ or ()]
            return (
                value.__code__,
                id(value.__globals__),
                self._each([captured, value.__defaults__, value.__kwdefaults__, vars(value)]),
            )
        if isinstance(value, ModuleType):
            return value
        if isinstance(value, BuiltinFunctionType) and isinstance(
            value.__self__, (ModuleType, type, type(None))
        ):
            return value
        if isinstance(value, MethodType):
            return MethodType, self._each([value.__func__, value.__self__])
        if isinstance(value, partial):
            return partial, self._each([value.func, value.args, value.keywords])
        if is_dataclass(value) and not isinstance(value, Context):
            attributes = getattr(value, "__dict__", None) or {
                field.name: getattr(value, field.name) for field in fields(value)
            }
            return type(value), self.describe(attributes)
        if isinstance(value, SimpleNamespace) or _has_only_attributes(type(value)):
            return type(value), self.describe(vars(value))
        raise NotBatchableError(
            f"{self._subject} refers to a {type(value).__name__}, which may have state or differ "
            "between clients"
        )

    def _constant(self, value: Any) -> Hashable:
        if isinstance(value, Tensor) and (value.requires_grad or id(value) in self._state):
            raise NotBatchableError(
                f"{self._subject} keeps a parameter or buffer outside the model's state_dict"
            )
        if not self._parts and value.nbytes > _MAX_BYTES:
            raise NotBatchableError(
                f"{self._subject} refers to too much data to be compared between clients"
            )
        tensor = value if isinstance(value, Tensor) else torch.tensor(value)
        return type(value), tensor.device, hash_tensors({"": tensor})

    def _module(self, module: nn.Module) -> Hashable:
        kind = type(module)
        if isinstance(module, nn.RNNBase):
            raise NotBatchableError(
                f"{self._subject} has a layer that vmap does not support: {kind.__name__}"
            )
        if has_hooks(module):
            raise NotBatchableError(f"{self._subject} has hooks")
        if any(not getattr(kind, name).__module__.startswith("torch.nn.") for name in _LOADING):
            raise NotBatchableError(f"{self._subject} customizes its state_dict")
        attributes = {
            name: value
            for name, value in vars(module).items()
            if not (isinstance(value, dict) and not value)
        }
        tensors = attributes.pop("_parameters", {}) | attributes.pop("_buffers", {})
        describe = self._model_tensor if id(module) in self._parts else self.describe
        return (
            kind,
            tuple((name, describe(tensor)) for name, tensor in tensors.items()),
            self.describe(attributes),
        )

    def _model_tensor(self, tensor: Tensor | None) -> Hashable:
        if tensor is None or id(tensor) not in self._state:
            return self.describe(tensor)
        if getattr(tensor, "_backward_hooks", None) or getattr(
            tensor, "_post_accumulate_grad_hooks", None
        ):
            raise NotBatchableError(f"{self._subject} has hooks")
        number, _ = self.seen.setdefault(id(tensor), (len(self.seen), tensor))
        return number, type(tensor), tensor.shape, tensor.dtype, tensor.device, tensor.requires_grad


def _has_only_attributes(kind: Any) -> bool:
    """Return whether ``vars`` shows all the state of an instance: no base class is written in C or
    has slots.
    """
    return (
        kind.__new__ is object.__new__
        and kind is not object
        and not any(vars(base).get("__slots__") for base in kind.__mro__)
    )
