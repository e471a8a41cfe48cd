"""Read and restore the objects that a script hands to its loop.

PyTorch is used only if the script has imported it.
"""

from __future__ import annotations

import random
import sys
from collections.abc import MutableMapping
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from fedcore.integrations.scripts.loaders import is_loader, loader_objects
from fedcore.integrations.scripts.model import ScriptModel
from fedcore.integrations.scripts.pickling import dump_state, load_state
from fedcore.tasks.errors import TaskSetupError

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from fedcore.integrations.scripts.files import ScriptFiles
    from fedcore.tasks.torch.sharing import Share


def is_torch(value: object, name: str, module: str = "torch") -> bool:
    """Return whether a value is an instance of a class of PyTorch, without importing it."""
    return module in sys.modules and isinstance(value, getattr(sys.modules[module], name))


def wrap_model(model: Any, share: Share | None, objects: Sequence[Any]) -> ScriptModel:
    """Return the `ScriptModel` of what a script has passed as its model, or
    raise `TaskSetupError`.
    """
    if is_torch(model, "Module", "torch.nn"):
        from fedcore.integrations.scripts.torch_model import TorchModel

        return TorchModel(model, share, objects)
    if share not in (None, "all"):
        raise TaskSetupError("share needs a PyTorch model; all arrays of other models are sent")
    if isinstance(model, MutableMapping) or hasattr(model, "load_state_dict"):
        return ScriptModel(model)
    raise TaskSetupError(
        f"the model must be a torch.nn.Module or a dict of numpy arrays, not {type(model).__name__}"
    )


class _Part(NamedTuple):
    get: Callable[[], Any]
    set: Callable[[Any], object]


class ClientState:
    """The state of some objects and of the global random number generators.

    Raises
    ------
    TaskSetupError
        The state of an object cannot be read.
    """

    def __init__(self, objects: Sequence[Any], files: ScriptFiles) -> None:
        self._files = files
        self._parts = [part for one in objects for part in _parts(one)]
        self._parts += [
            _Part(random.getstate, random.setstate),
            _Part(np.random.get_state, np.random.set_state),
        ]
        if (torch := sys.modules.get("torch")) is not None:
            self._parts.append(_Part(torch.get_rng_state, torch.set_rng_state))
            if torch.cuda.is_initialized():
                self._parts.append(_Part(torch.cuda.get_rng_state, torch.cuda.set_rng_state))

    def save(self) -> bytes:
        """Return the state."""
        return dump_state([part.get() for part in self._parts], self._files)

    def load(self, saved: bytes) -> None:
        """Restore what `save` has returned."""
        values = load_state(saved, self._files)
        if len(values) != len(self._parts):
            raise TaskSetupError(
                "the script passes different objects to its loop than in earlier rounds; undo "
                "that, or start a new run"
            )
        for part, value in zip(self._parts, values, strict=True):
            part.set(value)


def _parts(one: Any) -> list[_Part]:
    if is_loader(one):
        return [part for inner in loader_objects(one) for part in _parts(inner)]
    if hasattr(one, "state_dict") and hasattr(one, "load_state_dict"):
        return [_Part(one.state_dict, one.load_state_dict)]
    if hasattr(one, "get_state") and hasattr(one, "set_state"):
        return [_Part(one.get_state, one.set_state)]
    if isinstance(one, np.random.Generator):
        return [
            _Part(
                lambda: one.bit_generator.state,
                lambda state: setattr(one.bit_generator, "state", state),
            )
        ]
    if isinstance(one, random.Random):
        return [_Part(one.getstate, one.setstate)]
    raise TaskSetupError(
        f"cannot keep the state of a {type(one).__name__}; pass objects with state_dict and "
        "load_state_dict, random number generators, and the DataLoader of the training data"
    )
