"""Read and restore the objects that a script hands to its loop.

PyTorch is used only if the script has imported it.
"""

from __future__ import annotations

import pickle
import random
import sys
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore.client.formats import STATE_FORMAT
from fedcore.integrations.scripts.opacus import OpacusState, is_from_opacus
from fedcore.integrations.scripts.pickling import (
    LatestArrays,
    dump_state,
    dump_state_without_file,
    load_state,
)
from fedcore.integrations.scripts.placement import place_like, torch_accelerators
from fedcore.integrations.scripts.script_side.earlier_states import upgrade_state
from fedcore.integrations.scripts.script_side.loaders import (
    is_fastai_loader,
    is_loader,
    is_torch,
    loader_objects,
    unwrap_loader,
)
from fedcore.integrations.scripts.script_side.model import ScriptModel, TreeModel
from fedcore.integrations.scripts.script_side.parts import PartKind, StatePart
from fedcore.integrations.scripts.script_side.positions import find_position
from fedcore.integrations.scripts.script_side.settings import find_settings
from fedcore.integrations.scripts.script_side.trees import is_tree
from fedcore.tasks.errors import TaskRefusedError, TaskSetupError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from fedcore.integrations.scripts.files import ScriptFiles
    from fedcore.tasks.torch.sharing import Share

_ACCESSORS = {"state_dict": "load_state_dict", "get_state": "set_state", "getstate": "setstate"}
"""The method that restores a state, by the method that returns it."""


def wrap_model(model: Any, share: Share | None, objects: Sequence[Any]) -> ScriptModel:
    """Return the `ScriptModel` of what a script has passed as its model, or
    raise `TaskSetupError`.
    """
    if is_torch(model, "nn.Module"):
        return _wrap_module(model, share, objects)
    if share not in (None, "all"):
        raise TaskSetupError("share needs a PyTorch model; all arrays of other models are sent")
    if hasattr(model, "load_state_dict"):
        return ScriptModel(model)
    if is_tree(model):
        return TreeModel(model)
    raise TaskRefusedError(
        f"the model must be a torch.nn.Module or a tree of arrays, not {type(model).__name__}"
    )


def _wrap_module(module: Any, share: Share | None, objects: Sequence[Any]) -> ScriptModel:
    from fedcore.integrations.scripts.script_side.torch_model import TorchModel, uses_fsdp2

    if not uses_fsdp2(module):
        return TorchModel(module, share, objects)
    from fedcore.integrations.scripts.script_side.sharded_model import ShardedModel

    return ShardedModel(module, share, objects)


def has_state(value: Any) -> bool:
    """Return whether an object can be restored in place."""
    return _find_parts(unwrap_loader(value)) is not None


class ClientState:
    """The state of some objects and of the global random number generators.

    Raises
    ------
    TaskSetupError
        The state of an object cannot be read.
    """

    def __init__(self, objects: Sequence[Any], files: ScriptFiles) -> None:
        self._files = files
        self.latest_arrays = LatestArrays()
        # The modules of the global generators have the same accessors as a generator.
        self._parts = parts_of_all([*objects, random, np.random])
        # The parts are restored in this order; see `PartKind`.
        self._parts.sort(key=lambda part: part.kind.value)
        if "torch" in sys.modules:
            from fedcore.tasks.torch.devices import get_generator_states, set_generator_states

            self._parts.append(
                StatePart(get_generator_states, set_generator_states, PartKind.GENERATOR)
            )
        self._accelerators = torch_accelerators()

    @property
    def owners(self) -> list[Any]:
        """The objects whose state this is, including those that it has found in a loader."""
        return [part.owner for part in self._parts if part.owner is not None]

    def save(
        self, variables: object = None, *, is_within_pass: bool = False, defers_file: bool = False
    ) -> bytes:
        """Return the state with the script's ``variables``. Its large arrays are in a durable file.

        With ``defers_file``, that file is left to `finish_save`.

        Within a pass, the state lacks the positions of the data, which that pass reaches itself.
        """
        state = (*self._read(is_within_pass=is_within_pass), variables)
        if defers_file:
            return dump_state_without_file(state, self.latest_arrays)
        return dump_state(state, self._files, self.latest_arrays)

    def finish_save(self) -> None:
        """Write the file that `save` has deferred, if there is one."""
        self.latest_arrays.write(self._files)

    def _read(self, *, is_within_pass: bool) -> tuple[Any, ...]:
        values = {
            number: part.get()
            for number, part in enumerate(self._parts)
            if not (is_within_pass and part.kind is PartKind.POSITION)
        }
        return STATE_FORMAT, self._accelerators, len(self._parts), values

    def load(self, saved: bytes) -> Any:
        """Restore what `save` has returned, also on a machine with other devices.

        Return the variables, or None if the state has none.
        """
        self.finish_save()
        stored = load_state(saved, self._files, self.latest_arrays)
        accelerators, part_count, values, variables = upgrade_state(stored, self._parts)
        if part_count != len(self._parts):
            raise TaskSetupError(
                "the script passes different objects to its loop than in earlier rounds; undo "
                "that, or start a new run"
            )
        for number, value in values.items():
            if accelerators == self._accelerators:
                self._parts[number].set(value)
            else:
                _restore_on_other_devices(self._parts[number], value)
        return variables

    def save_data_order(self) -> bytes:
        """Return the state of all that may decide the order of the next pass over the data."""
        return pickle.dumps([part.get() for part in self._order_parts()])

    def load_data_order(self, saved: bytes) -> None:
        """Restore what `save_data_order` has returned."""
        values = pickle.loads(saved)  # noqa: S301 - the script's own state
        for part, value in zip(self._order_parts(), values, strict=True):
            part.set(value)

    def save_generators(self) -> bytes:
        """Return the state of the random number generators."""
        return pickle.dumps([part.get() for part in self._generator_parts()])

    def load_generators(self, saved: bytes) -> None:
        """Restore what `save_generators` has returned."""
        values = pickle.loads(saved)  # noqa: S301 - the script's own state
        for part, value in zip(self._generator_parts(), values, strict=True):
            part.set(value)

    def _generator_parts(self) -> list[StatePart]:
        return [part for part in self._parts if part.kind is PartKind.GENERATOR]

    def _order_parts(self) -> list[StatePart]:
        """Return the parts that may decide the order of the data: positions and generators."""
        return [part for part in self._parts if part.kind is not PartKind.OTHER]


