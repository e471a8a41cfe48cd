"""The objects with which a script has reached its loop, and a pickle that refers to them.

Each such object has an *address*: the keys that lead to it from a variable. A new process finds its
counterpart there. So a saved value holds only what the loop has created. It refers to the model,
the data and the script's classes, and it never copies them.
"""

from __future__ import annotations

import gc
import io
import itertools
import pickle
import sys
from argparse import Namespace
from collections import deque
from collections.abc import Iterable, Iterator
from types import CellType, FunctionType, GeneratorType, ModuleType, SimpleNamespace
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from fedcore.integrations.scripts.opacus import is_from_opacus
from fedcore.integrations.scripts.placement import place_tensor
from fedcore.integrations.scripts.script_side.loaders import (
    datasets_of,
    is_generator,
    is_loader,
    is_torch,
    samplers_of,
)
from fedcore.integrations.scripts.script_side.state import parts_of_all
from fedcore.integrations.scripts.script_side.variables.holders import (
    Count,
    Holder,
    Items,
    Stateful,
    Values,
    copy_array,
    hold_attributes,
    hold_dict,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from fedcore.integrations.scripts.script_side.variables.script_code import ScriptCode

Address = tuple[Any, ...]

SCALARS = (type(None), bool, int, float, complex, str, bytes, np.generic)
_MAX_CHILDREN = 2_000
"""The items of a larger container are data. Their order is watched, but not their content."""
_MAX_OBJECTS = 20_000
_MAX_WRAPPERS = 6
_BATCHES = "BatchLoop.iterate"
_SEQUENCES: tuple[Any, ...] = ([], (), range(0), np.zeros(0))
_COUNTING: tuple[type, ...] = (itertools.count, *(type(iter(items)) for items in _SEQUENCES))


class Pickled(NamedTuple):
    """A value as a pickle, and copies of its arrays and tensors."""

    stream: bytes
    arrays: list[Any]


class ObjectWatch:
    """Gives the script's objects their addresses, and a `Holder` to those that may change.

    Parameters
    ----------
    code : ScriptCode
    kept : mapping
        The objects that the loop restores in another way, by any key. They only get an address,
        except for the attributes that the script has given to a module.
    variables : mapping
        The values of the script's variables, by any key.
    """

    def __init__(
        self, code: ScriptCode, kept: Mapping[Any, Any], variables: Mapping[Any, Any]
    ) -> None:
        self._code = code
        self._roots = {**kept, **variables}
        self._kept = set(map(id, kept.values()))
        # A view of the model's weights changes with them.
        self._weights = {_locate(value): key for key, value in kept.items() if _locate(value)}
        self._addresses: dict[int, Address] = {}
        self._children: dict[int, dict[Any, Any]] = {}
        self.holders: dict[Address, Holder] = {}
        self.iterators: list[Address] = []
        """Where the script has iterators, whose positions are out of reach."""
        waiting: deque[tuple[Address, Any]] = deque()
        waiting.extend(((key,), value) for key, value in self._roots.items())
        while waiting:
            address, value = waiting.popleft()
            if not isinstance(value, SCALARS) and id(value) not in self._addresses:
                children = self._visit(address, value)
                waiting.extend(((*address, key), child) for key, child in children.items())

    def _visit(self, address: Address, value: Any) -> dict[Any, Any]:
        """Note an object, and return those in it that get an address too."""
        self._addresses[id(value)] = address
        holder = self._hold(value) if len(self.holders) < _MAX_OBJECTS else None
        if holder is None:
            if has_position(value) and not reads_batches(value):
                self.iterators.append(address)
            return {}
        self.holders[address] = holder
        items = holder.first_items if isinstance(holder, Items) else []
        if len(holder.start) + len(items) > _MAX_CHILDREN:
            return {}
        # Other keys, such as parameters, are not the same in a new process, but their order is.
        children = dict(enumerate(items)) | {
            key if isinstance(key, int | str) else (position,): child
            for position, (key, child) in enumerate(holder.start.items())
        }
        if self._code.defines(type(value)):
            children["__class__"] = type(value)
        self._children[id(value)] = children
        return children

    def _hold(self, value: Any) -> Holder | None:  # noqa: PLR0911 - a table of types
        """Return the holder of an object, or None if it is left alone."""
        if is_loader(value):
            return Holder(dict(enumerate([*samplers_of(value), *datasets_of(value.dataset)])))
        # Opacus counts the privacy that is spent, which no restore may take back.
        is_kept = id(value) in self._kept and not is_torch(value, "nn.Module")
        if is_kept or is_from_opacus(value):
            return None
        if is_array(value):
            return Values(value) if self._can_watch(value) else None
        if type(value) in _COUNTING:
            return Count(value)
        if isinstance(value, dict):
            return hold_dict(value)
        if isinstance(value, list | deque | set):
            return Items(value)
        if isinstance(value, tuple):
            return Holder(dict(enumerate(value))) if len(value) <= _MAX_CHILDREN else None
        if isinstance(value, type | FunctionType | CellType):
            return self._hold_definition(value)
        return self._hold_instance(value)

    def _can_watch(self, array: Any) -> bool:
        if type(array) is np.ndarray:
            return bool(array.flags.writeable)
        return _locate(array) is not None and _locate(array) not in self._weights

    def _hold_definition(self, value: Any) -> Holder | None:
        """Return the holder of the script's own class or function, or of a closure's variable."""
        if isinstance(value, CellType):
            return None if value == CellType() else hold_attributes(value, ["cell_contents"])
        if not self._code.defines(value):
            return None
        if isinstance(value, FunctionType):
            return Holder(dict(enumerate(value.__closure__ or ())))
        names = [
            name
            for name, member in vars(value).items()
            if not name.startswith("_") and not hasattr(member, "__get__")
        ]
        return hold_attributes(value, names)

    def _hold_instance(self, value: Any) -> Holder | None:
        """Return the holder of an object's attributes, or of its state."""
        attributes = getattr(value, "__dict__", None)
        is_own = self._code.defines(type(value))
        is_module = is_torch(value, "nn.Module")
        has_state = hasattr(type(value), "load_state_dict") and not isinstance(value, Iterable)
        if is_generator(value) or (has_state and not is_own and not is_module):
            return Stateful(parts_of_all([value]))
        if is_own and attributes is None:
            slots = [
                name for base in type(value).__mro__ for name in getattr(base, "__slots__", ())
            ]
            return hold_attributes(value, [name for name in slots if hasattr(value, name)])
        if type(attributes) is not dict or isinstance(value, ModuleType):
            return None
        # A cache may grow to the size of the data, and the other attributes say what is in it.
        if any("cache" in name for name in attributes) and not is_module:
            return None

        if is_module and id(value) not in self._kept:
            return hold_dict(attributes, lambda name: "hook" not in name)
        is_record = all(isinstance(item, SCALARS) or is_array(item) for item in attributes.values())
        is_all_own = all(map(self._code.defines, type(value).__mro__[:-1]))
        if is_record or is_all_own or isinstance(value, Namespace | SimpleNamespace):
            return hold_dict(attributes)
        # A library's base class looks after its own attributes.
        if is_own or is_module:
            return hold_dict(attributes, self._code.stored_attributes.__contains__)
        return None

    def find(self, address: Address) -> Any:
        """Return the object that was at an address when the loop began, or raise `KeyError`."""
        value = self._roots[address[0]]
        for key in address[1:]:
            value = self._children[id(value)][key]
        return value

    def find_holder(self, address: Address) -> Holder | None:
        """Return the holder of the object at an address, if the script still has one there."""
        try:
            return self.holder_of(self.find(address))
        except KeyError:
            return None

    def holder_of(self, value: Any) -> Holder | None:
        """Return the holder of an object, if it has one."""
        return self.holders.get(self._addresses.get(id(value), ()))

    def knows(self, value: Any) -> bool:
        """Return whether an object has an address."""
        return id(value) in self._addresses

    def dump(self, value: Any) -> Pickled:
        """Return a copy of a value. Raises whatever pickling it does."""
        stream = io.BytesIO()
        pickler = _ReferringPickler(stream, self._refer)
        pickler.dump(value)
        return Pickled(stream.getvalue(), pickler.arrays)

    def load(self, pickled: Pickled) -> Any:
        """Return a new copy of a value from `dump`. Raises whatever unpickling it does."""
        return _ReferringUnpickler(pickled, self._resolve).load()

    def _refer(self, value: Any) -> tuple[Any, ...] | None:
        """Return how a new process finds an object, or None if it has to be copied."""
        if id(value) in self._addresses:
            return "object", self._addresses[id(value)]
        # `model.state_dict()` has such views, and goes on following the model.
        if _locate(value) in self._weights:
            return "view", (self._weights[_locate(value)],)
        # As in `defaultdict(lambda: 0)`.
        if isinstance(value, FunctionType) and not value.__closure__ and not value.__kwdefaults__:
            for key, code in self._code.functions.items():
                if code == value.__code__ and key[0] == value.__module__:
                    return "function", key, value.__defaults__
        if belongs_to_job(value):
            raise pickle.PicklingError(type(value).__name__)
        return None

    def _resolve(self, kind: str, key: Any, defaults: Any = None) -> Any:
        if kind == "function":
            namespace = self._code.namespaces[key[0]]
            return FunctionType(self._code.functions[key], namespace, argdefs=defaults)
        return self.find(key).detach() if kind == "view" else self.find(key)


def is_array(value: Any) -> bool:
    """Return whether a value is an array or a tensor."""
    return isinstance(value, np.ndarray) or is_torch(value, "Tensor")


def has_position(value: Any) -> bool:
    """Return whether a value is an iterator, other than a file."""
    return isinstance(value, Iterator) and not isinstance(value, io.IOBase)


def reads_batches(iterator: Any, depth: int = _MAX_WRAPPERS) -> bool:
    """Return whether an iterator is that of `fedcore.batches`, or a wrapper around it."""
    # The state is saved while the batches are being asked, or are waiting in `fedcore.sync`.
    has_frame = isinstance(iterator, GeneratorType)
    if has_frame and (iterator.gi_running or iterator.gi_code.co_qualname == _BATCHES):
        return True
    wrapped = [part for part in gc.get_referents(iterator) if isinstance(part, Iterator | tuple)]
    return depth > 0 and any(reads_batches(part, depth - 1) for part in wrapped[:_MAX_WRAPPERS])


def belongs_to_job(value: Any) -> bool:
    """Return whether an object has a position or a count that a copy would take back."""
    is_batches = type(value).__name__ == "ScriptBatches"
    return isinstance(value, Iterator) or is_batches or is_from_opacus(value)


def _locate(value: Any) -> tuple[Any, ...] | None:
    """Return where the values of an ordinary tensor are, and None for anything else."""
    torch = sys.modules.get("torch")
    if torch is None or type(value) not in {torch.Tensor, torch.nn.Parameter}:
        return None
    if value.layout is not torch.strided or value.is_inference() or not value.data_ptr():
        return None
    return value.data_ptr(), value.shape, value.stride()


class _ReferringPickler(pickle.Pickler):
    def __init__(self, stream: io.BytesIO, refer: Callable[[Any], Any]) -> None:
        super().__init__(stream)
        self._refer = refer
        self.arrays: list[Any] = []
        self._references: dict[int, tuple[Any, Any]] = {}
        """By the ID of an array, which stays valid because the array is kept too."""

    def persistent_id(self, value: Any) -> Any:
        if isinstance(value, SCALARS):
            return None
        reference = self._refer(value)
        # A parameter is pickled as its data, which then comes here.
        is_values = type(value) is np.ndarray or is_torch(value, "Tensor")
        if reference is not None or not is_values or is_torch(value, "nn.Parameter"):
            return reference
        if id(value) not in self._references:
            self._references[id(value)] = value, self._keep(value)
        return self._references[id(value)][1]

    def _keep(self, array: Any) -> tuple[Any, ...]:
        """Copy an array, because the script changes it, and a view would bring its whole base."""
        if _locate(array) is None:
            self.arrays.append(copy_array(array))
            return "array", len(self.arrays) - 1
        self.arrays.append(array.detach().to("cpu", copy=True))  # an accelerator's memory is scarce
        return (
            "array",
            len(self.arrays) - 1,
            str(array.device),
            array.is_leaf and array.requires_grad,
        )


class _ReferringUnpickler(pickle.Unpickler):
    def __init__(self, pickled: Pickled, resolve: Callable[..., Any]) -> None:
        super().__init__(io.BytesIO(pickled.stream))
        self._arrays = pickled.arrays
        self._resolve = resolve
        self._loaded: dict[int, Any] = {}

    def persistent_load(self, reference: tuple[Any, ...]) -> Any:
        kind, number, *place = reference
        if kind != "array":
            return self._resolve(*reference)
        if number not in self._loaded:
            array = copy_array(self._arrays[number])
            self._loaded[number] = place_tensor(array, *place) if place else array
        return self._loaded[number]