def _restore_on_other_devices(part: StatePart, state: Any) -> None:
    """Restore a state that was saved with other accelerators, on the part's current devices."""
    # A GradScaler has no state without a GPU, and with one it refuses to load none.
    is_empty = isinstance(state, dict) and not state
    if not is_empty:
        part.set(place_like(state, part.get()))


def _generator_part(generator: Any) -> StatePart:
    """Return the part of a PyTorch generator, whose state fits only its own kind of device."""
    kind = generator.device.type

    def restore(states: dict[str, Any]) -> None:
        if kind in states:
            generator.set_state(states[kind])

    return StatePart(lambda: {kind: generator.get_state()}, restore, PartKind.GENERATOR)


def _attribute_part(owner: Any, name: str) -> StatePart:
    """Return the part of an attribute that holds the state of a generator."""
    return StatePart(
        partial(getattr, owner, name), partial(setattr, owner, name), PartKind.GENERATOR
    )


def _find_parts(value: Any) -> list[StatePart] | None:
    """Return how to read and restore the state of an object, or None if it offers no way."""
    if is_loader(value):
        return [part._replace(loader=value) for part in parts_of_all(loader_objects(value))]
    if is_fastai_loader(value):
        # It replaces its generator in each epoch, so the attribute itself is saved.
        return [_attribute_part(value, "rng")]
    if is_torch(value, "Generator"):
        return [_generator_part(value)]
    if is_from_opacus(value) and not is_torch(value, "nn.Module"):
        value = OpacusState(value)
    position = find_position(value)
    if position is not None:
        return [StatePart(position.save, position.restore, PartKind.POSITION)]
    for getter, setter in _ACCESSORS.items():
        if hasattr(value, getter) and hasattr(value, setter):
            # The other accessors are those of random number generators.
            kind = PartKind.OTHER if getter == "state_dict" else PartKind.GENERATOR
            return [StatePart(getattr(value, getter), getattr(value, setter), kind)]
    if isinstance(value, np.random.Generator):
        return [_attribute_part(value.bit_generator, "state")]
    return None


def parts_of_all(objects: Sequence[Any]) -> list[StatePart]:
    """Return the parts of all objects, or raise `TaskSetupError` if one has no readable state."""
    parts = []
    for value in objects:
        value_parts = _find_parts(value)
        if value_parts is None:
            raise TaskSetupError(
                f"cannot keep the state of a {type(value).__name__}; pass generators, a "
                "DataLoader, and objects with state_dict and load_state_dict"
            )
        # The parts of a loader have their owners already.
        parts += value_parts if is_loader(value) else [value_parts[0]._replace(owner=value)]
        settings = find_settings(value)
        if settings is not None:
            parts.append(StatePart(settings.state_dict, settings.load_state_dict, owner=settings))
    return parts
